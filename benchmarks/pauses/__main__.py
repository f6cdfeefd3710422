"""Measure the longest pause of a client when a server fails, in turns with etcd."""

import argparse
import json
import sys

from benchmarks.harness.command import exit_on_signals, parse_with_common_options, subset_of
from benchmarks.pauses.events import EVENTS
from benchmarks.pauses.rounds import run_rounds
from benchmarks.pauses.summary import Report, summarize
from benchmarks.web.settings import OURS


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pauses", description=__doc__)
    add, default = parser.add_argument, "default: %(default)s"
    add("--systems", type=subset_of([OURS, "etcd"]), default=f"{OURS},etcd", help=default)
    add("--events", type=subset_of(EVENTS), default=",".join(EVENTS), help=default)
    add("--rounds", type=int, default=20, metavar="N", help=f"of each event ({default})")
    add("--entries", type=int, default=20_000, metavar="N", help=f"before a restart ({default})")
    options = parse_with_common_options(parser, can_plot=False)
    for name in ("rounds", "entries"):
        if getattr(options, name) < 1:
            parser.error(f"--{name} must be a positive number")
    if options.checkout and OURS not in options.systems:
        parser.error(f"--checkout needs {OURS} in --systems")
    return options


def main() -> int:
    """Return the exit status, which is 1 if a system has failed."""
    options = _parse_options()
    if options.load:
        try:
            report = Report(**json.loads(options.load.read_text()))
        except ValueError, TypeError:
            sys.exit(f"--load: {options.load} was not written by --json of this benchmark")
    else:
        exit_on_signals()
        report = run_rounds(options)
    print("\n".join(summarize(report)))
    return 1 if report.failed else 0


if __name__ == "__main__":
    sys.exit(main())
