"""The state machine behind `raft.shared`.

The dicts, locks, counters and so on that users see are made of a few commands on keys. Commands and
questions begin with `MARK`; what does not is for the user's own state machine, if there is one.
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

_MOST_BYTES = 1 << 30  # of all keys and values; all of it is in the memory of every server
# How the commands of each version begin, behind the mark and the length of their list.
_NAMES = {mark: tuple(map(dump_value, names)) for mark, names in COMMANDS.items()}
_HIT = dump_value("hit")
_MOST_HITS = 1_000_000  # at once: each one takes memory on every server
_WAKE = 10 * 10**9  # nanoseconds without an entry at most, while something can end


class SharedFullError(NotAppliedError):
    """The shared parts have taken all the memory that they may: delete some keys."""

    is_answer = True


class Table(WrappingFSM, TimedFSM, FarewellFSM, PartsFSM):
    """Applies commands to the parts; see the module. FSM thread, unless a contract says else."""

    newest = len(COMMANDS)

    def __init__(self, fsm: FSM | None = None) -> None:
        self.fsm = _Nobody() if fsm is None else fsm
        # What the user's own state machine can do shows by the same methods.
        if isinstance(self.fsm, BatchingFSM):
            self._batching = self.fsm
            self.apply_batch = self._apply_batch
        if isinstance(self.fsm, ConfigurationStore):
            self.store_configuration = self.fsm.store_configuration
        if is_comparable(self.fsm):
            self._comparable = self.fsm
            self.digest = self._digest
        self._begin(Items(LogClock(), 0))
        self._marks: tuple[bytes, ...] = (MARK,)  # of the versions that are in use

    def _begin(self, items: Items) -> None:
        self.items, self.runs = items, Runs(items)
        self.lookouts = Lookouts(self.runs, items.history)
        self._questions = Questions(items, self.runs.register)

    def apply(self, log: Log) -> Any:
        """Apply a command: first what is due ends, on all servers at the same entry."""
        if not log.data.startswith(self._marks):
            return self.fsm.apply(log)  # as on a server that knows no later version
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
            self._end_what_is_due()  # it may be for no time at all
            self.lookouts.tell()
            items.history.tell(items.version)

    def _end_what_is_due(self) -> None:
        self.runs.fire_timers()
        self.items.expire_keys()

    def _bytes(self) -> int:
        return self.items.bytes + self.runs.register.bytes

    def _apply_batch(self, logs: Sequence[Log]) -> list[Any]:
        """Have the user's own state machine apply its commands in batches.

        It gets configurations as where commands come one by one: early releases did only that.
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
        except Exception as error:  # noqa: BLE001 - the answer, as where commands come one by one
            return Raised(error)

    def _digest(self) -> bytes:
        """Return the own state machine's, and how far the parts are: equal on all servers."""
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
        """Return any command unless a clock was ahead: tokens rise with the time of entries."""
        if not token:
            return b""
        return _TICK if token < now // 1000 else encode(RaiseVersion(token))

    def advance_clock(self, passed: int, stamp: int) -> bytes:
        return encode(AdvanceClock(elapsed_ns=passed, timestamp_ns=stamp))

    def wake(self) -> Wake | None:
        """Have the log go on also while nobody writes, so that what is due ends; any thread."""
        ends = [*self.items.ends[:1], self.runs.register.timers.first()]  # in one step each
        due, clock = min([end[0] for end in ends if end], default=None), self.items.clock
        if due is None:
            return None
        return Wake(clock.term, clock.stamp + min(due - clock.now, _WAKE), _TICK)

    def farewell(self, session: bytes) -> bytes:
        """Free what a client has held whose process has ended."""
        return encode(ReleaseLeases(session))

    def absence(self, who: bytes) -> bytes:
        """Have the leases of workers end as soon as they may. Version 1 does nothing at this."""
        is_needed = any(each.due > each.heard + SILENCE for each in self.runs.workers_of(who))
        return encode(ReleaseLeases(who, ABSENT)) if is_needed else b""

    def functions(self) -> dict[str, dict[str, Any]]:
        return self.lookouts.functions()

    def query(self, question: bytes) -> Any:
        """Answer a question; a `watch` perhaps later."""
        if not question.startswith(MARK):
            if is_queryable(self.fsm):
                return self.fsm.query(question)
            raise FSMError("the state machine answers no questions: it has no method query")
        name, *arguments = load_value(question[len(MARK) :])
        if name in RUN_QUERIES:
            return RUN_QUERIES[name](self.lookouts, *arguments)
        if name not in KEY_QUERIES:
            raise ValueError(f"this server does not know the question {name!r}: upgrade it")
        return KEY_QUERIES[name](self._questions, *arguments)

    def snapshot(self) -> FSMSnapshot:
        """Return a view of the parts, then of the user's own state machine."""
        if not self.is_used():
            return take_view(self.fsm)  # which a program without the parts can restore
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
        """Restore the parts, and then the user's own state machine."""
        self.fsm.restore(self.restore_parts(reader))

    def restore_parts(self, reader: BinaryIO) -> BinaryIO:
        """Restore the parts, if the snapshot has any; return what has the rest."""
        rows: Iterator[Any] = iter([[*LogClock(), 0]])
        begin = reader.read(len(MARK))
        if begin == MARK:
            rows = read_rows(reader, load_value)  # early releases took keys of any length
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
    """Return for how many hits a command `hit` would keep times."""
    try:
        _, *fields = load_value(command[len(MARK) :])
        hit = HitMovingWindow(*fields)
        return int(hit.amount) if hit.amount <= hit.limit else 0
    except (RaftError, TypeError, ValueError, ArithmeticError):
        return 0  # the state machine answers it by an error


class _Nobody:
    """In place of a state machine beside the parts."""

    def apply(self, _: Log) -> None:
        raise ValueError("the command is not of raft.shared, and there is no other state machine")

    def snapshot(self) -> bytes:
        return b""

    def digest(self) -> bytes:
        return b""  # so that the parts are compared

    def restore(self, reader: BinaryIO) -> None:
        if reader.read(1):  # it would be lost
            raise SnapshotError(
                "the snapshot has the state of another state machine beside the shared parts: give"
                " that to SharedMachine(...)"
            )


_TICK = encode(DeleteKeys("", [], None))  # does nothing more than to end what is due
