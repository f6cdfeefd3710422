"""What clients ask of a node beside commands and questions, and how it gets to the leader.

The endpoint of a node (`raft.endpoint`) serves its clients by this. What only the leader can do is
an errand: the node takes it there over the way of Raft's own messages, and the leader does it as if
its own client had asked. It does so for voters alone. Who controls a voter could lead, and do the
same. Nothing is done twice, though messages may come twice.
"""

from __future__ import annotations

import inspect
import os
import threading
from collections.abc import Callable, Collection, Sequence
from concurrent import futures
from dataclasses import asdict
from functools import partial
from typing import Any, cast

from raft.backup import restore_backup, save_backup
from raft.client import OPERATIONS
from raft.codec import encode_configuration
from raft.config import ReloadableConfig
from raft.encoding.results import Raised, pack_answer, unpack_answer
from raft.errors import (
    AnswerLostError,
    ConnectionLostError,
    NoSuchServerError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
    PeerUnreachableError,
    RaftError,
    RPCTimeoutError,
    describe_error,
    origin,
)
from raft.futures import Future, IndexFuture
from raft.interfaces import PartsFSM, WithErrands
from raft.ipc.backup_transfer import Copies
from raft.ipc.node_internals import inside
from raft.messages import RPC, ErrandRequest, ErrandResponse
from raft.node import Raft
from raft.runtime import THREADS
from raft.types import Configuration, RaftState, Server, ServerID

_ELECTION = 10.0  # seconds until the node hears of the next leader
_LOOK = 1.0  # seconds that the leader waits for the end of an errand before it answers "not yet"
_ANSWER = 3.0  # seconds that it has for each answer
_PATIENCE = 10.0  # seconds for which it may be silent then
_PAUSE = 0.2  # seconds until it is asked again then
_MOST_BYTES = 60 * 1024  # of an answer between servers
_NO_ERRAND = b""  # in place of a number, to ask whether there may be any
_MOST_KEPT = 256  # errands that are remembered, because their question may come again


def pack(answer: Any) -> bytes:
    """Return an answer, or what a future holds, as bytes; an error if it cannot be sent."""
    if isinstance(answer, Future):
        error = answer.exception(0)
        answer = answer.result(0) if error is None else Raised(error)
        if error is not None and not isinstance(error, RaftError):
            # The traceback stays here. Who reads the error there wants to know the line.
            note = f"raised by the state machine, at {origin(error)}"
            if note not in getattr(error, "__notes__", ()):  # it may raise one object each time
                error.add_note(note)
    try:
        return pack_answer(answer)
    except ValueError as error:
        lost = AnswerLostError(f"the answer cannot be sent to another process: {error}")
        return pack_answer(Raised(lost))


def start(name: str, work: Callable[..., None], *arguments: Any) -> None:
    """Have a thread of its own do something; `NotAppliedError` if the process gets none."""
    try:
        threading.Thread(target=work, args=arguments, name=name, daemon=True).start()
    except RuntimeError as error:
        raise NotAppliedError(f"the node's process has no thread for it: {error}") from None


# ---- what a node can be asked for; each may wait ----


def find_member(members: Configuration, server_id: ServerID) -> Server:
    """Return the member with an id that somebody has typed, or raise `NoSuchServerError`."""
    server = members.server(server_id)
    if server is None:
        ids = ", ".join(each.id for each in members.servers) or "none yet"
        raise NoSuchServerError(f"there is no server {server_id!r}: the members are {ids}")
    return server


def _knowing(node: Raft, server_id: ServerID) -> Raft:
    """Return the node, if it does not lead: then it refuses. Refuse a misspelt id if it does."""
    if node.state() is RaftState.LEADER:
        find_member(node.get_configuration().result(), server_id)
    return node


def _transfer(node: Raft, server_id: ServerID) -> ServerID:
    if server_id == inside(node).header.id and node.state() is RaftState.LEADER:
        return server_id  # as was wanted
    if server_id:
        server = find_member(node.get_configuration().result(), server_id)
        node.leadership_transfer_to_server(server.id, server.address).result()
    else:
        node.leadership_transfer().result()
    return node.wait_for_leader(_ELECTION)[1]


def _of_leader(node: Raft, method: str) -> Any:
    if node.state() is not RaftState.LEADER:
        raise inside(node).not_leader()
    return _METHODS[method](node)


