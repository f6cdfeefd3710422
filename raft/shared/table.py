"""The state machine behind `raft.shared`.

The dicts, locks, counters and so on that users see are made of a few commands on keys. Commands and
questions begin with `MARK`; what does not is for the user's own state machine, if there is one.
"""

from __future__ import annotations

import heapq
import io
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import groupby, takewhile
from typing import Any, BinaryIO

from raft.answers import Raised
from raft.codec import decode_configuration
from raft.engine.fsm.check import is_comparable, is_queryable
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
from raft.node import Raft
from raft.runtime import THREADS
from raft.serving.inside import inside
from raft.sessions import PARTS_MARK, Rejoined, SnapshotWithRows, read_rows, session_in
from raft.shared.items import Item, Items, LogClock
from raft.types import Log, LogType
from raft.values import dump_value, load_value

MARK = PARTS_MARK
"""What is for the parts begins so, and their snapshot. Commands of later versions have theirs."""

_MOST_BYTES = 1 << 30  # of all keys and values; all of it is in the memory of every server
_ADDING = ("set", "count", "put", "hit", "slide")  # commands that need room
_FREEING = ("delete", "keep", "leave", "take")
_SECOND = b"\x00raft.shared 2\n"
# By the mark of each version, oldest first. A version never gets another name: 8be7f14 halts at it.
_COMMANDS = {MARK: _ADDING + _FREEING, _SECOND: ("above",)}
# How the commands of each version begin, behind the mark and the length of their list.
_NAMES = {mark: tuple(map(dump_value, names)) for mark, names in _COMMANDS.items()}
_HIT = dump_value("hit")
_MOST_HITS = 1_000_000  # at once: each one takes memory on every server
_QUESTIONS = ("_get", "_list", "_watch", "_sizes", "_size", "_owners")
_WAKE = 10 * 10**9  # nanoseconds without an entry at most, while something can end


class SharedFullError(NotAppliedError):
    """The shared parts have taken all the memory that they may: delete some keys."""

    is_answer = True


