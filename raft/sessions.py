"""Commands that take effect once, however often they are sent: client sessions (thesis 6.3).

    node = Raft(config, ExactlyOnce(Shop()), ...)
    node.call(b"order 17")                          # sent again until there is an answer
    node.call(b"order 18", operation_id="order-18")  # and once, even if a user clicks twice

Each server opens a session for its callers, by an entry of the log. Every command of a session has
a number, and says below which number its sender needs no answers any more. The state machine keeps
the other answers, and gives them again if a command is in the log twice. A session that was not
used for an hour is forgotten. Its commands are then refused, because nobody knows whether they were
applied before. All servers forget at the same entry. So the time is that of the log: entries carry
their leader's, and a step of more than a minute counts as a minute, because a clock may be wrong.
And the hour is that of the sessions: each has its server's `lifetime` in its name, and the longest
of those that are known counts for all.

All this stands in `Log.extensions`: `once/<sender>/<session>/<number>/<needed from>/<id>`. The
leader sees to it that each server names itself there, so no server can use another one's session.
After a NUL comes what the caller adds (`Raft.call`).
"""

from __future__ import annotations

import hashlib
import io
import re
import struct
import urllib.parse
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, BinaryIO, NamedTuple

from raft.codec import loads
from raft.encoding.results import Raised, pack_answer, unpack_answer
from raft.encoding.values import dump_value
from raft.errors import InvalidConfigError, SnapshotError, too_old
from raft.interfaces import (
    FSM,
    BatchingFSM,
    ComparableFSM,
    ConfigurationStore,
    FSMSnapshot,
    PartsFSM,
    QueryableFSM,
    SnapshotSink,
    WrappingFSM,
    layers,
    take_view,
)
from raft.types import NO_INDEX, Log, ServerID

OPERATION_MARK = b"once/"
"""Extensions that begin so belong to an operation."""

# Anything else is refused, on all servers alike: it would have to fit into a snapshot, too.
_OPENING = re.compile(rb"once/([^/]{1,3072})/open/([0-9a-f]{1,32})")
_OPERATION = re.compile(
    rb"once/([^/]{1,3072}/\d{1,18}-[0-9a-f]{1,32})/(\d{1,18})/(\d{1,18})/([^\0]{0,1024})(?:\0.*)?",
    re.DOTALL,
)

SNAPSHOT_MARK = b"\x00raft.sessions 1\n"
"""Snapshots with a table of sessions begin so, and no others."""
PARTS_MARK = b"\x00raft.shared 1\n"
"""The state of `raft.shared` begins so, behind that table."""
_PIECE = struct.Struct(">I")  # length of a piece of the table; 0 for its end
_PIECE_ROWS, _PIECE_BYTES = 1000, 1 << 20  # encoding holds the interpreter's lock
_MOST_ITEMS = 10 * _PIECE_ROWS  # in a piece; a row has up to seven
_LONGEST_STEP = 60 * 10**9  # nanoseconds that the log's clock may go on from one entry to the next
_DIGEST_BYTES = 16
_MOST_SESSIONS = 64  # of a server, which uses one, and opens another when it starts
_MOST_ANSWERS = 10_000  # of a session; who has more commands under way has lost the oldest


class Operation(NamedTuple):
    """Which command of which session an entry holds."""

    session: str
    """Its name begins with that of the server which has opened it."""
    number: int
    needed_from: int
    """The sender has the answers to all commands before this one, or does not want them."""
    key: str = ""
    """The operation id that a caller has given, if there is one."""

    def encode(self) -> bytes:
        """Return it as an entry's extensions."""
        return (
            OPERATION_MARK + f"{self.session}/{self.number}/{self.needed_from}/{self.key}".encode()
        )


def extend(call_id: bytes, extensions: bytes) -> bytes:
    """Return the extensions of an entry: the node's own, which may be empty, then a caller's.

    The NUL between them keeps a caller's from passing for the id of another server's command.
    """
    return call_id + b"\0" + extensions if extensions else call_id


def session_in(extensions: bytes) -> bytes:
    """Return the session that an entry belongs to, b"" for none."""
    if not extensions.startswith(OPERATION_MARK):
        return b""
    return b"/".join(extensions.split(b"/", 3)[1:3])


def name_in_log(server_id: ServerID) -> bytes:
    """Return how a server names itself in the extensions of its commands; without any slash."""
    return urllib.parse.quote(server_id, safe="").encode()


def encode_opening(server_id: ServerID, chance: bytes, lifetime: float) -> bytes:
    """Return the extensions of an entry that opens a session; `chance` has four bytes."""
    tail = f"{chance.hex()}{round(lifetime * 1000):012x}"
    return OPERATION_MARK + name_in_log(server_id) + f"/open/{tail}".encode()


