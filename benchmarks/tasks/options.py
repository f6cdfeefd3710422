"""The command line of the benchmark."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Collection
from pathlib import Path

from benchmarks.tasks.systems import SYSTEMS, WORKLOADS


def parse_options() -> argparse.Namespace:
    """Return the options, or exit with a message if one is invalid."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.tasks",
        description="Compare durable functions with Celery, DBOS, Procrastinate and Temporal.",
    )
    add = parser.add_argument
    add("--peers", type=Path, metavar="DIR", help="from setup.sh (default: PATH and this Python)")
    for option, known in (("--systems", SYSTEMS), ("--workloads", WORKLOADS)):
        add(option, type=_subset_of(known), default=",".join(known), help="default: %(default)s")
    for option, default, meaning in (
        ("--rounds", 5, "how often each system is measured"),
        ("--seconds", 3.0, "the duration of one measurement"),
        ("--workers", 3, "the worker processes of each system"),
        ("--threads", 8, "the threads of each worker of this library and of DBOS"),
        ("--start-many-threads", 64, "the threads of this library's workers for start_many"),
    ):
        add(option, type=type(default), default=default, help=f"{meaning} (default: {default})")
    also = "another checkout of this library to measure in each round; may be repeated"
    add("--checkout", type=Path, action="append", default=[], metavar="DIR", help=also)
    add("--json", type=Path, metavar="FILE", help="write all figures to FILE after each round")
    add("--load", type=Path, metavar="FILE", help="read a file of --json instead of measuring")
    add("--plot", type=Path, metavar="FILE.svg", help="plot the figures; needs matplotlib")
    options = parser.parse_args()

    for name in ("rounds", "seconds", "workers", "threads", "start_many_threads"):
        if not 0 < getattr(options, name) < math.inf:
            parser.error(f"--{name.replace('_', '-')} must be a positive number")
    for checkout in options.checkout:
        if not (checkout / "raft" / "__init__.py").is_file():
            parser.error(f"--checkout: {checkout} is not a checkout of this library")
    if options.peers and not (options.peers / "venv").is_dir():
        parser.error(f"--peers: first run `sh benchmarks/tasks/setup.sh {options.peers}`")
    if options.load and not options.load.is_file():
        parser.error(f"--load: {options.load} is not a file")
    for output in (options.json, options.plot):
        if output and not output.parent.is_dir():
            parser.error(f"cannot write {output}, because its folder does not exist")
    return options


def _subset_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        names = list(dict.fromkeys(text.split(",")))
        for name in names:
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return names

    return parse
