"""Clients in other processes, whose node gets their answers from a peer during its snapshots."""

from collections import deque
from functools import partial
from typing import Any

from raft.encoding.results import decode_answer
from raft.errors import NotAppliedError
from raft.futures import REMOTE, Future
from raft.node import Raft
from raft.testing.simulation.cluster import SimServer
from raft.testing.simulation.machine import unpack_state
from tests.faults.explorer.world import World, WrongReadError
from tests.faults.simulation.campaign.scenario import TIMEOUT

_POLL_INTERVAL = 0.002


def let_peers_answer(host: SimServer) -> None:
    """Treat a running node like one with a dataclass and an endpoint."""
    answers = host.node._core.peer_answers
    answers._is_enabled = answers.has_endpoint = True


def begin_snapshot(world: World, host: SimServer, seconds: float) -> None:
    """Start a snapshot that blocks only the state machine's thread."""
    world.note(f"{host} takes a snapshot for {seconds:.2f} s")
    host.fsm.stall = lambda step: world.sleep(seconds if step == "snapshot" else 0.0)
    host.call(Raft.snapshot, TIMEOUT)


class Client:
    """Makes the calls that `ClientBatcher` makes for one client, and checks what it reads."""

    def __init__(self, world: World, host: SimServer) -> None:
        self._world, self._host = world, host
        self._seen: set[bytes] = set()  # its own writes, and what its reads have shown
        self._writes = self.peer_answers = 0

    def write(self) -> None:
        """Send a new command."""
        self._writes += 1
        command = b"client-of-%b-%d" % (self._host.id.encode(), self._writes)
        self._run(partial(self._write, command))

    def read(self, *, may_ask_peer: bool = True) -> None:
        """Make a stale query. A slow or large one is not passed to a peer."""
        self._run(partial(self._read, may_ask_peer))

    def _run(self, action: partial[None]) -> None:
        if isinstance(error := self._host.call(action, 4 * TIMEOUT)[1], Exception):
            raise error

    def _write(self, command: bytes, node: Raft) -> None:
        batch: deque[Any] = deque()
        deadline, forwarder = node._deadline(2 * TIMEOUT), node._core.forwarder
        future, call = node._begin_call(command, None, b"", deadline, REMOTE, batch)
        forwarder.send(batch)
        if not self._await(future):
            forwarder.time_out(call)
        elif isinstance(future.exception(0), NotAppliedError):
            self._world.ledger.refused.add(command)
        elif future.exception(0) is None:
            self._world.note(f"{self._host} acknowledges {command.decode()}")
            self._world.ledger.acknowledged.add(command)
            self._seen.add(command)
            self.peer_answers += command not in self._host.fsm.commands()

    def _read(self, may_ask_peer: bool, node: Raft) -> None:
        future = Future[Any](REMOTE)
        if may_ask_peer:
            node._core.peer_answers.add_query(b"", future)
        node._core.fsm.queries.submit(b"", future)
        if self._await(future) and future.exception(0) is None:
            state = future.result(0) or decode_answer(future._answer)  # a peer's stays encoded
            shown = {each.data for each in unpack_state(state)[1]}
            if missing := self._seen - shown:
                raise WrongReadError(f"the client of {self._host} no longer sees {min(missing)!r}")
            self._seen = shown

    def _await(self, future: Future[Any]) -> bool:
        until = self._world.scheduler.now + 3 * TIMEOUT
        while not future.done() and self._world.scheduler.now < until:
            self._world.sleep(_POLL_INTERVAL)
        return future.done()
