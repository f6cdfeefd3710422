"""Compare the recovery times of a durable three-node cluster with those of hashicorp/raft.

    python -m benchmarks.bench_recovery

The systems run alternately. Each round restarts a follower from several different states.
"""

import argparse
import json
import shutil
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.bench_apply import Node
from benchmarks.systems import MissingError, prepare
from examples.ports import free_address
from raft.testing.cluster import wait_for

SYSTEMS = ("ours", "hashicorp/raft, boltdb")
TIMEOUT = 120.0  # seconds to wait for the cluster to recover
_FOLLOWER_DOWNTIME = 15.0  # seconds for which a follower stays down while writes continue
_FILL_STEP_SECONDS = 1.0  # seconds of writing between checks of the log length


class Cluster:
    """A cluster of subprocesses that can be killed and restarted, each with its own command."""

    write_seconds = 1.0  # timeout for a probe write, after which the next node is tried

    def __init__(
        self, folder: Path, *commands: tuple[str, ...], addresses: Sequence[str] = ()
    ) -> None:
        self.commands = {f"n{i}": command for i, command in enumerate(commands)}
        places = addresses or [free_address() for _ in commands]
        self.addresses = dict(zip(self.commands, places, strict=True))
        self.folder = folder
        self.nodes: dict[str, Node] = {}
        self.writes = Counter[str]()  # the probe writes made by `leader`, counted by outcome
        for name in self.addresses:
            self.start(name)

    def start(self, name: str, *options: str) -> None:
        """Start a node's process, reusing any existing data in its data directory."""
        identity = ("--addresses", json.dumps(self.addresses), "--node", name)
        where = ("--folder", str(self.folder / name))
        self.nodes[name] = Node(*self.commands[name], *identity, *where, *options)

    def add(self, name: str, command: tuple[str, ...], *options: str) -> None:
        """Start a process that does not belong to the cluster yet."""
        self.commands[name], self.addresses[name] = command, free_address()
        self.start(name, *options)

    def kill(self, name: str) -> None:
        """Kill a node's process with SIGKILL."""
        child = self.nodes.pop(name).child
        child.kill()
        child.communicate()

    def leader(self) -> str:
        """Wait until a node accepts a write, and return that node's name."""
        return str(wait_for(self._write, TIMEOUT, "a leader that takes a write"))

    def _write(self) -> str:
        """Try a write on each node. Return the name of the first to accept it, or "" if none."""
        for name, node in self.nodes.items():
            outcome = node.ask(do="write", seconds=self.write_seconds)
            self.writes[outcome] += 1
            if outcome == "acknowledged":
                return name
        return ""

    def change(self, **order: str) -> str:
        """Retry a membership change on the leader. Return the last error, or "" on success."""
        until, refusal = time.monotonic() + TIMEOUT, "no time"
        while time.monotonic() < until and refusal:
            refusal = str(self.nodes[self.leader()].ask(**order))
        return refusal

    def follower(self) -> str:
        """Return the name of a node that is not the leader."""
        return min(self.nodes.keys() - {self.leader()})

    def catch_up(self, name: str) -> None:
        """Wait until the named node reaches the leader's current applied index."""
        upto = self.nodes[self.leader()].ask(do="applied")
        node = self.nodes[name]
        wait_for(lambda: node.ask(do="applied") >= upto, TIMEOUT, f"{name} to catch up")

    def fill(self, entries: int) -> None:
        """Write commands until the leader's applied index reaches `entries`."""
        leader = self.nodes[self.leader()]
        while leader.ask(do="applied") < entries:
            leader.ask(do="outstanding", count=1024, seconds=_FILL_STEP_SECONDS, bytes=100)

    def stop(self) -> None:
        """Stop all node processes."""
        for node in self.nodes.values():
            node.stop()


def timed(action: Callable[[], object]) -> float:
    """Call `action`, and return its duration in seconds."""
    began = time.monotonic()
    action()
    return time.monotonic() - began


def measure(cluster: Cluster, entries: int) -> dict[str, list[float]]:
    """Run each failure scenario, and return the recovery times in seconds, by scenario."""
    timings = {}

    def restart(name: str) -> float:
        cluster.start(name)
        return timed(lambda: cluster.catch_up(name))

    name = cluster.follower()
    cluster.kill(name)
    cluster.nodes[cluster.leader()].ask(
        do="callers", count=8, seconds=_FOLLOWER_DOWNTIME, bytes=100
    )
    timings[f"return of a follower after {_FOLLOWER_DOWNTIME:.0f} s of writes"] = [restart(name)]
    cluster.fill(entries)
    name = cluster.follower()
    cluster.kill(name)
    timings[f"restart of a follower with {entries:,} entries"] = [restart(name)]
    cluster.nodes[name].ask(do="snapshot")
    cluster.kill(name)
    timings["restart of a follower from its snapshot"] = [restart(name)]
    cluster.nodes[cluster.leader()].ask(do="snapshot")
    cluster.kill(name)
    shutil.rmtree(cluster.folder / name)
    timings["start of an empty follower, which gets the snapshot"] = [restart(name)]
    return timings


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--entries", type=int, default=200_000)
    parser.add_argument("--snapshot-bytes", type=int, default=64 << 20)
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="raft-bench-"))
    found: dict[str, dict[str, list[float]]] = {}
    try:
        systems = []
        for name in SYSTEMS:
            try:
                systems.append(prepare(name, folder))
            except MissingError as error:
                print(f"skipped: {name}: {error}")
        for number in range(options.rounds):
            for system in systems if number % 2 else reversed(systems):
                part = folder / "cluster"
                command = (*system.command, "--snapshot-bytes", str(options.snapshot_bytes))
                cluster = Cluster(part, *3 * (command,))
                try:
                    for what, seconds in measure(cluster, options.entries).items():
                        found.setdefault(what, {}).setdefault(system.name, []).extend(seconds)
                finally:
                    cluster.stop()
                shutil.rmtree(part)
            print(f"round {number + 1} of {options.rounds} done", flush=True)
    finally:
        shutil.rmtree(folder)
    for what, by_system in found.items():
        print(f"\n{what}, seconds")
        for name, seconds in by_system.items():
            median, fastest, slowest = statistics.median(seconds), min(seconds), max(seconds)
            print(
                f"  {name:40} {median:6.2f}  ({fastest:.2f} to {slowest:.2f}, {len(seconds)} times)"
            )


if __name__ == "__main__":
    main()
