"""Run the benchmark of web workers, or load its saved figures, and print the summary."""

import json
import sys

from benchmarks.harness.command import exit_on_signals
from benchmarks.web.options import parse_options
from benchmarks.web.plot import save_plot
from benchmarks.web.summary import Report, summarize


def main() -> int:
    """Return the exit status, which is 1 if a system has failed."""
    options = parse_options()
    if options.load:
        try:
            report = Report(**json.loads(options.load.read_text()))
        except ValueError, TypeError:
            sys.exit(f"--load: {options.load} was not written by --json of this benchmark")
    else:
        # Imported late, so that plotting works in a Python without this library's dependencies.
        from benchmarks.web.rounds import run_rounds

        exit_on_signals()
        report = run_rounds(options)
    print("\n".join(summarize(report, options.threads)))
    if options.plot:
        save_plot(report.rounds, options.plot)
    return 1 if report.failed else 0


if __name__ == "__main__":
    sys.exit(main())
