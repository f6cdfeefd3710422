"""Measure the processor time of each feature, in all its processes, beside a baseline.

All checkouts run each row at the same time. benchmarks/README.md has the method.

Exit status: 1 if a step failed or returned a wrong result. The logs are then kept.
"""

import argparse
import os
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from multiprocessing import Pipe
from pathlib import Path
from statistics import median

from benchmarks.breadth.lab import Row
from benchmarks.breadth.rows import GROUPS
from benchmarks.harness.command import exit_on_signals, name_checkouts, subset_of
from benchmarks.harness.figures import format_number
from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import BenchmarkError, Processes, checkout_folder


def measure(group: str, scale: float, checkouts: list[str]) -> Iterator[list[Row]]:
    """Run one group in new processes, and yield each row's figures of all checkouts."""
    workers, pipes = [Processes("breadth-", each) for each in checkouts], []
    with ExitStack() as stack:
        for processes in workers:
            stack.callback(processes.stop)
            pipe, other_end = Pipe()
            pipes.append(pipe)
            with other_end:
                arguments = [group, str(scale), str(other_end.fileno())]
                command = [sys.executable, "-m", "benchmarks.breadth.rows", *arguments]
                processes.spawn(group, command, pass_fds=[other_end.fileno()])
        try:
            while True:
                for pipe in pipes:
                    pipe.send(("next_row",))
                if None in (rows := [receive_result(pipe) for pipe in pipes]):
                    break
                yield rows
        except (BenchmarkError, ConnectionError) as error:
            sys.exit(f"{error}. The logs are in {', '.join(str(i.folder) for i in workers)}")
    for processes in workers:
        shutil.rmtree(processes.folder)


def format_row(rounds: list[list[Row]]) -> str:
    """Return one line of the table. A round has the figures of all checkouts, with ours first."""
    own = [rows[0] for rows in rounds]
    cells = [own[0].title, format_number(median(i.figure for i in own))]
    cells.append(f"{own[0].baseline_name} {format_number(median(i.baseline for i in own))}")
    cells.append(format_number(median(i.figure / i.baseline for i in own)))
    for other in list(zip(*rounds, strict=True))[1:]:
        ratios = [i.figure / j.figure for i, j in zip(other, own, strict=True)]
        cells += format_number(median(i.figure for i in other)), format_number(median(ratios))
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Run the benchmark, and print a Markdown table."""
    parser = argparse.ArgumentParser(prog="make bench NAME=breadth", description=__doc__)
    add = parser.add_argument
    also = "another checkout of this library; may be repeated. Give . as a control"
    add("--checkout", type=checkout_folder, action="append", default=[], metavar="DIR", help=also)
    add("--rows", type=subset_of(GROUPS), default=list(GROUPS), help=f"of {','.join(GROUPS)}")
    add("--rounds", type=int, default=2, help="default: %(default)s")
    add("--scale", type=float, default=1, help="multiplies all counts; default: %(default)s")
    options = parser.parse_args()
    if options.rounds < 1 or not options.scale > 0:
        parser.error("--rounds and --scale must be positive")
    if sys.platform != "linux":
        parser.error("this benchmark needs Linux, because it reads /proc")
    exit_on_signals()
    checkouts = name_checkouts("raft", [Path(each) for each in options.checkout])
    others = "".join(f" {name} | {name} / raft |" for name in list(checkouts)[1:])
    print(f"| work, in ms unless stated | raft | baseline | raft / baseline |{others}")
    print("|---" * (2 * len(checkouts) + 2) + "|")
    for group in options.rows:
        rounds: dict[str, list[list[Row]]] = defaultdict(list)
        for _ in range(options.rounds):
            for rows in measure(group, options.scale, list(checkouts.values())):
                rounds[rows[0].title].append(rows)
        print(*map(format_row, rounds.values()), sep="\n", flush=True)
    print(f"\nLoad average: {os.getloadavg()[1]:.1f}")


if __name__ == "__main__":
    main()
