"""Three nodes and a caller of one checkout, and the two measurements."""

import re
import secrets
import sys
from multiprocessing import Pipe
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import BenchmarkError, Processes, wait_until_ready
from examples.ports import free_address

ROLES = "caller", "own follower", "leader", "other follower"
_NAMES = "n1", "n2", "n3"
_WARM_UP_WRITES, _TIMED_WRITES = 100, 30
# On a busy machine each write lasts longer, and would be charged for more heartbeats.
_CONFIG = "heartbeat_timeout=8s election_timeout=8s leader_lease_timeout=8s commit_timeout=0.5s"
# A node's threads that wake on timers or for the probe, and have no part in a lone write.
_BACKGROUND_THREADS = re.compile(
    r"(-(monitor|accept|ask|main|endpoint|beat-.*|repl-.*|writer)|MainThread|probe)$"
)


class Count(NamedTuple):
    """The counts of one thread in one function, per write."""

    thread: str
    file: str
    function: str
    bytecodes: float
    calls: float
    is_background: bool


class _Child:
    """A process of `child.py`."""

    def __init__(self, processes: Processes, role: str, variables: dict[str, str]) -> None:
        self._pipe, other_end = Pipe()
        with other_end:
            descriptor = other_end.fileno()
            command = [sys.executable, "-m", "benchmarks.bytecodes.child", role, str(descriptor)]
            self.process = processes.spawn(role, command, variables, pass_fds=[descriptor])

    def ask(self, method: str, *arguments: object) -> Any:
        self._pipe.send((method, *arguments))
        return receive_result(self._pipe)


class Cluster:
    """Nodes of `raft serve` with a secret, and a caller at a follower's socket file."""

    def __init__(self, processes: Processes, checkout: str) -> None:
        """Start the processes, and warm them up."""
        secret = processes.folder / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        common = {
            "RAFT_APP": "benchmarks.bytecodes.machine:Tally",
            "RAFT_CONFIG": _CONFIG,
            "MEMBERS": ",".join(f"{name}={free_address()}" for name in _NAMES),
            "SECRET_FILE": str(secret),
        }
        self._sockets = {name: str(processes.folder / f"{name}.sock") for name in _NAMES}
        nodes = {}
        for name, socket in self._sockets.items():
            own = {"HOST": name, "FOLDER": str(processes.folder / name), "RAFT_SOCKET": socket}
            nodes[name] = _Child(processes, name, common | own)
        self._caller = _Child(processes, "caller", {})
        for name, node in nodes.items():
            wait_until_ready(node.process, Path(self._sockets[name]).exists, name)

        self._leader = self._find_leader()
        near, far = (name for name in _NAMES if name != self._leader)
        children = self._caller, nodes[near], nodes[self._leader], nodes[far]
        self._children = dict(zip(ROLES, children, strict=True))
        for library in self._ask_all("library").values():
            if Path(library).resolve().parents[1] != Path(checkout):
                raise BenchmarkError(f"a process has imported {library} instead of {checkout}")
        self._caller.ask("connect", self._sockets[near])
        self._caller.ask("write", _WARM_UP_WRITES)

    def time_writes(self) -> dict[str, float]:
        """Return the processor seconds of a write, by role."""
        self._caller.ask("write", 3)  # wakes the threads, and warms the caches
        before = self._ask_all("processor_time")
        self._caller.ask("write", _TIMED_WRITES)
        after = self._ask_all("processor_time")
        return {role: (after[role] - before[role]) / _TIMED_WRITES for role in ROLES}

    def count_writes(self, writes: int) -> dict[str, list[Count]]:
        """Return the counts by role. This changes the processes, so it must come last."""
        self._ask_all("begin_count")
        self._caller.ask("write", writes)
        counts: dict[str, list[Count]] = {role: [] for role in ROLES}
        for role, rows in self._ask_all("end_count").items():
            for thread, file, function, bytecodes, calls in rows:
                is_timer = role != "caller" and bool(_BACKGROUND_THREADS.search(thread))
                is_background = is_timer or bytecodes < writes
                counts[role].append(
                    Count(thread, file, function, bytecodes / writes, calls / writes, is_background)
                )
        return counts

    def check(self) -> None:
        """Raise `BenchmarkError` if a write was not applied once, or the roles have changed."""
        self._caller.ask("check_writes")
        if self._find_leader() != self._leader:
            raise BenchmarkError("the leader has changed")

    def _find_leader(self) -> str:
        return str(self._caller.ask("find_leader", self._sockets[_NAMES[0]]))

    def _ask_all(self, method: str) -> dict[str, Any]:
        return {role: child.ask(method) for role, child in self._children.items()}
