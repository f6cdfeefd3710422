"""Offer three servers more than their capacity, at a fixed rate, and then half of it.

Each combination of a machine, a kind of request, a factor and a checkout gets a new cluster.
benchmarks/README.md defines the figures.

Exit status: 1 if a cell could not be measured, or a result was wrong. Its logs are then kept.
"""

import argparse
import math
import sys
import time
from itertools import product
from pathlib import Path

from benchmarks.harness.command import exit_on_signals, name_checkouts, subset_of
from benchmarks.harness.processes import BenchmarkError, checkout_folder
from benchmarks.overload.cell import Cell, measure
from benchmarks.overload.load import HOSTS
from benchmarks.overload.machines import KINDS, MACHINES
from benchmarks.overload.summary import describe_conditions, format_column, format_table


def _positive(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not 0 < number < math.inf:
        raise argparse.ArgumentTypeError(f"expected a positive number, not {text!r}")
    return number


def _factors(text: str) -> list[float]:
    return list(dict.fromkeys(map(_positive, text.split(","))))


def parse_options() -> argparse.Namespace:
    """Parse the arguments, or exit with a message."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overload", description=__doc__)
    add, default = parser.add_argument, "default: %(default)s"
    also = "another checkout of this library to measure; may be repeated"
    add("--checkout", type=checkout_folder, action="append", default=[], metavar="DIR", help=also)
    add("--machines", type=subset_of(MACHINES), default=",".join(MACHINES), help=default)
    add("--kinds", type=subset_of(KINDS), default=",".join(KINDS), help=default)
    add("--factors", type=_factors, default="2,10", help=f"multiples of the capacity; {default}")
    add("--seconds", type=_positive, default=15, help=f"of the peak; {default}")
    add("--timeout", type=_positive, default=2, help=f"of each attempt, in seconds; {default}")
    add("--retries", type=int, default=0, help=f"of each failed request, at once; {default}")
    wait = "the longest recovery to wait for; default: three timeouts, and one for each retry"
    add("--wait", type=_positive, metavar="SECONDS", help=wait)
    costs = ", ".join(f"{each.default_cost_ms:g} for {name}" for name, each in MACHINES.items())
    add("--cost", type=_positive, metavar="MS", help=f"default: {costs}; queries: thrice that")
    add("--capacity-seconds", type=_positive, default=3, help=f"of the closed loop; {default}")
    add("--unpinned", action="store_true", help="let nodes that compute use any core")
    options = parser.parse_args()
    if options.retries < 0:
        parser.error("--retries must be at least 0")
    if not any(kind in MACHINES[i].senders for i in options.machines for kind in options.kinds):
        parser.error("a SQLiteFSM takes only calls: add calls to --kinds, or another machine")
    if not sys.platform.startswith("linux"):
        parser.error("this benchmark needs Linux, because it reads /proc")
    return options


def report(options: argparse.Namespace, machine: str, kind: str) -> bool:
    """Measure and print one table. Return True if it has all of its cells."""
    # A query runs on one node and a command on all, so this gives both the same capacity.
    scale = len(HOSTS) if kind == "queries" else 1
    cost_ms = options.cost or MACHINES[machine].default_cost_ms * scale
    amount = MACHINES[machine].amount_for(cost_ms / 1e3)
    checkouts = name_checkouts("raft", list(map(Path, options.checkout)))
    columns = {}
    for factor, (name, checkout) in product(options.factors, checkouts.items()):
        cell = Cell(
            checkout=checkout,
            machine=machine,
            kind=kind,
            amount=amount,
            factor=factor,
            seconds=options.seconds,
            timeout=options.timeout,
            retries=options.retries,
            wait=options.wait or (3 + options.retries) * options.timeout,
            capacity_seconds=options.capacity_seconds,
            is_pinned=MACHINES[machine].work is not None and not options.unpinned,
        )
        heading, began = f"{name}, {factor:g}x", time.monotonic()
        try:
            result = measure(cell)
        except BenchmarkError as error:
            note = f"FAILED: {error}"
        else:
            columns[heading] = format_column(cell, result)
            note = describe_conditions(cell, result)
        print(f"{machine} {kind}, {heading} ({time.monotonic() - began:.0f} s): {note}", flush=True)
    if columns:
        title = (
            f"{machine}, {cost_ms:g} ms, timeout {options.timeout:g} s, {options.retries} retries"
        )
        print(f"\n{format_table(title, columns)}\n", flush=True)
    return len(columns) == len(options.factors) * len(checkouts)


def main() -> int:
    """Run the benchmark, and return the exit status."""
    options = parse_options()
    exit_on_signals()
    status = 0
    for machine, kind in product(options.machines, options.kinds):
        if kind not in MACHINES[machine].senders:
            print(f"{machine} {kind} are skipped: `execute_sql` sends only calls")
        elif not report(options, machine, kind):
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
