"""One turn of one system: start its servers and callers, check its results, and stop it."""

import dataclasses
import shutil
from collections.abc import Sequence
from multiprocessing.connection import Connection, Pipe
from typing import Any

from benchmarks.harness.installation import Installation
from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import BenchmarkError, Processes, wait_for
from benchmarks.web.servers import Servers
from benchmarks.web.settings import (
    CALLERS,
    CONSTANT_KEY,
    HOSTS,
    OURS,
    STATUS_KEY,
    SYSTEMS,
    Settings,
    value_of,
)

_PROBES = 7 * HOSTS  # writes that another host reads back at once


class Turn:
    """Owns the processes of one system and their temporary folder."""

    def __init__(
        self, settings: Settings, installation: Installation, prefix: Sequence[str]
    ) -> None:
        self._processes = Processes("bench-web-", settings.checkout)
        self.folder = self._processes.folder
        self._settings = dataclasses.replace(settings, folder=str(self.folder))
        self._python = installation.python(SYSTEMS[settings.system].packages)
        self.servers = Servers(self._settings, self._processes, installation, prefix)
        self._pipes: list[Connection] = []
        self._is_checked = False

    def start(self) -> None:
        """Start the servers and callers, and wait until each host has made a write."""
        self.servers.start()
        ours, theirs = zip(*(Pipe() for _ in range(CALLERS)), strict=True)
        self._pipes += ours
        descriptors = [pipe.fileno() for pipe in theirs]
        command = [self._python, "-m", "benchmarks.web.caller", *map(str, descriptors)]
        variables = self._settings.to_environment()
        self._processes.spawn("callers", command, variables, pass_fds=descriptors)
        for pipe in theirs:
            pipe.close()
        for host in range(HOSTS):
            self._ask(host, "write", CONSTANT_KEY, 0)

    def ask_all(self, callers: Sequence[int], *request: object, seconds: float = 0.0) -> list[Any]:
        """Call a method of `Caller` in several processes at once. It may take `seconds`."""
        for caller in callers:
            self._pipes[caller].send(request)
        return [receive_result(self._pipes[caller], seconds) for caller in callers]

    def leader(self) -> int:
        """Return the host of the leader."""

        def find() -> list[int]:
            return [host for host in range(HOSTS) if self._ask(host, "is_at_leader")]

        return wait_for(find, "a leader")[0]

    def place_leader(self) -> int:
        """Return the host of the leader, after moving it to host 0 if a follower is distant."""
        if self._settings.has_distant_follower and (leader := self.leader()) != 0:
            self._ask(leader, "transfer_leadership", 0)
            wait_for(lambda: self.leader() == 0, "the leadership transfer")
        return self.leader()

    def statuses(self) -> list[dict[str, Any]]:
        """Return the counters and threads of this library's nodes by host. A peer has none."""
        if self._settings.system != OURS:
            return []
        return self.ask_all(range(HOSTS), "read", STATUS_KEY)

    def check(self) -> None:
        """Raise `BenchmarkError` if a read is stale, or a write was lost or applied twice."""
        for number in range(1, _PROBES + 1):
            self._ask(number % HOSTS, "write", b"probe", number)
            if self._ask((number + 1) % HOSTS, "read", b"probe") != value_of(number):
                raise BenchmarkError("a read missed a write that another host had just made")
        reports = self.ask_all(range(CALLERS), "acknowledged")
        for caller, (last_written, _) in enumerate(reports):
            for key, number in last_written.items():
                if self._ask((caller + 1) % HOSTS, "read", key) != value_of(number):
                    raise BenchmarkError(f"the last write of {key.decode()} was lost")
        expected = sum(count for _, count in reports)
        for status in self.statuses():
            if status["writes"] != expected:
                raise BenchmarkError(
                    f"{expected} writes were acknowledged, but a node applied {status['writes']}"
                )
        self._is_checked = True

    def close(self) -> None:
        """Stop the processes. The folder with their logs remains unless `check` has passed."""
        self._processes.stop()
        for pipe in self._pipes:
            pipe.close()
        if self._is_checked:
            shutil.rmtree(self.folder, ignore_errors=True)

    def _ask(self, caller: int, *request: object) -> Any:
        return self.ask_all([caller], *request)[0]