def _lifetime_in(name: str) -> int:
    """Return the nanoseconds in the name of a session; early versions wrote none: 0."""
    tail = name.rpartition("-")[2]
    return int(tail[8:], 16) * 10**6 if len(tail) == _TAIL else 0


_TAIL = 20  # digits: eight of chance, and the lifetime in milliseconds


def _decode(extensions: bytes) -> Operation:
    found = _OPERATION.fullmatch(extensions)
    if found is None:
        raise ValueError("not an operation")
    session, number, needed_from, key = (part.decode() for part in found.groups())
    return Operation(session, int(number), int(needed_from), key)


class Refused(NamedTuple):
    """The answer to a command that was not applied by this entry."""

    reason: str
    is_applied: bool = False
    """Whether it took effect before, and only its answer is gone."""
    is_forgotten: bool = False
    """Whether its session is, so that nobody knows."""
    is_another: bool = False
    """Whether its operation id belongs to another command."""


class _Kept:
    """The answer to one command. It is empty while the state machine applies the command."""

    __slots__ = ("index", "packed")

    def __init__(self, index: int, packed: bytes = b"") -> None:
        self.index = index  # of the entry that was applied
        self.packed = packed

    def keep(self, answer: Any) -> None:
        try:
            self.packed = pack_answer(answer)
        except ValueError:
            self.packed = b""

    def again(self) -> Any:
        try:
            return unpack_answer(self.packed)
        except Exception:  # noqa: BLE001 - the answer was not plain data, or is damaged
            return Refused(f"its answer, at {self.index}, was not kept", is_applied=True)


class _Session:
    __slots__ = ("answers", "needed_from", "used_at")

    def __init__(self, used_at: int, needed_from: int = 0) -> None:
        self.used_at = used_at  # by the log's clock
        self.needed_from = needed_from
        self.answers: dict[int, _Kept] = {}

    def forget_before(self, number: int) -> None:
        if len(self.answers) > _MOST_ANSWERS:
            number = max(number, sorted(self.answers)[-_MOST_ANSWERS])
        if number > self.needed_from:
            self.needed_from = number
            for old in [each for each in self.answers if each < number]:
                del self.answers[old]


