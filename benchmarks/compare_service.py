"""The `Service` interface that `benchmarks.compare` tests, and its adapter for this library."""

from __future__ import annotations

import importlib
import os
import re
import shutil
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, TypeVar

import raft
from benchmarks.systems import MissingError
from raft.shared import Shared
from tests.e2e.processes.hosts import PATIENCE, ROOT, leader_of, start_hosts

T = TypeVar("T")
ENVIRONMENT = os.environ | {"PYTHONPATH": f"{ROOT}{os.pathsep}{os.environ.get('PYTHONPATH', '')}"}


def retry(ask: Callable[[], T | None]) -> T:
    """Poll a system that is starting, until `ask` returns something other than None."""
    until = time.monotonic() + 2 * PATIENCE
    while True:
        try:
            if (answer := ask()) is None:
                raise TimeoutError("the system did not start")
            return answer
        except Exception:  # each client library has its own exception types
            if time.monotonic() > until:
                raise
            time.sleep(0.2)


def require_package(package: str) -> Any:
    """Import an optional package, or raise `MissingError` if it is not installed."""
    try:
        return importlib.import_module(package)
    except ImportError as error:
        raise MissingError(f"Python cannot import {package}") from error


def version_of(program: str, option: str = "--version") -> str:
    """Return a program's version, or raise `MissingError` if it is not installed."""
    if shutil.which(program) is None:
        raise MissingError(f"{program} is not installed")
    return str(re.findall(r"\d+\.[\d.]+", subprocess.check_output([program, option], text=True))[0])


class Service(ABC):
    """A system under test. After `start`, the leader is first in `servers` and `addresses`."""

    lock = ""  # the KIND argument of `compare_locks`; empty to skip the lock trials

    def __init__(self, folder: Path, ttl: float, cleanup: ExitStack) -> None:
        self.folder, self.ttl, self.cleanup = folder, ttl, cleanup
        self.servers: list[subprocess.Popen[bytes]] = []
        self.addresses: list[str] = []
        self.written = 0

    @abstractmethod
    def start(self) -> str:
        """Start the servers and connect to them; return the versions."""

    @abstractmethod
    def store(self, number: int) -> object:
        """Write `number` to the test key on the leader."""

    def read(self) -> int:
        """Read the test key from the second server, with the system's default consistency."""
        raise NotImplementedError

    def write(self) -> None:
        """Write the next number, and wait for the acknowledgement."""
        self.store(self.written + 1)
        self.written += 1

    def clients(self) -> Sequence[str]:
        """Return the addresses that the lock's owner and waiter use. Defaults to the followers."""
        return self.addresses[1:]

    def prepare_loss(self) -> Sequence[str]:
        """Prepare for `lose_server`, and return the addresses that the two lock clients use."""
        return self.clients()

    def lose_server(self) -> None:
        """Simulate a failure of the server that grants locks."""
        self.servers[0].kill()

    def spawn(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a subprocess, and register it to be killed during cleanup."""
        with (self.folder / "output").open("ab") as log:
            pipe = subprocess.PIPE
            process = subprocess.Popen(
                command, 0, stdin=pipe, stdout=pipe, stderr=log, cwd=self.folder, env=ENVIRONMENT
            )
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def _move_leader_to_front(self, leader: int) -> None:
        self.servers.insert(0, self.servers.pop(leader))
        self.addresses.insert(0, self.addresses.pop(leader))


class RaftService(Service):
    """This library: three `raft serve` processes, with clients on their Unix sockets."""

    lock = "ours"
    is_consistent = True

    def start(self) -> str:
        hosts = start_hosts(self.folder)
        for host in hosts:
            self.cleanup.callback(host.kill)
        self.servers = [host.process for host in hosts]
        self.addresses = [host.address for host in hosts]
        self._move_leader_to_front(hosts.index(retry(lambda: leader_of(hosts))))
        self._leader, self._follower = (
            self.cleanup.enter_context(closing(Shared(address))).dict(
                "compare", is_consistent=self.is_consistent
            )
            for address in self.addresses[:2]
        )
        return f"raft-threads {raft.__version__}"

    def store(self, number: int) -> object:
        return self._leader.set("n", number)

    def read(self) -> int:
        return int(self._follower.get("n") or 0)


class LocalReadRaftService(RaftService):
    """This library with local reads. The lock trials are skipped, because locking is unaffected."""

    lock = ""
    is_consistent = False