def _serves_shared(node: Raft) -> bool:
    """Return True if the node's state machine includes that of `raft.shared`. Never blocks."""
    return any(isinstance(machine, PartsFSM) for machine in inside(node).machines)


def _do(method: Callable[..., object], node: Raft, *arguments: Any) -> Any:
    """Do what a client asks for by a method of `Raft`, with arguments in the order that it has."""
    names = list(inspect.signature(method).parameters)[1:]
    # An earlier client may give fewer. A later one may give more, which must not be ignored.
    given = dict(zip(names, arguments, strict=len(arguments) > len(names)))
    answer = getattr(node, method.__name__)(**given)
    if isinstance(answer, IndexFuture):
        answer.result()
        return answer.index()
    return asdict(answer) if isinstance(answer, ReloadableConfig) else answer


# Answers are plain data: named tuples are, too.
_METHODS: dict[str, Callable[..., Any]] = {
    **{name: partial(_do, method) for name, method in OPERATIONS.items()},
    "stats": lambda node: node.stats() | ({"shared": "true"} if _serves_shared(node) else {}),
    "explain": lambda node: node.explain(),
    "peers": lambda node: [asdict(peer) for peer in node.peers()],
    "is_ready": lambda node: node.is_ready(),
    "get_configuration": lambda node: encode_configuration(node.get_configuration().result()),
    "of_leader": _of_leader,
    "demote_voter": lambda node, *rest: _do(Raft.demote_voter, _knowing(node, rest[0]), *rest),
    "remove_server": lambda node, *rest: _do(Raft.remove_server, _knowing(node, rest[0]), *rest),
    "leadership_transfer": _transfer,
    "snapshot": lambda node: node.snapshot().result(),
    "reload_config": lambda node, *values: node.reload_config(ReloadableConfig(*values)),
    "reload_all": lambda node, changes: node.reload_all(dict(changes)),
}
# Clients of 2236290 name a file. Only for processes that could write it themselves.
_FILE_METHODS: dict[str, Callable[..., Any]] = {
    "save_backup": lambda node, path: save_backup(node, path).index,
    "restore_backup": lambda node, path: restore_backup(node, path).index,
}


class _NobodyAnswersError(Exception):
    """No leader is known, or it is silent: nothing was done."""


class _Errand(futures.Future[bytes]):
    """One that this node does for another, and its answer."""

    def end(self, answer: Any) -> None:
        """Give the answer to all who wait for it."""
        packed = pack(answer)
        if len(packed) > _MOST_BYTES:
            packed = pack(Raised(AnswerLostError("the answer is too large for another server")))
        self.set_result(packed)


