"""Client sessions, which make a command take effect once even if it is retried (thesis 6.3).

    node = Raft(config, ExactlyOnce(Shop()), ...)
    node.call(b"order 17")                           # retried until it has a result
    node.call(b"order 18", operation_id="order-18")  # applied once, even if a user clicks twice

Each server opens a session for its callers by appending a log entry. Every command in a session
carries a sequence number, and the lowest number whose result the sender still needs. The state
machine caches the results from that number on, and returns the cached result if a command appears
in the log again.

A session expires when it has been idle for its lifetime, an hour by default. Its commands are then
rejected, because it is no longer known whether they were applied. All servers must expire a session
at the same entry, so expiry depends only on the log:

- Time is measured by the leader's timestamps in the entries. A jump of more than a minute counts as
  one minute, because a clock may be wrong.
- Each session's name includes the `lifetime` of the server that opened it. The longest lifetime of
  any open session applies to all of them.

`Log.extensions` holds the session fields as `once/<sender>/<session>/<number>/<needed from>/<id>`.
The leader checks that `<sender>` is the server that sent the command, so no server can use another
server's session. Extensions that the caller passes to `Raft.call` follow after a NUL byte.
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
"""The prefix of `Log.extensions` in entries that open a session or belong to one."""

# Every server rejects session entries that do not match these patterns. The length limits ensure
# that the fields also fit in a snapshot.
_OPENING = re.compile(rb"once/([^/]{1,3072})/open/([0-9a-f]{1,32})")
_OPERATION = re.compile(
    rb"once/([^/]{1,3072}/\d{1,18}-[0-9a-f]{1,32})/(\d{1,18})/(\d{1,18})/([^\0]{0,1024})(?:\0.*)?",
    re.DOTALL,
)

SNAPSHOT_MARK = b"\x00raft.sessions 1\n"
"""The magic bytes at the start of a snapshot that contains a session table."""
PARTS_MARK = b"\x00raft.shared 1\n"
"""The magic bytes that start the state of `raft.shared`, which follows the session table."""
# The length prefix of each chunk of a table in a snapshot. A length of 0 ends the table.
_PIECE = struct.Struct(">I")
# Tables are encoded in chunks of limited rows and bytes, because encoding a chunk holds the GIL.
_PIECE_ROWS, _PIECE_BYTES = 1000, 1 << 20
# The limit on values when decoding one chunk. A row has at most seven.
_MOST_ITEMS = 10 * _PIECE_ROWS
# The session clock advances by at most this many nanoseconds per entry, in case a leader's clock
# jumps.
_LONGEST_STEP = 60 * 10**9
_DIGEST_BYTES = 16
# The maximum number of sessions per server. A server uses one, and opens a new one at each restart.
_MOST_SESSIONS = 64
# The maximum number of cached results per session. Beyond it, the oldest are discarded.
_MOST_ANSWERS = 10_000


class Operation(NamedTuple):
    """The session fields of a log entry, which identify one command within one session."""

    session: str
    """The session's name, which starts with the name of the server that opened it."""
    number: int
    needed_from: int
    """The lowest sequence number whose result the sender still needs."""
    key: str = ""
    """The `operation_id` that the caller passed, or an empty string."""

    def encode(self) -> bytes:
        """Return the operation encoded for `Log.extensions`."""
        return (
            OPERATION_MARK + f"{self.session}/{self.number}/{self.needed_from}/{self.key}".encode()
        )


def extend(call_id: bytes, extensions: bytes) -> bytes:
    """Join the node's `call_id`, which may be empty, and a caller's extensions for a log entry.

    The NUL separator prevents a caller's extensions from being mistaken for the id of another
    server's command.
    """
    return call_id + b"\0" + extensions if extensions else call_id


def session_in(extensions: bytes) -> bytes:
    """Return the name of the session in an entry's extensions, or `b""` if there is none."""
    if not extensions.startswith(OPERATION_MARK):
        return b""
    return b"/".join(extensions.split(b"/", 3)[1:3])


def name_in_log(server_id: ServerID) -> bytes:
    """Return a server's id as it appears in `Log.extensions`: URL-quoted, so it has no slash."""
    return urllib.parse.quote(server_id, safe="").encode()


def encode_opening(server_id: ServerID, chance: bytes, lifetime: float) -> bytes:
    """Return the extensions of an entry that opens a session. `chance` is four random bytes."""
    tail = f"{chance.hex()}{round(lifetime * 1000):012x}"
    return OPERATION_MARK + name_in_log(server_id) + f"/open/{tail}".encode()


