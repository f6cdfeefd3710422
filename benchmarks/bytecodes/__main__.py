"""Count the bytecodes and calls of a lone write through a follower, in each process.

With --checkout, also compare the processor time of all checkouts while they write at the same time.
benchmarks/README.md has the method.

Exit status: 1 if a write was lost or the leader changed. The logs are then kept.
"""

import argparse
import os
import re
import shutil
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random

from benchmarks.bytecodes.cluster import ROLES, Cluster, Count
from benchmarks.harness.command import exit_on_signals, name_checkouts
from benchmarks.harness.figures import describe_ratios
from benchmarks.harness.processes import BenchmarkError, Processes, checkout_folder

_FOLDERS = re.compile(r".*/(?=raft/|raftsqlite/|benchmarks/)|.*/python3[^/]*/(site-packages/)?")
_GROUPS: dict[str, Callable[[Count], str]] = {
    "thread": lambda count: count.thread,
    "module": lambda count: _FOLDERS.sub("", count.file, count=1),
    "function": lambda count: count.function,
}


def parse_options() -> argparse.Namespace:
    """Parse the arguments, or exit with a message."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.bytecodes", description=__doc__)
    add = parser.add_argument
    also = "another checkout of this library; may be repeated. Give . as a control"
    add("--checkout", type=checkout_folder, action="append", default=[], metavar="DIR", help=also)
    add("--writes", type=int, default=64, help="that are counted; default: %(default)s")
    add("--rounds", type=int, default=50, help="of timed writes; default: %(default)s")
    add("--detail", type=int, default=0, metavar="N", help="list the N largest parts of a count")
    options = parser.parse_args()
    if options.writes < 1 or options.rounds < 0 or options.detail < 0:
        parser.error("--writes must be at least 1, and --rounds and --detail at least 0")
    return options


def compare_times(clusters: dict[str, Cluster], rounds: int, pool: ThreadPoolExecutor) -> None:
    """Let all clusters write at once, so that they meet the same load, and print their times."""
    times: dict[str, list[dict[str, float]]] = {name: [] for name in clusters}
    random = Random(0)
    for _ in range(rounds):
        names = random.sample(list(clusters), len(clusters))
        results = pool.map(Cluster.time_writes, [clusters[name] for name in names])
        for name, turn in zip(names, results, strict=True):
            times[name].append(turn)
    totals = {name: [sum(turn.values()) for turn in turns] for name, turns in times.items()}
    first = next(iter(totals))
    print(f"\nProcessor time of a write, in microseconds, at load {os.getloadavg()[0]:.1f}:\n")
    print(f"| checkout | {' | '.join(ROLES)} | all | time of {first} / this time |")
    print("|---" * (len(ROLES) + 3) + "|")
    for name, turns in times.items():
        columns = [*([turn[role] for turn in turns] for role in ROLES), totals[name]]
        medians = " | ".join(f"{statistics.median(each) * 1e6:,.0f}" for each in columns)
        ratios = [ours / other for ours, other in zip(totals[first], totals[name], strict=True)]
        print(f"| {name} | {medians} | {describe_ratios(ratios)} |")


def print_counts(name: str, counts: dict[str, list[Count]], detail: int) -> None:
    """Print a table of one checkout's counts, and then the `detail` largest parts of each."""
    print(f"\nOne write of {name}:\n")
    print("| process | bytecodes | calls | background bytecodes |\n|---|---|---|---|")
    everything = [each for rows in counts.values() for each in rows]
    for role, rows in (counts | {"all": everything}).items():
        bytecodes = sum(each.bytecodes for each in rows if not each.is_background)
        calls = sum(each.calls for each in rows if not each.is_background)
        background = sum(each.bytecodes for each in rows if each.is_background)
        print(f"| {role} | {bytecodes:,.0f} | {calls:,.0f} | {background:,.0f} |")
    if detail:
        for role, rows in counts.items():
            _print_parts(role, rows, detail)


def _print_parts(role: str, counts: list[Count], limit: int) -> None:
    for title, group_of in _GROUPS.items():
        bytecodes, calls = defaultdict[str, float](float), defaultdict[str, float](float)
        for each in counts:
            group = group_of(each) + (" (background)" if each.is_background else "")
            bytecodes[group] += each.bytecodes
            calls[group] += each.calls
        print(f"\n{role}: bytecodes and calls by {title}")
        for group in sorted(bytecodes, key=bytecodes.__getitem__, reverse=True)[:limit]:
            print(f"{bytecodes[group]:8,.0f} {calls[group]:6.1f}  {group}")


def main() -> None:
    """Run the benchmark."""
    options = parse_options()
    exit_on_signals()
    checkouts = name_checkouts("raft", [Path(each) for each in options.checkout])
    groups = [Processes("bytecodes-", checkout) for checkout in checkouts.values()]
    try:
        with ThreadPoolExecutor(len(groups)) as pool, ExitStack() as stack:
            for processes in groups:
                stack.callback(processes.stop)
            started = pool.map(Cluster, groups, checkouts.values())
            clusters = dict(zip(checkouts, started, strict=True))
            if options.checkout and options.rounds:
                compare_times(clusters, options.rounds, pool)
            for name, cluster in clusters.items():
                counts = cluster.count_writes(options.writes)
                cluster.check()
                print_counts(name, counts, options.detail)
    except BenchmarkError as error:
        sys.exit(f"{error}. The logs are in {', '.join(str(each.folder) for each in groups)}")
    for processes in groups:
        shutil.rmtree(processes.folder)


if __name__ == "__main__":
    main()
