"""Measure the latency of a shared dict's `set`, against a plain `call` and with 1,000 watchers.

    python -m benchmarks.bench_shared

Three local nodes run with default settings. First, `set` and `call` alternate with commands of
equal size. Then 16 processes run 1,000 watchers in total, which watch either one key each or all
the key that is being set.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

from raft import Log, Raft
from raft.client import RaftClient
from raft.encoding.values import dump_value
from raft.folder import open_node
from raft.shared import Shared, SharedMachine
from raft.shared.fsm.commands import V1_PREFIX
from tests.e2e.processes.hosts import ROOT, leader_of, start_hosts

PROCESSES, WATCHERS = 16, 1000
STARTUP_DELAY = 20.0  # seconds for all watcher processes to start on a two-core machine
WRITES_PER_PHASE = 10  # writes per phase; phases alternate between running and paused watchers
WRITE_INTERVAL = 0.5  # seconds between writes, so that watchers finish handling the previous one
VALUE = "x" * 100
QUANTILE_LABELS = ("  median       ", "  10th pctile  ")


class NoopFSM:
    """A no-op state machine that handles the baseline `call` commands."""

    def apply(self, log: Log) -> int:
        """Return the entry's index, which matches the result of `set`."""
        return log.index

    def snapshot(self) -> bytes:
        """Return an empty snapshot."""
        return b""

    def restore(self, _: object) -> None:
        """Do nothing, because there is no state to restore."""


def make_node() -> Raft:
    """Start this host's node. `raft serve` calls this factory."""
    members = dict(each.split("=") for each in os.environ["MEMBERS"].split(","))
    machine = SharedMachine(NoopFSM())
    return open_node(os.environ["FOLDER"], machine, os.environ["HOST"], members)


def watch(address: str, first: int, count: int, prefix: str) -> None:
    """Run `count` watcher threads until this process is killed."""
    watched = Shared(address, timeout=60.0).dict("watched")

    def follow(number: int) -> None:
        for _ in watched.watch(prefix or f"k{number:04}"):
            pass

    for number in range(first, first + count):
        threading.Thread(target=follow, args=[number], daemon=True).start()
    threading.Event().wait()


def time_ms(write: Callable[[], object]) -> float:
    """Call `write`, and return its duration in milliseconds."""
    began = time.perf_counter()
    write()
    return 1000 * (time.perf_counter() - began)


def quantiles(times: list[float]) -> tuple[float, float]:
    """Return the median and the 10th percentile, which is less affected by background load."""
    return statistics.median(times), statistics.quantiles(times, n=10)[0]


def start_watchers(address: str, prefix: str) -> list[subprocess.Popen[bytes]]:
    """Start the subprocesses that run the watchers."""
    each = WATCHERS // PROCESSES + 1
    program = [sys.executable, "-m", "benchmarks.bench_shared", "--watch", address]
    return [
        subprocess.Popen([*program, str(first), str(min(each, WATCHERS - first)), prefix], cwd=ROOT)
        for first in range(0, WATCHERS, each)
    ]


def compare_set_with_call(address: str, count: int) -> None:
    """Print the latency of `set` relative to a plain `call`, alternating between the two."""
    prices, client = Shared(address, timeout=60.0).dict("prices"), RaftClient(address)
    command = dump_value(["set", "dict/prices", {"tea": dump_value(VALUE)}, None, None])
    command = b"-" * len(V1_PREFIX) + command
    calls, sets = [], []
    for number in range(2 * count):
        if number % 4 in (0, 3):  # call, set, set, call
            calls.append(time_ms(lambda: client.call(command)))
        else:
            sets.append(time_ms(lambda: prices.set("tea", VALUE)))
    for what, call, set_ms in zip(QUANTILE_LABELS, quantiles(calls), quantiles(sets), strict=True):
        print(
            f"{what}: call {call:.2f} ms, set {set_ms:.2f} ms: {set_ms / call:.3f} times",
            flush=True,
        )


def measure_watcher_overhead(address: str, count: int, prefix: str) -> None:
    """Print the latency of `set` with the watcher processes running and with them paused."""
    watched = Shared(address, timeout=60.0).dict("watched")
    processes = start_watchers(address, prefix)
    found: dict[signal.Signals, list[float]] = {signal.SIGSTOP: [], signal.SIGCONT: []}
    try:
        time.sleep(STARTUP_DELAY)
        for number in range(-1, count // WRITES_PER_PHASE):
            for state, times in found.items():
                for process in processes:
                    process.send_signal(state)
                # After these updates, a running process has one pending query for all its watchers,
                # and a paused process has none.
                for _ in range(3):
                    watched.update({f"k{number:04}": VALUE for number in range(WATCHERS)})
                    time.sleep(1.0)
                for _ in range(WRITES_PER_PHASE if number >= 0 else 0):
                    time.sleep(WRITE_INTERVAL)
                    times.append(time_ms(lambda: watched.set("k0000", VALUE)))
    finally:
        for process in processes:
            process.kill()
            process.wait()
    print(f"{WATCHERS} watchers of {'the same key' if prefix else 'a key each'}")
    for what, without, beside in zip(QUANTILE_LABELS, *map(quantiles, found.values()), strict=True):
        print(
            f"{what}: set {beside:.2f} ms, without them {without:.2f} ms:"
            f" {beside - without:+.2f} ms",
            flush=True,
        )


def main() -> None:
    """Run the benchmark, or act as a watcher subprocess if `--watch` is given."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--count", type=int, default=1000, help="number of writes of each kind")
    parser.add_argument("--watch", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.watch:
        address, first, count, prefix = options.watch
        watch(address, int(first), int(count), prefix)
    folder = Path(tempfile.mkdtemp(prefix="raft-bench-"))
    hosts = start_hosts(folder, "benchmarks.bench_shared:make_node")
    try:
        # Wait until a leader is elected.
        Shared(hosts[0].address, timeout=60.0).counter("begin").add()
        address = (leader_of(hosts) or hosts[0]).address
        compare_set_with_call(address, options.count)
        for prefix in ("", "k0000"):
            measure_watcher_overhead(address, options.count // 5, prefix)
    finally:
        for host in hosts:
            host.kill()
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