class Table(WrappingFSM, TimedFSM, FarewellFSM, PartsFSM):
    """Applies commands to the parts; see the module. FSM thread, unless a contract says else."""

    newest = len(_COMMANDS)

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
        self.items = Items(LogClock(), 0)
        self._applied_at = THREADS.elapsed()
        self._marks: tuple[bytes, ...] = (MARK,)  # of the versions that are in use

    def apply(self, log: Log) -> Any:
        """Apply a command: first what is due ends, on all servers at the same entry."""
        if not log.data.startswith(self._marks):
            return self.fsm.apply(log)  # as on a server that knows no later version
        items = self.items
        items.clock = items.clock.after(log)
        self._applied_at = THREADS.elapsed()
        items.version = max(items.version + 1, log.appended_at // 1000)
        items.end_what_is_due()
        items.caller = session_in(log.extensions)
        name, *arguments = load_value(log.data[len(MARK) :])
        if name not in _COMMANDS[log.data[: len(MARK)]]:
            raise ValueError(f"the shared parts have no command {name!r:.100}")
        try:
            if name in _ADDING and items.bytes + len(log.data) > _MOST_BYTES:
                raise SharedFullError(f"all {_MOST_BYTES >> 20} MiB are taken: delete some keys")
            return getattr(items, name)(*arguments)
        finally:
            items.end_what_is_due()  # it may be for no time at all
            items.history.tell(items.version)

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
        parts = b"%d %d" % (self.items.version, self.items.bytes) if self.is_used() else b""
        return b"".join((self._comparable.digest(), parts))

    def use(self, version: int) -> None:
        self._marks = tuple(_COMMANDS)[:version]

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
        return _TICK if token < now // 1000 else _SECOND + dump_value(["above", token])

    def wake(self) -> Wake | None:
        """Have the log go on also while nobody writes, so that what is due ends; any thread."""
        ends, clock = self.items.ends[:1], self.items.clock  # in one step each
        if not ends:
            return None
        return Wake(clock.term, clock.stamp + min(ends[0][0] - clock.now, _WAKE), _TICK)

    def farewell(self, session: bytes) -> bytes:
        """Free what a client has held whose process has ended."""
        return MARK + dump_value(["leave", session])

    def query(self, question: bytes) -> Any:
        """Answer a question; a `watch` perhaps later."""
        if not question.startswith(MARK):
            if is_queryable(self.fsm):
                return self.fsm.query(question)
            raise FSMError("the state machine answers no questions: it has no method query")
        name, *arguments = load_value(question[len(MARK) :])
        if f"_{name}" not in _QUESTIONS:
            raise ValueError(f"this server does not know the question {name!r}: upgrade it")
        return getattr(self, f"_{name}")(*arguments)

    def _get(self, part: str, keys: list[str]) -> dict[str, list[Any]]:
        """Return keys that are there, each with value, version, and about the seconds left."""
        there, late = self.items.parts.get(part, {}), THREADS.elapsed() - self._applied_at
        return {key: self.items.row(part, key, late) for key in keys if key in there}

    def _list(self, part: str, prefix: str, after: str, most: int) -> dict[str, list[Any]]:
        """Return keys that begin so and come after one, in order."""
        names = self.items.names_in(part)
        first = max(bisect_left(names, prefix), bisect_right(names, after) if after else 0)
        found = takewhile(lambda key: key.startswith(prefix), names[first : first + most])
        return self._get(part, list(found))

    def _watch(self, part: str, prefix: str, since: int) -> Any:
        """Return the changes after a version, or later the next ones, or the whole state.

        Who asks must do so with a read barrier: this server may be about to replay its log. Then a
        version that is yet to come is of a past that a restored backup has ended.
        """
        version = self.items.version
        changes = self.items.history.after(since, part, prefix) if since <= version else None
        if changes is None:
            there = self.items.parts.get(part, {}).items()
            rows = [[key, *item[:2], "merged"] for key, item in there if key.startswith(prefix)]
            return ["state", version, rows]
        return ["changes", version, changes] if changes else self.items.history.wait(part, prefix)

    def _sizes(self) -> dict[str, Any]:
        keys = {name: len(items) for name, items in self.items.parts.items()}
        return {"bytes": self.items.bytes, "keys": keys}

    def _size(self, part: str) -> int:
        return len(self.items.parts.get(part, ()))

    def _owners(self, after: list[str], most: int) -> list[list[Any]]:
        """Return who has what: part, key, client, owner, token, seconds left, tries."""
        late, rows = THREADS.elapsed() - self._applied_at, []
        owned = {at for there in self.items.held.values() for at in there if list(at) > after}
        for part, key in heapq.nsmallest(most, owned):
            item, (_, version, left) = self.items.find(part, key), self.items.row(part, key, late)
            client, _, owner = item.owner.partition(b"\0")
            rows.append([part, key, client, owner, version, left, item.tries])
        return rows

    def snapshot(self) -> FSMSnapshot:
        """Return a view of the parts, then of the user's own state machine."""
        if not self.is_used():
            return take_view(self.fsm)  # which a program without the parts can restore
        parts = [(part, list(it), list(it.values())) for part, it in self.items.parts.items()]
        head = [*self.items.clock, self.items.version]

        def rows() -> Iterator[list[Any]]:
            yield head
            for part, keys, items in parts:
                for key, item in zip(keys, items, strict=True):
                    yield [part, key, *item]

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
        self.items = Items(LogClock(*clock), version)
        for part, key, *item in rows:
            self.items.store(part, key, Item(*item))
        return reader


def _hits_in(command: bytes) -> int:
    """Return for how many hits a command `hit` would keep times."""
    try:
        _, _, _, most, _, amount = load_value(command[len(MARK) :])
        return int(amount) if amount <= most else 0
    except (RaftError, TypeError, ValueError, ArithmeticError):
        return 0  # the state machine answers it by an error


def has_parts(node: Raft) -> bool:
    """Tell whether a node's state machine has shared parts; never waits."""
    return any(isinstance(machine, Table) for machine in inside(node).machines)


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


_TICK = MARK + dump_value(["delete", "", [], None])  # does nothing more than to end what is due
