"""A cluster of benchmark nodes, for the tests that kill, restart and add them."""

import json
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.bench_apply import Node
from examples.ports import free_address
from raft.testing.cluster import wait_for

TIMEOUT = 120.0  # seconds to wait for the cluster to recover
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
