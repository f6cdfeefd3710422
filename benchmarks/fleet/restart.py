"""Restart three nodes in turn under many TCP clients, each of which has a watch.

Exit status: 1 if a call fails, a lock is lost, or a watch misses a change. The logs are then kept.
"""

import argparse
import sys
import time
from collections import Counter

from benchmarks.fleet.hosts import VOTERS, Caller, Hosts, start_hosts
from benchmarks.harness.command import exit_on_signals
from benchmarks.harness.processes import BenchmarkError

_BUSY_CLIENTS = 21
_CLIENTS_PER_PROCESS = 51
_PAUSE = 5.0  # seconds before each restart, in which clients return to their first address
_FAULTS = ("failed calls", "lost locks", "failed watches")


def _ask_all(callers: list[Caller], *request: object) -> list[float]:
    for caller in callers:
        caller.send(*request)
    return [caller.receive() for caller in callers]


def _start_clients(hosts: Hosts, count: int, slowdown: float) -> Caller:
    caller = Caller(hosts, "benchmarks.fleet.watching_clients")
    if slowdown > 1.0:
        caller.ask("slow_down", slowdown)
    caller.ask("connect", [f"tcp://{hosts.ports[name]}" for name in VOTERS], count)
    return caller


def run(hosts: Hosts, clients: int, slowdown: float) -> None:
    """Print the figures, and raise `BenchmarkError` if a client has suffered."""
    callers = [_start_clients(hosts, _BUSY_CLIENTS, 1.0)]
    for first in range(_BUSY_CLIENTS, clients, _CLIENTS_PER_PROCESS):
        count = min(clients - first, _CLIENTS_PER_PROCESS)
        callers.append(_start_clients(hosts, count, slowdown))
    for caller in callers:
        caller.ask("watch")
    callers[0].ask("get_busy")
    for name in VOTERS:
        time.sleep(_PAUSE)
        began, role = time.monotonic(), "leader" if hosts.leader() == name else "follower"
        hosts.restart(name)
        restarted = time.monotonic()
        callers[0].ask("announce", name)
        _ask_all(callers, "await_banner", name)
        print(
            f"{name}, a {role}, restarted in {restarted - began:.1f} s; all watches had the next"
            f" change after {time.monotonic() - restarted:.1f} s",
            flush=True,
        )
    longest = max(_ask_all(callers, "longest_call"))
    counts = sum((Counter(each.ask("end")) for each in callers), Counter())
    print(", ".join(f"{counts[name]:,} {name}" for name in ("clients", "calls", "locks", *_FAULTS)))
    print(f"the longest call took {longest:.1f} s")
    if any(counts[name] for name in _FAULTS):
        raise BenchmarkError("some clients have suffered")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser("python -m benchmarks.fleet.restart", description=__doc__)
    parser.add_argument("--clients", type=int, default=1000, help="default: %(default)s")
    parser.add_argument(
        "--slowdown",
        type=float,
        default=1.0,
        help="stretch the timers of the idle clients, to spare a small machine",
    )
    options = parser.parse_args()
    if options.clients < _BUSY_CLIENTS or options.slowdown < 1.0:
        parser.error(f"expected {_BUSY_CLIENTS} clients or more, and a slowdown of at least 1")
    exit_on_signals()
    try:
        with start_hosts() as hosts:
            run(hosts, options.clients, options.slowdown)
    except BenchmarkError as error:
        sys.exit(f"FAILED: {error}")


if __name__ == "__main__":
    main()
