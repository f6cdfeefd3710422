"""Nodes that `raft serve` runs with a secret, and the client processes that use them."""

import secrets
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing import Pipe
from shutil import rmtree
from typing import Any

from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import (
    TIMEOUT,
    BenchmarkError,
    Process,
    Processes,
    wait_until_ready,
)
from examples.ports import free_address
from raft import RaftClient, RaftError
from raft.shared import SharedMachine
from raft.state import StateMachine, command, query

VOTERS = ("n1", "n2", "n3")


@dataclass
class Site(StateMachine):
    """The state. Clients watch `banner`, which changes far less often than `visits`."""

    visits: int = 0
    text: str = ""

    @command
    def visit(self) -> int:
        self.visits += 1
        return self.visits

    @command
    def announce(self, text: str) -> None:
        self.text = text

    @query
    def count(self) -> int:
        return self.visits

    @query
    def banner(self) -> str:
        return self.text


def machine() -> SharedMachine:
    """Return the machine of a node."""
    return SharedMachine(Site())


class Caller:
    """A client process, which runs a module that serves a pipe."""

    def __init__(self, hosts: Hosts, module: str, *arguments: str) -> None:
        self._pipe, other_end = Pipe()
        hosts.stack.enter_context(self._pipe)
        with other_end:
            descriptor = other_end.fileno()
            command = [sys.executable, "-m", module, str(descriptor), *arguments]
            variables = {"SECRET_FILE": "secret"}
            hosts.processes.spawn("callers", command, variables, pass_fds=[descriptor])

    def send(self, *request: object) -> None:
        self._pipe.send(request)

    def receive(self) -> Any:
        return receive_result(self._pipe)

    def ask(self, *request: object) -> Any:
        self.send(*request)
        return self.receive()


class Hosts:
    """Three voters and some non-voters. `ports` has their addresses for TCP clients."""

    def __init__(self, stack: ExitStack, processes: Processes, nonvoters: list[str]) -> None:
        self.stack, self.processes = stack, processes
        secret = processes.folder / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        self._addresses = {name: free_address() for name in (*VOTERS, *nonvoters)}
        self.ports = {name: free_address() for name in self._addresses}
        self.sockets = {name: processes.folder / f"{name}.sock" for name in self._addresses}
        self._admins = {i: stack.enter_context(RaftClient(p)) for i, p in self.sockets.items()}
        self._nodes: dict[str, Process] = {}
        for name in VOTERS:
            self._start(name)
        for name in VOTERS:
            self._await_readiness(name)
        for name in nonvoters:
            self._start(name)
            self._admins[self.leader()].add_nonvoter(name, self._addresses[name]).result(TIMEOUT)
            self._await_readiness(name)

    def leader(self) -> str:
        return self._admins[VOTERS[0]].wait_for_leader(TIMEOUT)[1]

    def restart(self, name: str) -> None:
        """Stop a node cleanly, start it, and wait until it is ready."""
        self._nodes[name].terminate()
        if status := self._nodes[name].wait(TIMEOUT):
            raise BenchmarkError(f"{name} exited with status {status}")
        self._start(name)
        self._await_readiness(name)

    def _start(self, name: str) -> None:
        variables = {
            "RAFT_APP": f"{__name__}:machine",
            "HOST": name,
            "MEMBERS": ",".join(f"{i}={self._addresses[i]}" for i in {*VOTERS, name}),
            "SECRET_FILE": "secret",
            "FOLDER": name,
            "RAFT_SOCKET": str(self.sockets[name]),
            "RAFT_CLIENTS": self.ports[name],
        }
        command = [sys.executable, "-m", "raft", "serve"]
        self._nodes[name] = self.processes.spawn(name, command, variables)

    def _await_readiness(self, name: str) -> None:
        wait_until_ready(self._nodes[name], partial(self._is_ready, name), name)

    def _is_ready(self, name: str) -> bool:
        with suppress(RaftError, TimeoutError):
            return self._admins[name].is_ready(1)
        return False


@contextmanager
def start_hosts(checkout: str, *nonvoters: str) -> Iterator[Hosts]:
    """Run a cluster of a checkout. After an error, its logs are kept."""
    processes = Processes("fleet-", checkout)
    try:
        with ExitStack() as stack:
            stack.callback(processes.stop)
            yield Hosts(stack, processes, list(nonvoters))
    except BenchmarkError as error:
        raise BenchmarkError(f"{error}; the logs are in {processes.folder}") from error
    rmtree(processes.folder)