def _lifetime_in(name: str) -> int:
    """Return the lifetime encoded in a session's name, in nanoseconds.

    Return 0 for a session opened by a release before 0.0.3, which did not encode a lifetime.
    """
    tail = name.rpartition("-")[2]
    return int(tail[8:], 16) * 10**6 if len(tail) == _TAIL else 0


# A session's name ends in this many hex digits: 8 random ones, and 12 for its lifetime in
# milliseconds.
_TAIL = 20


def _decode(extensions: bytes) -> Operation:
    found = _OPERATION.fullmatch(extensions)
    if found is None:
        raise ValueError("not an operation")
    session, number, needed_from, key = (part.decode() for part in found.groups())
    return Operation(session, int(number), int(needed_from), key)


class Refused(NamedTuple):
    """The result of a session entry that was not applied and has no cached result to return."""

    reason: str
    is_applied: bool = False
    """True if an earlier entry applied the command, and only its result is lost."""
    is_forgotten: bool = False
    """True if the session is gone, so it is unknown whether the command was applied earlier."""
    is_another: bool = False
    """True if the operation id was already used for a different command."""


class _Kept:
    """The cached result of one command. `packed` is empty until the command has been applied."""

    __slots__ = ("index", "packed")

    def __init__(self, index: int, packed: bytes = b"") -> None:
        self.index = index  # the log index at which the command was applied
        self.packed = packed

    def keep(self, answer: Any) -> None:
        try:
            self.packed = pack_answer(answer)
        except ValueError:
            self.packed = b""

    def again(self) -> Any:
        try:
            return unpack_answer(self.packed)
        except Exception:  # noqa: BLE001 - the result was not plain data, or is corrupt
            return Refused(f"the result of entry {self.index} was not kept", is_applied=True)


