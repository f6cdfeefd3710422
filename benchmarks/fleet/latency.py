"""Compare the latencies on a cluster's only non-voter with those of another checkout.

benchmarks/README.md defines the figures.
"""

import argparse
import statistics
import sys
from contextlib import ExitStack

from benchmarks.fleet.hosts import Caller, start_hosts
from benchmarks.harness.command import exit_on_signals
from benchmarks.harness.processes import THIS_CHECKOUT, BenchmarkError, checkout_folder
from raft.cli.cluster_output import align

_NONVOTER = "web"
_REQUESTS = ("call", "read", "read_after_write", "watch", "lock", "lock_handover")


def measure(checkouts: list[str], turns: int) -> dict[str, list[list[float]]]:
    """Return the seconds of each request, for each checkout. The checkouts take turns."""
    seconds: dict[str, list[list[float]]] = {each: [[] for _ in checkouts] for each in _REQUESTS}
    with ExitStack() as stack:
        callers = []
        for checkout in checkouts:
            hosts = stack.enter_context(start_hosts(checkout, _NONVOTER))
            callers.append(Caller(hosts, "benchmarks.fleet.timed_client"))
            callers[-1].ask("connect", hosts.sockets[_NONVOTER], hosts.sockets[hosts.leader()])
        for request, samples in seconds.items():
            for _ in range(turns):
                for caller, own in zip(callers, samples, strict=True):
                    own.append(caller.ask(request))
    return seconds


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser("python -m benchmarks.fleet.latency", description=__doc__)
    parser.add_argument("checkout", type=checkout_folder, help="of 0.7.0 or later")
    parser.add_argument("--turns", type=int, default=100, help="default: %(default)s")
    if (options := parser.parse_args()).turns < 1:
        parser.error("--turns must be at least 1")
    exit_on_signals()
    try:
        seconds = measure([str(THIS_CHECKOUT), options.checkout], options.turns)
    except BenchmarkError as error:
        sys.exit(f"FAILED: {error}")
    table = [("median ms", "this checkout", "the other", "speed ratio")]
    for request, samples in seconds.items():
        own, other = (1e3 * statistics.median(each) for each in samples)
        table.append(
            (request.replace("_", " "), f"{own:.2f}", f"{other:.2f}", f"{other / own:.2f}")
        )
    print("\n".join(align(table)))


if __name__ == "__main__":
    main()
