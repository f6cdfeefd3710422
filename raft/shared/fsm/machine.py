"""The replicated state machine behind `raft.shared`.

Dicts, locks, counters and the other shared primitives are built from a small set of commands on
keys. This module dispatches those commands and their queries, which it recognizes by a prefix such
as `MARK`, and takes snapshots. Everything without such a prefix is passed on to the application's
own state machine, if there is one.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any, BinaryIO

from raft.codec import decode_configuration
from raft.encoding.results import Raised
from raft.encoding.values import dump_value, load_value
from raft.engine.fsm.validation import is_comparable, is_queryable
from raft.errors import FSMError, NotAppliedError, RaftError, SnapshotError
from raft.interfaces import (
    FSM,
    BatchingFSM,
    ConfigurationStore,
    FarewellFSM,
    FSMSnapshot,
    PartsFSM,
    TimedFSM,
    Wake,
    WrappingFSM,
    take_view,
)
from raft.runtime import THREADS
from raft.sessions import Rejoined, SnapshotWithRows, read_rows, session_in
from raft.shared.fsm.commands import (
    COMMANDS,
    MARK,
    RUNS_MARK,
    AdvanceClock,
    DeleteKeys,
    HitMovingWindow,
    RaiseVersion,
    ReleaseLeases,
    encode,
)
from raft.shared.fsm.keyspace import Item, Items, LogClock
from raft.shared.fsm.queries import KEY_QUERIES, RUN_QUERIES, Lookouts, Questions
from raft.shared.fsm.run_commands import ABSENT, SILENCE, Runs
from raft.types import Log, LogType

# Size limit of the shared state. Every server holds the whole state in memory.
_MOST_BYTES = 1 << 30
# The CBOR-encoded wire names of each version. In an encoded command, the name follows the version
# prefix and the one-byte array header.
_NAMES = {mark: tuple(map(dump_value, names)) for mark, names in COMMANDS.items()}
_HIT = dump_value("hit")
_MOST_HITS = 1_000_000  # limit per rate-limit command, because every server stores each hit
_WAKE = 10 * 10**9  # maximum nanoseconds between log entries while a timer is pending


class SharedFullError(NotAppliedError):
    """The shared state has reached its size limit. Delete some keys to free space."""

    is_answer = True


class Table(WrappingFSM, TimedFSM, FarewellFSM, PartsFSM):
    """The state machine of the shared primitives, wrapping the application's FSM if there is one.

    Methods run on the FSM thread, except where a base class allows calls from any thread.
    """

    newest = len(COMMANDS)

    def __init__(self, fsm: FSM | None = None) -> None:
        self.fsm = _Nobody() if fsm is None else fsm
        # The node detects optional features by their methods, so expose only the optional methods
        # that the wrapped FSM supports.
        if isinstance(self.fsm, BatchingFSM):
            self._batching = self.fsm
            self.apply_batch = self._apply_batch
        if isinstance(self.fsm, ConfigurationStore):
            self.store_configuration = self.fsm.store_configuration
        if is_comparable(self.fsm):
            self._comparable = self.fsm
            self.digest = self._digest
        self._begin(Items(LogClock(), 0))
        self._marks: tuple[bytes, ...] = (MARK,)  # command prefixes of the enabled versions

    def _begin(self, items: Items) -> None:
        self.items, self.runs = items, Runs(items)
        self.lookouts = Lookouts(self.runs, items.history)
        self._questions = Questions(items, self.runs.register)

    def apply(self, log: Log) -> Any:
        """Apply a log entry, or pass it to the application's FSM if it is not a shared command.

        Expired keys and timers are processed before each shared command, so that they expire at the
        same log entry on every server.
        """
        if not log.data.startswith(self._marks):
            # Commands of a version that is not enabled yet also take this path, as they do on older
            # servers.
            return self.fsm.apply(log)
        items = self.items
        items.clock = items.clock.after(log)
        self._questions.applied_at = THREADS.elapsed()
        items.version = max(items.version + 1, log.appended_at // 1000)
        self._end_what_is_due()
        items.caller = session_in(log.extensions)
        try:
            name, *arguments = load_value(log.data[len(MARK) :])
            mark = log.data[: len(MARK)]
            command_type = COMMANDS[mark].get(name) if isinstance(name, str) else None
            if command_type is None:
                raise ValueError(f"the shared parts have no command {name!r:.100}")
            if command_type.needs_room and self._bytes() + len(log.data) > _MOST_BYTES:
                raise SharedFullError(f"all {_MOST_BYTES >> 20} MiB are taken: delete some keys")
            command = command_type.decode(arguments)
            result = command.apply(self.runs if mark == RUNS_MARK else items)
            if isinstance(command, ReleaseLeases):
                command.apply_to_workers(self.runs)
            return result
        finally:
            self._end_what_is_due()  # the command may have set a TTL or delay of zero
            self.lookouts.tell()
            items.history.tell(items.version)

    def _end_what_is_due(self) -> None:
        self.runs.fire_timers()
        self.items.expire_keys()

    def _bytes(self) -> int:
        return self.items.bytes + self.runs.register.bytes

    def _apply_batch(self, logs: Sequence[Log]) -> list[Any]:
        """Apply a batch, passing consecutive application commands to the wrapped FSM together.

        Configuration entries go to `store_configuration` instead of `apply_batch`. Releases before
        0.1.0 applied entries one at a time, and delivered configurations only that way.
        """
        answers: list[Any] = []
        for is_own, some in groupby(logs, self._is_own):
            batch = list(some)
            if is_own:
                given = self._batching.apply_batch(batch)
                answers += (answer for _, answer in zip(batch, given, strict=True))
            else:
                answers += map(self._answer, batch)
        return answers

    def _is_own(self, log: Log) -> bool:
        return log.type is LogType.COMMAND and not log.data.startswith(self._marks)

    def _answer(self, log: Log) -> Any:
        if log.type is LogType.CONFIGURATION:
            if isinstance(self.fsm, ConfigurationStore):
                self.fsm.store_configuration(log.index, decode_configuration(log.data))
            return None
        try:
            return self.apply(log)
        except Exception as error:  # noqa: BLE001 - becomes the result, as without batching
            return Raised(error)

    def _digest(self) -> bytes:
        """Return a value for detecting divergence between servers.

        It consists of the wrapped FSM's digest, and the version and size of the shared state.
        """
        parts = b"%d %d" % (self.items.version, self._bytes()) if self.is_used() else b""
        return b"".join((self._comparable.digest(), parts))

    def use(self, version: int) -> None:
        self._marks = tuple(COMMANDS)[:version]

    def is_used(self) -> bool:
        return self.items.version > 0 or isinstance(self.fsm, _Nobody)

    def fault_of(self, command: bytes) -> str:
        names = _NAMES.get(command[: len(MARK)])
        if names is None:
            return ""
        name_at = len(MARK) + 1
        if not (command.startswith(names, name_at) and 0x81 <= command[len(MARK)] <= 0x97):
            return f"the shared parts have no command {command[name_at:][:20]!r}: upgrade the node"
        if command.startswith(_HIT, name_at) and _hits_in(command) > _MOST_HITS:
            return f"a moving window takes at most {_MOST_HITS:,} hits at once"
        return ""

    def highest_token(self, entries: int) -> int:
        return self.items.version and self.items.version + entries

    def behind_restore(self, token: int, now: int) -> bytes:
        """Return the command that keeps fencing tokens above `token` after a restore.

        Tokens follow the timestamps of log entries, so a no-op is enough unless `token` was issued
        by a leader whose clock was ahead.
        """
        if not token:
            return b""
        return _TICK if token < now // 1000 else encode(RaiseVersion(token))

    def advance_clock(self, passed: int, stamp: int) -> bytes:
        return encode(AdvanceClock(elapsed_ns=passed, timestamp_ns=stamp))

    def wake(self) -> Wake | None:
        """Return when the leader should append a no-op, or None if nothing can expire.

        The log clock advances only when an entry is applied. Without the no-op, an idle cluster
        would never expire a lock or fire a timer. Thread-safe.
        """
        # Each heap is read with one atomic slice, because the FSM thread may be modifying it.
        ends = [*self.items.ends[:1], self.runs.register.timers.first()]
        due, clock = min([end[0] for end in ends if end], default=None), self.items.clock
        if due is None:
            return None
        return Wake(clock.term, clock.stamp + min(due - clock.now, _WAKE), _TICK)

    def farewell(self, session: bytes) -> bytes:
        """Return the command that releases all leases of a client whose process has exited."""
        return encode(ReleaseLeases(session))

    def absence(self, who: bytes) -> bytes:
        """Return the command that shortens the leases of workers that may have died.

        Returns `b""` if no lease can be shortened. The command is a no-op on a version 1 server, so
        it is safe to append to any log.
        """
        is_needed = any(each.due > each.heard + SILENCE for each in self.runs.workers_of(who))
        return encode(ReleaseLeases(who, ABSENT)) if is_needed else b""

    def functions(self) -> dict[str, dict[str, Any]]:
        return self.lookouts.functions()

    def query(self, question: bytes) -> Any:
        """Execute a read-only query. A long poll, such as a watch, may return a future."""
        if not question.startswith(MARK):
            if is_queryable(self.fsm):
                return self.fsm.query(question)
            raise FSMError("the state machine does not support queries: it has no method query")
        name, *arguments = load_value(question[len(MARK) :])
        if name in RUN_QUERIES:
            return RUN_QUERIES[name](self.lookouts, *arguments)
        if name not in KEY_QUERIES:
            raise ValueError(f"this server does not know the question {name!r}: upgrade it")
        return KEY_QUERIES[name](self._questions, *arguments)

    def snapshot(self) -> FSMSnapshot:
        """Return a snapshot of the shared state, followed by that of the application's FSM."""
        if not self.is_used():
            return take_view(self.fsm)  # an application without `raft.shared` can restore this
        parts = [(part, list(it), list(it.values())) for part, it in self.items.parts.items()]
        head, runs = [*self.items.clock, self.items.version], self.runs.register.rows()

        def rows() -> Iterator[list[Any]]:
            yield head
            for part, keys, items in parts:
                for key, item in zip(keys, items, strict=True):
                    yield [part, key, *item]
            yield from runs()

        return SnapshotWithRows(MARK, rows, take_view(self.fsm))

    def restore(self, reader: BinaryIO) -> None:
        """Restore the shared state and then the application's FSM from a snapshot."""
        self.fsm.restore(self.restore_parts(reader))

    def restore_parts(self, reader: BinaryIO) -> BinaryIO:
        """Restore the shared state, and return a reader for the rest of the snapshot.

        If the snapshot contains no shared state, the state is reset to empty.
        """
        rows: Iterator[Any] = iter([[*LogClock(), 0]])
        begin = reader.read(len(MARK))
        if begin == MARK:
            # Decode without a size limit, because releases before 0.1.0 accepted keys of any
            # length.
            rows = read_rows(reader, load_value)
        else:
            reader = io.BufferedReader(Rejoined(begin, reader))
        *clock, version = next(rows)
        self.items.history.end()
        self.lookouts.dismiss()
        self._begin(Items(LogClock(*clock), version))
        for part, key, *item in rows:
            if type(part) is int:
                self.runs.register.restore(part, key)
            else:
                self.items.store(part, key, Item(*item))
        return reader


def _hits_in(command: bytes) -> int:
    """Return how many timestamps an encoded `HitMovingWindow` command could store."""
    try:
        _, *fields = load_value(command[len(MARK) :])
        hit = HitMovingWindow(*fields)
        return int(hit.amount) if hit.amount <= hit.limit else 0
    except (RaftError, TypeError, ValueError, ArithmeticError):
        return 0  # applying the malformed command returns an error to the client


class _Nobody:
    """Placeholder for the application's FSM when only the shared primitives are used."""

    def apply(self, _: Log) -> None:
        raise ValueError("the command is not of raft.shared, and there is no other state machine")

    def snapshot(self) -> bytes:
        return b""

    def digest(self) -> bytes:
        return b""  # Having a digest method enables divergence checks of the shared state.

    def restore(self, reader: BinaryIO) -> None:
        if reader.read(1):  # ignoring the application's data would silently lose it
            raise SnapshotError(
                "the snapshot also contains the state of another state machine: pass that state"
                " machine to SharedMachine(...)"
            )


# A no-op command. Applying it only advances the log clock and processes expirations.
_TICK = encode(DeleteKeys("", [], None))