class ExactlyOnce(WrappingFSM):
    """A state machine that applies each operation once, round one that does not look.

    Use it on all servers: `Raft.call` then sends a command again until it has an answer. A running
    cluster takes it up server by server. `call` on those waits until the last voter has it, too.

    What `apply` returns or raises is kept until the caller has it, if it is plain data as
    `raft.encoding.results` defines it. `lifetime` is in seconds: for so long an `operation_id` is known, and
    a session that nobody uses.
    """

    _most_sessions = _MOST_SESSIONS

    def __init__(self, fsm: FSM, *, lifetime: float = 3600.0) -> None:
        if not lifetime > 0:
            raise InvalidConfigError(f"lifetime must be above 0 seconds, not {lifetime!r}")
        self.fsm = fsm
        self.lifetime = lifetime
        self._now = 0  # nanoseconds on the log's clock: it only goes on
        self._stamp = 0  # of the last operation, by its leader's clock
        self._sessions: dict[str, _Session] = {}  # the one that was used last stands last
        self._longest = _MOST_NUMBER  # nanoseconds; the lifetime that counts
        # By operation id: since when it is known, a digest of the command, and the answer. The
        # oldest stands first.
        self._keys: dict[str, tuple[int, bytes, _Kept]] = {}
        # The optional abilities of a state machine show by their methods.
        if isinstance(fsm, BatchingFSM):
            self._batching = fsm
            self.apply_batch = self._apply_batch
        if isinstance(fsm, ConfigurationStore):
            self.store_configuration = fsm.store_configuration
        if isinstance(fsm, QueryableFSM):
            self.query = fsm.query
        if isinstance(fsm, ComparableFSM):
            self.digest = fsm.digest

    @property
    def most_clients(self) -> int:
        """How many clients of a server can have a session each: the rest is for ended ones."""
        return self._most_sessions // 2

    def is_used(self) -> bool:
        """Tell whether a session was ever opened, so that no server can do without; any thread."""
        return self._now > 0 or bool(self._sessions)

    def _parts(self) -> list[PartsFSM]:
        return [each for each in layers(self.fsm) if isinstance(each, PartsFSM)]

    # ---- commands ----

    def apply(self, log: Log) -> Any:
        """Apply a command, or return the answer that it had before."""
        if not log.extensions.startswith(OPERATION_MARK):
            return self.fsm.apply(log)
        found = self._find(log)
        if isinstance(found, _Kept):
            if found.index == log.index:
                return self._apply_first(log, found)
            found = found.again()
        if isinstance(found, Raised):
            raise found.error
        return found

    def _apply_first(self, log: Log, kept: _Kept) -> Any:
        try:
            answer = self.fsm.apply(log)
        except BaseException as error:
            kept.keep(Raised(error))
            raise
        kept.keep(answer)
        return answer

    def _apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        """Apply what is new, in one batch; then answer the rest."""
        found = [
            self._find(log) if log.extensions.startswith(OPERATION_MARK) else _Kept(log.index)
            for log in logs
        ]
        new = [
            (log, kept)
            for log, kept in zip(logs, found, strict=True)
            if isinstance(kept, _Kept) and kept.index == log.index
        ]
        given = list(self._batching.apply_batch([log for log, _ in new])) if new else []
        answers = {log.index: answer for (log, _), answer in zip(new, given, strict=True)}
        for log, kept in new:
            if log.extensions.startswith(OPERATION_MARK):
                kept.keep(answers[log.index])
        for log, kept in zip(logs, found, strict=True):
            if log.index not in answers:
                answers[log.index] = kept.again() if isinstance(kept, _Kept) else kept
        return [answers[log.index] for log in logs]

    def _find(self, log: Log) -> Any:
        """Return the `_Kept` of an operation, or what answers the entry instead.

        It is the entry's own if its index is the entry's: then the command is new.
        """
        step, self._stamp = log.appended_at - self._stamp, log.appended_at
        self._now += min(max(step, 0), _LONGEST_STEP)
        self._forget()
        try:
            opening = _OPENING.fullmatch(log.extensions)
            if opening is not None:
                sender = f"{opening[1].decode()}/"
                name = f"{sender}{log.index}-{opening[2].decode()}"
                self._sessions[name] = _Session(self._now)
                for old in [each for each in self._sessions if each.startswith(sender)][
                    : -self._most_sessions
                ]:
                    del self._sessions[old]
                self._look_at_lifetimes()
                return name
            operation = _decode(log.extensions)
        except ValueError:
            return Refused("its extensions are not those of an operation")
        session = self._sessions.pop(operation.session, None)
        if session is None:
            return Refused(f"session {operation.session} is not known", is_forgotten=True)
        self._sessions[operation.session] = session
        session.used_at = self._now
        session.forget_before(operation.needed_from)
        if operation.number < session.needed_from:
            return Refused("nobody waited for its answer any more")
        if operation.number not in session.answers:
            session.answers[operation.number] = self._by_key(operation.key, log)
        kept = session.answers[operation.number]
        if kept.index == NO_INDEX:
            return Refused(f"{operation.key} is that of another command", is_another=True)
        return kept

    def _by_key(self, key: str, log: Log) -> _Kept:
        """Return what the first command with an operation id has.

        If this is another command, what it has is of no entry: it never takes effect.
        """
        if not key:
            return _Kept(log.index)
        digest = hashlib.blake2b(log.data, digest_size=_DIGEST_BYTES).digest()
        _, expected, kept = self._keys.setdefault(key, (self._now, digest, _Kept(log.index)))
        return kept if digest == expected else _Kept(NO_INDEX)

    def _forget(self) -> None:
        """Forget what was not used for too long, by what all servers know."""
        oldest = self._now - self._longest
        while self._sessions:
            name, session = next(iter(self._sessions.items()))
            if session.used_at >= oldest:
                break
            del self._sessions[name]
            self._look_at_lifetimes()
        while self._keys:
            key, (since, _, _) = next(iter(self._keys.items()))
            if since >= oldest:
                break
            del self._keys[key]

    def _look_at_lifetimes(self) -> None:
        """Take the longest lifetime of a session; without any nothing is forgotten."""
        own = int(self.lifetime * 1e9)  # of a session that an early version has opened
        self._longest = max([_lifetime_in(i) or own for i in self._sessions], default=_MOST_NUMBER)

    # ---- snapshots ----

    def snapshot(self) -> FSMSnapshot:
        """Return a view of the state, with the sessions; while there are none, any program's."""
        if not self.is_used() and not any(parts.is_used() for parts in self._parts()):
            return take_view(self.fsm)
        rows = list(self._rows())
        return SnapshotWithRows(SNAPSHOT_MARK, lambda: rows, take_view(self.fsm))

    def _rows(self) -> Iterator[tuple[Any, ...]]:
        yield ("now", self._now, self._stamp)
        for name, session in self._sessions.items():
            yield ("session", name, session.used_at, session.needed_from)
            for number, kept in session.answers.items():
                yield ("answer", number, kept.index, kept.packed)
        for key, (since, digest, kept) in self._keys.items():
            yield ("key", key, since, digest, kept.index, kept.packed)

    def restore(self, reader: BinaryIO) -> None:
        """Restore the state and the sessions; a snapshot without any is taken as it is."""
        begin = reader.read(len(SNAPSHOT_MARK))
        if begin == SNAPSHOT_MARK:
            rows = _read_table(reader)
            rest = reader.peek(len(PARTS_MARK)) if isinstance(reader, io.BufferedReader) else b""
            if rest.startswith(PARTS_MARK) and not self._parts():
                raise too_old("the snapshot", "raft.shared")
            self.fsm.restore(reader)
        else:
            rows = []
            self.fsm.restore(io.BufferedReader(Rejoined(begin, reader)))
        self._take(rows)

    def restore_sessions(self, reader: BinaryIO) -> None:
        """Restore the sessions alone: the state machine has kept its state by itself."""
        has_table = reader.read(len(SNAPSHOT_MARK)) == SNAPSHOT_MARK
        self._take(_read_table(reader) if has_table else [])

    def _take(self, rows: list[Any]) -> None:
        self._now, self._stamp, self._sessions, self._keys = 0, 0, {}, {}
        session = _Session(0)
        for kind, *row in rows:
            if kind == "now":
                self._now, self._stamp = row
            elif kind == "session":
                name, used_at, needed_from = row
                self._sessions[name] = session = _Session(used_at, needed_from)
            elif kind == "answer":
                number, index, packed = row
                session.answers[number] = _Kept(index, packed)
            else:
                key, since, digest, index, packed = row
                self._keys[key] = (since, digest, _Kept(index, packed))
        self._look_at_lifetimes()