class Errands:
    """What the clients of one node ask for, done here or by the leader. Any thread calls."""

    def __init__(self, node: Raft, *, has_files: bool) -> None:
        """Let clients have the whole state, and replace it, if `has_files`."""
        self._node = node
        own = {name: partial(method, node) for name, method in _METHODS.items()}
        self._copies = Copies(node)
        self._methods = own | self._copies.methods()  # for other voters
        self.names: Collection[str] = (self._methods | _FILE_METHODS) if has_files else _METHODS
        self._errands: dict[bytes, _Errand] = {}  # by number, the oldest first
        self._willing = ("", 0)  # the latest leader that does errands, and its term
        self._inside = inside(node)
        self._inside.take_errand = self.take

    def close(self) -> None:
        """Do no more for other servers, unless another endpoint does."""
        if self._inside.take_errand == self.take:
            self._inside.take_errand = None
        self._copies.close()

    def run(self, method: str, arguments: Sequence[Any]) -> Any:
        """Do something here, or have the leader do it if this node does not lead."""
        if method in _FILE_METHODS:
            return _FILE_METHODS[method](self._node, *arguments)
        # Who only wants to look is better off with what is known here.
        patience = 0.0 if method == "of_leader" else _PATIENCE
        until = THREADS.monotonic() + patience
        while True:
            try:
                return self._methods[method](*arguments)
            except NotLeaderError as refusal:
                # A leader that is removed ends, often before it has answered.
                is_its_end = [method, *arguments[:1]] == ["remove_server", refusal.leader_id]
                outcome = partial(self._removed_at, refusal.leader_id) if is_its_end else int
                try:
                    return self._ask_leader(refusal, pack([method, *arguments]), patience, outcome)
                except OutcomeUnknownError:
                    if index := outcome():
                        return index
                    raise
                except _NobodyAnswersError:  # the next leader will
                    if THREADS.monotonic() >= until:
                        raise refusal from None
            threading.Event().wait(_PAUSE)

    def _removed_at(self, server_id: ServerID) -> int:
        """Return the committed configuration that lacks a server, 0 if this node knows of none."""
        committed, members = self._node.commit_index(), self._node.get_configuration()
        is_gone = members.result().server(server_id) is None and members.index() <= committed
        return members.index() if is_gone else 0

    def _ask_leader(
        self, refusal: NotLeaderError, question: bytes, patience: float, outcome: Callable[[], int]
    ) -> Any:
        """Return what the leader answers; raise the refusal if that has certainly done nothing."""
        core, leader, new = self._inside, refusal.leader_id, os.urandom(16)
        transport = core.transport
        if not isinstance(transport, WithErrands):
            raise refusal
        if leader in ("", core.header.id):
            raise _NobodyAnswersError

        def ask(number: bytes = new, question: bytes = b"") -> ErrandResponse:
            request = ErrandRequest(core.header, number, question)
            return transport.run_errand(leader, refusal.leader_address, request, _ANSWER)

        leadership = leader, self._node.current_term()
        if leadership != self._willing:
            try:
                try:
                    is_willing = ask(_NO_ERRAND).is_known
                except ConnectionLostError:  # an early release ends it so, and a host that has gone
                    is_willing = ask(_NO_ERRAND).is_known
            except (PeerUnreachableError, RPCTimeoutError, OSError):
                raise _NobodyAnswersError from None
            except RaftError:
                is_willing = False
            if not is_willing:
                raise refusal
            self._willing = leadership
        answer = _insist(partial(ask, question=question), patience, outcome)
        if not answer.is_known:
            raise refusal
        while not answer.answer:
            answer = _insist(ask, patience, outcome)
            if not answer.is_known:
                raise OutcomeUnknownError(f"{leader} was asked, and has restarted: see its status")
        found = unpack_answer(answer.answer)
        if isinstance(found, Raised):
            raise found.error
        return found

    # ---- for other voters ----

    def take(self, rpc: RPC, may_begin: bool) -> None:
        """Do what another server's client wants, or say how far that is; never blocks.

        Only voters may begin. One that has asked to lose its vote gets its answer all the same.
        """
        start("raft-errand", self._serve, rpc, may_begin)

    def _serve(self, rpc: RPC, may_begin: bool) -> None:
        request, header = cast(ErrandRequest, rpc.command), self._inside.header
        errand = self._errands.get(request.number)
        if errand is None and may_begin and request.question:
            new = _Errand()
            errand = self._errands.setdefault(request.number, new)
            if errand is new:  # else the question came twice at a time
                try:
                    start("raft-errand", self._do, errand, request.question)
                except NotAppliedError as error:
                    errand.end(Raised(error))
        if errand is None:
            rpc.respond(ErrandResponse(header, may_begin and request.number == _NO_ERRAND))
        else:
            futures.wait([errand], _LOOK)
            rpc.respond(ErrandResponse(header, True, errand.result() if errand.done() else b""))

    def _do(self, errand: _Errand, question: bytes) -> None:
        try:
            method, *arguments = unpack_answer(question)
            if method not in self._methods:
                raise NotAppliedError(f"this server does not know {method!r}: upgrade it")
            errand.end(self._methods[method](*arguments))
        except Exception as error:  # noqa: BLE001 - the client's
            errand.end(Raised(error))
        over = [number for number, each in list(self._errands.items()) if each.done()]
        for number in over[:-_MOST_KEPT]:
            self._errands.pop(number, None)


def _insist(
    ask: Callable[[], ErrandResponse], patience: float, outcome: Callable[[], int]
) -> ErrandResponse:
    """Ask until there is an answer, for a while, or until the outcome is known without one."""
    until = THREADS.monotonic() + patience
    while True:
        try:
            return ask()
        except (RaftError, OSError) as error:
            if THREADS.monotonic() > until or outcome():
                raise OutcomeUnknownError(
                    f"the leader was asked, and does not answer any more: {describe_error(error)}."
                    " See `raft status`"
                ) from None
        threading.Event().wait(_PAUSE)