class _Session:
    __slots__ = ("answers", "needed_from", "used_at")

    def __init__(self, used_at: int, needed_from: int = 0) -> None:
        self.used_at = used_at  # nanoseconds on the session clock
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
    """A wrapper that makes a state machine apply each command once, even if it is retried.

    Use it on all servers. `Raft.call` then retries a command until it has a result. You can add the
    wrapper to a running cluster one server at a time. On the servers that have it, `call` waits
    until every voter has it.

    The value that `apply` returns, or the exception that it raises, is cached until the caller has
    received it. Only plain data, as defined in `raft.encoding.results`, can be cached. `lifetime`
    is how long an `operation_id` and an idle session are remembered, in seconds.
    """

    _most_sessions = _MOST_SESSIONS

    def __init__(self, fsm: FSM, *, lifetime: float = 3600.0) -> None:
        if not lifetime > 0:
            raise InvalidConfigError(f"lifetime must be above 0 seconds, not {lifetime!r}")
        self.fsm = fsm
        self.lifetime = lifetime
        self._now = 0  # the session clock, in nanoseconds; it never goes backward
        self._stamp = 0  # the leader's timestamp in the last session entry
        self._sessions: dict[str, _Session] = {}  # ordered from least to most recently used
        self._longest = _MOST_NUMBER  # the longest lifetime of any session, in nanoseconds
        # Maps each operation id to (time of first use, digest of the command, cached result),
        # oldest first.
        self._keys: dict[str, tuple[int, bytes, _Kept]] = {}
        # The node detects optional interfaces by their methods, so expose only those that the
        # wrapped state machine has.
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
        """The maximum number of clients per server that can each have their own session.

        The rest of the server's sessions are reserved for clients that have exited.
        """
        return self._most_sessions // 2

    def is_used(self) -> bool:
        """Return True if a session was ever opened, so that every server needs this wrapper.

        Can be called from any thread.
        """
        return self._now > 0 or bool(self._sessions)

    def _parts(self) -> list[PartsFSM]:
        return [each for each in layers(self.fsm) if isinstance(each, PartsFSM)]

    # ---- commands ----

    def apply(self, log: Log) -> Any:
        """Apply a new command, or return the cached result of a duplicate."""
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
        """Apply the new commands in one batch, and use cached results for the duplicates."""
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
        """Update the session table for an entry, and look up the entry's result.

        For a command, return its `_Kept`. The command is new if that object's index equals
        `log.index`, and a duplicate otherwise. For an entry that opens a session, return the
        session's name. For a rejected entry, return a `Refused`.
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
            return Refused("the entry's extensions are not a valid session operation")
        session = self._sessions.pop(operation.session, None)
        if session is None:
            return Refused(f"session {operation.session} is not known", is_forgotten=True)
        self._sessions[operation.session] = session
        session.used_at = self._now
        session.forget_before(operation.needed_from)
        if operation.number < session.needed_from:
            return Refused("the sender had already stopped waiting for the result")
        if operation.number not in session.answers:
            session.answers[operation.number] = self._by_key(operation.key, log)
        kept = session.answers[operation.number]
        if kept.index == NO_INDEX:
            return Refused(f"{operation.key} belongs to a different command", is_another=True)
        return kept

    def _by_key(self, key: str, log: Log) -> _Kept:
        """Return the cached result for the operation id `key`, or a new one for a new command.

        If the id was first used for a different command, the result has the index `NO_INDEX`, and
        this command is never applied.
        """
        if not key:
            return _Kept(log.index)
        digest = hashlib.blake2b(log.data, digest_size=_DIGEST_BYTES).digest()
        _, expected, kept = self._keys.setdefault(key, (self._now, digest, _Kept(log.index)))
        return kept if digest == expected else _Kept(NO_INDEX)

    def _forget(self) -> None:
        """Remove expired sessions and operation ids. Uses only replicated state."""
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
        """Recompute the longest lifetime of any session. Without sessions, nothing expires."""
        # Sessions opened by a release before 0.0.3 have no lifetime, so they use this server's.
        own = int(self.lifetime * 1e9)
        self._longest = max([_lifetime_in(i) or own for i in self._sessions], default=_MOST_NUMBER)

    # ---- snapshots ----

    def snapshot(self) -> FSMSnapshot:
        """Return a snapshot of the session table and the wrapped state machine.

        Until sessions or shared primitives are used, the table is omitted, so that servers without
        this wrapper can read the snapshot.
        """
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
        """Restore the sessions and the wrapped state machine from a snapshot.

        A snapshot without a session table is passed to the wrapped state machine unchanged.
        """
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
        """Restore only the sessions, for a state machine that persists its own state."""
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
    """Raise `SnapshotError` for a malformed row, which would otherwise fail much later."""
    types = tuple(type(value) for value in row) if isinstance(row, list) else ()
    if not types or types != _ROWS.get(row[0]):
        raise SnapshotError("the table of sessions is corrupt: a row has an unexpected format")
    if any(not 0 <= value < _MOST_NUMBER for value in row if isinstance(value, int)):
        raise SnapshotError("the table of sessions is corrupt: a number is out of range")


_ROWS: dict[object, tuple[type, ...]] = {
    "now": (str, int, int),
    "session": (str, str, int, int),
    "answer": (str, int, int, bytes),
    "key": (str, str, int, bytes, int, bytes),
}
# The limit on integers in the session table. It leaves room for additions without overflowing 64
# bits.
_MOST_NUMBER = 1 << 62


def _read_table(reader: BinaryIO) -> list[Any]:
    rows = list(read_rows(reader, partial(loads, most=_MOST_ITEMS)))
    for row in rows:
        _check_row(row)
    return rows


def read_rows(reader: BinaryIO, load: Callable[[bytes], Any]) -> Iterator[Any]:
    """Yield the rows that `SnapshotWithRows` wrote. `reader` must be just past the magic bytes."""
    while size := _PIECE.unpack(_read(reader, _PIECE.size))[0]:
        yield from load(_read(reader, size))


def _read(reader: BinaryIO, size: int) -> bytes:
    data = reader.read(size)
    if len(data) != size:
        raise SnapshotError("the snapshot is truncated: it ends within a table")
    return data


class SnapshotWithRows:
    """An `FSMSnapshot` that writes magic bytes and a table of rows before another snapshot."""

    def __init__(self, mark: bytes, rows: Callable[[], Iterable[Any]], view: FSMSnapshot) -> None:
        self._mark = mark
        self._rows = rows
        self._view = view
        self.release = view.release

    def persist(self, sink: SnapshotSink) -> None:
        """Write the table in chunks, followed by the wrapped snapshot."""
        sink.write(self._mark)
        for some in _in_pieces(self._rows()):
            piece = dump_value(some)
            sink.write(_PIECE.pack(len(piece)) + piece)
        sink.write(_PIECE.pack(0))
        self._view.persist(sink)


def _in_pieces(rows: Iterable[Any]) -> Iterator[list[Any]]:
    """Group rows into chunks that are limited by row count and by size in bytes."""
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
    """A stream that returns bytes already read from another stream, and then the rest of it."""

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