def _check_row(row: Any) -> None:
    """Raise `SnapshotError` for a row that `_rows` has not written: it would fail much later."""
    types = tuple(type(value) for value in row) if isinstance(row, list) else ()
    if not types or types != _ROWS.get(row[0]):
        raise SnapshotError("the table of sessions is damaged: it has a row of another kind")
    if any(not 0 <= value < _MOST_NUMBER for value in row if isinstance(value, int)):
        raise SnapshotError("the table of sessions is damaged: it has a number out of range")


_ROWS: dict[object, tuple[type, ...]] = {
    "now": (str, int, int),
    "session": (str, str, int, int),
    "answer": (str, int, int, bytes),
    "key": (str, str, int, bytes, int, bytes),
}
_MOST_NUMBER = 1 << 62  # nothing that is added to it makes more than 64 bits


def _read_table(reader: BinaryIO) -> list[Any]:
    rows = list(read_rows(reader, partial(loads, most=_MOST_ITEMS)))
    for row in rows:
        _check_row(row)
    return rows


def read_rows(reader: BinaryIO, load: Callable[[bytes], Any]) -> Iterator[Any]:
    """Yield the rows that `SnapshotWithRows` has written; the reader is after its mark."""
    while size := _PIECE.unpack(_read(reader, _PIECE.size))[0]:
        yield from load(_read(reader, size))


def _read(reader: BinaryIO, size: int) -> bytes:
    data = reader.read(size)
    if len(data) != size:
        raise SnapshotError("the snapshot ends within a table")
    return data


class SnapshotWithRows:
    """A view of a state machine, and a table that comes before it."""

    def __init__(self, mark: bytes, rows: Callable[[], Iterable[Any]], view: FSMSnapshot) -> None:
        self._mark = mark
        self._rows = rows
        self._view = view
        self.release = view.release

    def persist(self, sink: SnapshotSink) -> None:
        """Write the table in pieces, then the state."""
        sink.write(self._mark)
        for some in _in_pieces(self._rows()):
            piece = dump_value(some)
            sink.write(_PIECE.pack(len(piece)) + piece)
        sink.write(_PIECE.pack(0))
        self._view.persist(sink)


def _in_pieces(rows: Iterable[Any]) -> Iterator[list[Any]]:
    """Yield rows together, until they are many or large."""
    piece, size = [], 0
    for row in rows:
        piece.append(row)
        size += sum([len(each) for each in row if isinstance(each, bytes | str)])
        if len(piece) == _PIECE_ROWS or size > _PIECE_BYTES:
            yield piece
            piece, size = [], 0
    if piece:
        yield piece


class Rejoined(io.RawIOBase):
    """A stream of which the beginning has been read."""

    def __init__(self, begin: bytes, rest: BinaryIO) -> None:
        self._begin = begin
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._begin[: len(buffer)] or self._rest.read(len(buffer))
        self._begin = self._begin[len(buffer) :]
        buffer[: len(data)] = data
        return len(data)
