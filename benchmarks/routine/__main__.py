"""Measure the longest request during routine events, with a dataclass of small records.

Each of three hosts has a `raft serve` and a client process. In that process
one thread writes and another reads the latest write back, each with 20 ms between its requests. It
also holds a lock with a TTL of two seconds. An event lasts until all nodes have caught up, and each
client is back at its own node. A client that is not back after five seconds counts as "away".

The event "commit-view" runs the checkout's examples/deploy/deploy-node for a commit that changes
only a view. All events and rounds use one cluster.

Exit status: 1 if a request failed or a lock was lost. The logs are then kept.
"""

import argparse
import os
import shutil
import sys
from contextlib import ExitStack

from benchmarks.harness.command import exit_on_signals, subset_of
from benchmarks.harness.figures import Figures, median_and_range
from benchmarks.harness.processes import THIS_CHECKOUT, BenchmarkError, Processes, checkout_folder
from benchmarks.routine.cluster import EVENTS, Cluster

_TOTALS = {
    "requests": "requests",
    "failed": "failed",
    "lost": "lost locks",
    "restarts": "restarts",
    "away": "clients away",
}


def parse_options() -> argparse.Namespace:
    """Parse the arguments, or exit with a message."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.routine", description=__doc__)
    add = parser.add_argument
    add("--megabytes", type=int, default=10, help="of state; default: %(default)s")
    add("--rounds", type=int, default=5, help="default: %(default)s")
    add("--events", type=subset_of(EVENTS), default=",".join(EVENTS), help="default: %(default)s")
    add("--socket", action="store_true", help="give a client its socket file, not all addresses")
    add("--checkout", type=checkout_folder, default=str(THIS_CHECKOUT), help="the one to measure")
    add("--keep", action="store_true", help="keep the logs, which list the slow requests")
    options = parser.parse_args()
    if options.rounds < 1 or options.megabytes < 0:
        parser.error("--rounds must be at least 1, and --megabytes at least 0")
    return options


def measure(processes: Processes, options: argparse.Namespace) -> dict[str, list[Figures]]:
    """Return the figures of each round, by event."""
    results: dict[str, list[Figures]] = {event: [] for event in options.events}
    with ExitStack() as stack:
        stack.callback(processes.stop)
        cluster = Cluster(stack, processes, options.checkout)
        cluster.start(options.megabytes, uses_socket=options.socket)
        for number in range(1, options.rounds + 1):
            for event, rounds in results.items():
                rounds.append(cluster.measure(event))
                print(f"round {number}, {event}: {rounds[-1]['ms']:.0f} ms", flush=True)
    return results


def report(results: dict[str, list[Figures]]) -> None:
    """Print a table with the median of the longest requests, and the totals of all rounds."""
    print(f"| event | longest request, ms | {' | '.join(_TOTALS.values())} |")
    print("|---" * (2 + len(_TOTALS)) + "|")
    for event, rounds in results.items():
        longest = median_and_range([each["ms"] for each in rounds], len(rounds))
        totals = [str(sum(each[key] for each in rounds)) for key in _TOTALS]
        print(f"| {event} | {longest} | {' | '.join(totals)} |")


def main() -> int:
    """Run the benchmark, and return the exit status."""
    options = parse_options()
    exit_on_signals()
    processes = Processes("routine-", options.checkout)
    print(f"logs and stores: {processes.folder}", flush=True)
    try:
        results = measure(processes, options)
    except BenchmarkError as error:
        sys.exit(str(error))
    print(f"{options.checkout}, {options.megabytes} MB, load average {os.getloadavg()[0]:.1f}")
    report(results)
    if any(each["failed"] or each["lost"] for rounds in results.values() for each in rounds):
        return 1
    if not options.keep:
        shutil.rmtree(processes.folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
