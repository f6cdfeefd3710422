"""Nodes that `raft serve` runs with a secret, and the client processes that use them."""

import secrets
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from multiprocessing import Pipe
from shutil import rmtree
from typing import Any

from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import THIS_CHECKOUT, TIMEOUT, BenchmarkError, Processes
from examples.ports import free_address
from raft.shared import SharedMachine
from raft.state import StateMachine, command, query
from tests.support.hosts import Host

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
    """Three voters. `ports` has their addresses for TCP clients."""

    def __init__(self, stack: ExitStack, processes: Processes) -> None:
        self.stack, self.processes = stack, processes
        secret = processes.folder / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        members = ",".join(f"{name}={free_address()}" for name in VOTERS)
        self.ports = {name: free_address() for name in VOTERS}
        self._nodes: dict[str, Host] = {}
        for name, port in self.ports.items():
            host = Host(
                processes.folder,
                name,
                members,
                command=["-m", "raft", "serve"],
                RAFT_APP=f"{__name__}:machine",
                SECRET_FILE="secret",
                RAFT_CLIENTS=port,
            )
            self._nodes[name] = stack.enter_context(host)
        for name in VOTERS:
            self._await_readiness(name)

    def leader(self) -> str:
        return self._nodes[VOTERS[0]].until(lambda it: it.wait_for_leader(TIMEOUT)[1], "a leader")

    def restart(self, name: str) -> None:
        """Stop a node cleanly, start it, and wait until it is ready."""
        if status := self._nodes[name].stop():
            raise BenchmarkError(f"{name} exited with status {status}")
        self._nodes[name].start()
        self._await_readiness(name)

    def _await_readiness(self, name: str) -> None:
        self._nodes[name].until(lambda client: client.is_ready(1), "it was ready")


@contextmanager
def start_hosts() -> Iterator[Hosts]:
    """Run a cluster. After an error, its logs are kept."""
    processes = Processes("fleet-", str(THIS_CHECKOUT))
    try:
        with ExitStack() as stack:
            stack.callback(processes.stop)
            yield Hosts(stack, processes)
    except BenchmarkError as error:
        raise BenchmarkError(f"{error}; the logs are in {processes.folder}") from error
    rmtree(processes.folder)
