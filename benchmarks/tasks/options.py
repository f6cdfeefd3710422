"""The command line of the benchmark."""

import argparse
import math

from benchmarks.harness.command import parse_with_common_options, subset_of
from benchmarks.tasks.systems import SYSTEMS, WORKLOADS


def parse_options() -> argparse.Namespace:
    """Return the options, or exit with a message if one is invalid."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.tasks",
        description="Compare durable functions with Celery and DBOS.",
    )
    add = parser.add_argument
    for option, known in (("--systems", SYSTEMS), ("--workloads", WORKLOADS)):
        add(option, type=subset_of(known), default=",".join(known), help="default: %(default)s")
    for option, default, meaning in (
        ("--rounds", 5, "how often each system is measured"),
        ("--seconds", 3.0, "the duration of one measurement"),
        ("--workers", 3, "the worker processes of each system"),
        ("--threads", 8, "the threads of each worker of this library and of DBOS"),
        ("--start-many-threads", 64, "the threads of this library's workers for start_many"),
    ):
        add(option, type=type(default), default=default, help=f"{meaning} (default: {default})")
    options = parse_with_common_options(parser, can_plot=False)

    for name in ("rounds", "seconds", "workers", "threads", "start_many_threads"):
        if not 0 < getattr(options, name) < math.inf:
            parser.error(f"--{name.replace('_', '-')} must be a positive number")
    return options
