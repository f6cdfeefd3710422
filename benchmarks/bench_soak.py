"""Soak test: check that long-running nodes do not leak memory, threads or file descriptors.

    python -m benchmarks.bench_soak --minutes 120

A durable three-node cluster handles about 40 writes per second throughout. Each minute adds a burst
of commands, reads and forwarded calls, and one event: a leadership transfer, or a fourth node
joining, restarting or leaving. Snapshots use the default settings.
"""

import argparse
import itertools
import random
import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from benchmarks.bench_recovery import Cluster
from benchmarks.systems import prepare

MINUTE = 60.0  # seconds
WRITE_INTERVAL = 0.02  # seconds between two writes, outside the bursts
BURSTS = (  # the workloads that the leader runs each minute
    {"do": "callers", "count": 64, "seconds": 3.0, "bytes": 100},
    {"do": "callers", "count": 8, "seconds": 1.0, "bytes": 16_384},
    {"do": "outstanding", "count": 1024, "seconds": 1.0, "bytes": 100},
    {"do": "callers", "count": 16, "seconds": 0.5, "bytes": 1, "operation": "barrier"},
    {"do": "callers", "count": 16, "seconds": 0.5, "bytes": 1, "operation": "verify_leader"},
)
FORWARDED_BURST = {"do": "callers", "count": 16, "seconds": 1.0, "bytes": 100, "operation": "call"}


class Sample(NamedTuple):
    """The resource usage of one process at one point in time."""

    resident: float  # MB
    mapped: float  # MB of resident memory that is file-backed
    threads: int
    descriptors: int

    @classmethod
    def from_pid(cls, process: int) -> Sample:
        """Read a process's resource usage from /proc."""
        place = Path(f"/proc/{process}")
        lines = dict(line.split(":", 1) for line in (place / "status").read_text().splitlines())
        descriptors = sum(1 for _ in (place / "fd").iterdir())
        resident, mapped = (int(lines[name].split()[0]) / 1024 for name in ("VmRSS", "RssFile"))
        return cls(resident, mapped, int(lines["Threads"]), descriptors)


def events(cluster: Cluster, command: tuple[str, ...]) -> list[Callable[[], object]]:
    """Return the cluster events that the soak test cycles through, one per minute."""
    guest, members = "guest", set(cluster.nodes)

    def transfer() -> None:
        to = random.choice(sorted(members - {cluster.leader()}))
        cluster.change(do="transfer", id=to, address=cluster.addresses[to])

    def join() -> None:
        cluster.add(guest, command, "--joins")
        cluster.change(do="add", id=guest, address=cluster.addresses[guest])

    def restart() -> None:
        cluster.kill(guest)
        cluster.start(guest, "--joins")

    def leave() -> None:
        cluster.change(do="remove", id=guest)
        cluster.kill(guest)
        shutil.rmtree(cluster.folder / guest)

    return [transfer, join, restart, leave]


def soak(cluster: Cluster, command: tuple[str, ...], minutes: int) -> dict[str, list[Sample]]:
    """Run the soak test, and return per-minute resource samples of the permanent nodes."""
    samples: dict[str, list[Sample]] = {name: [] for name in cluster.nodes}
    for node in cluster.nodes.values():
        node.ask(do="begin", pause=WRITE_INTERVAL)
    began = time.monotonic()
    pause = threading.Event()
    steps = itertools.cycle(events(cluster, command))
    for minute in range(1, minutes + 1):
        next(steps)()
        leader = cluster.leader()
        for burst in BURSTS:
            cluster.nodes[leader].ask(**burst)
        cluster.nodes[min(samples.keys() - {leader})].ask(**FORWARDED_BURST)
        pause.wait(max(0.0, began + minute * MINUTE - time.monotonic()))
        for name, found in samples.items():
            found.append(Sample.from_pid(cluster.nodes[name].child.pid))
        sizes = "  ".join(
            f"{name} {found[-1].resident:6.1f} MB ({found[-1].mapped:.0f} of files)"
            f" {found[-1].threads:3} threads"
            f" {found[-1].descriptors:3} descriptors"
            for name, found in samples.items()
        )
        applied = cluster.nodes[leader].ask(do="applied")
        print(f"{minute:4} min  {applied:>11,} entries  {sizes}", flush=True)
    return samples


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=120)
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="raft-bench-"))
    command = prepare("ours", folder).command
    cluster = Cluster(folder / "cluster", *3 * (command,))
    try:
        samples = soak(cluster, command, options.minutes)
    finally:
        cluster.stop()
        shutil.rmtree(folder)
    print("\nresident MB, median of each quarter")
    for name, found in samples.items():
        length = max(1, len(found) // 4)
        quarters = [found[at : at + length] for at in range(0, len(found), length)][:4]
        middles = [statistics.median(s.resident for s in quarter) for quarter in quarters]
        print(f"  {name}  " + "  ".join(f"{middle:6.1f}" for middle in middles))


if __name__ == "__main__":
    main()
