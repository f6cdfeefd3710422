"""State machines of the simulation: they know which restore of a user's their state goes back to.

A user restore replaces the state of the whole cluster, so what clients may conclude from their
commands depends on it. Each restore has a mark of its own, kept in the state and in its snapshots.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from raft.codec import dumps, loads
from raft.errors import RaftError
from raft.interfaces import FSMSnapshot, SnapshotSink, VersionedFSM
from raft.messages import SnapshotReader
from raft.testing.fsm import BatchingRecordingFSM, RecordingFSM
from raft.types import NO_INDEX, Log

NO_MARK = b""
"""The mark of a state that no user has restored."""

FATAL_MARK = b"fatal"
"""The mark of a backup that ends each process that restores it."""

_READ_BYTES = 4096
_DELAY_STEP = 0.1  # seconds between two looks whether a state machine goes on
# The scenario's commands that the state machine answers with an exception: one in ten.
_REFUSED = re.compile(rb"[cd]\d+-\d*7")


class CommandRefusedError(Exception):
    """The answer to a command that this state machine takes in, and raises on."""


class Program(NamedTuple):
    """What a server runs."""

    version: int = 0  # of the state machine
    has_sessions: bool = True  # it is in `ExactlyOnce`, in runs that use sessions


def pack_state(mark: bytes, logs: Sequence[Log], ballast: int = 0) -> bytes:
    """Return a state as a snapshot holds it, with so many bytes more."""
    state = [mark, [[log.index, log.term, log.data] for log in logs]]
    return dumps([*state, bytes(ballast)] if ballast else state)


def unpack_state(data: bytes) -> tuple[bytes, list[Log]]:
    """Return the mark and the commands of a state."""
    mark, logs, *_ = loads(data)
    return mark, [Log(index, term, data=content) for index, term, content in logs]


class MarkedFSM(RecordingFSM):
    """A `RecordingFSM` with the mark of the user restore that it goes back to.

    `on_mark` is told the mark of every state restored, before it counts. Invariants: indexes of
    commands ascend; a snapshot with the same mark is no older than the state, unless that is what
    a failed restore has left. `on_disorder` is told of what breaks them.
    """

    def __init__(
        self,
        on_apply: Callable[[Log], None],
        on_restore: Callable[[Log], None],
        on_mark: Callable[[bytes], None],
        on_disorder: Callable[[str], None],
    ) -> None:
        super().__init__(on_apply, on_restore)
        self.fails_to_restore = 0  # so many restores fail half way
        self._is_whole = True  # the latest restore did not
        self._on_mark = on_mark
        self._on_disorder = on_disorder
        self.mark = NO_MARK
        self.wrecked = 0  # how often a restore has failed, and has left a part of a state
        self.end_process: Callable[[], None] = lambda: None
        self._is_durable = False  # commands that it has already may come again
        self.version_in_use = 0
        self.ballast = 0  # bytes by which its snapshots are larger
        self.delay = 0.0  # seconds for each command, view and restore; infinite while it hangs
        self.sleep: Callable[[float], None] = lambda _: None

    def _take_time(self) -> None:
        taken = 0.0
        while taken < self.delay:
            step = min(_DELAY_STEP, self.delay - taken)
            self.sleep(step)
            taken += step

    def go_on_from(self, former: MarkedFSM | None) -> None:
        """Keep the state durably, beginning with what the former incarnation has left.

        The node does not know how far that is, so the next snapshot may be older.
        """
        self._is_durable, self._is_whole = True, False
        if former is not None:
            self._logs, self.mark = former._logs, former.mark

    def last_index(self) -> int:
        """Return the index of the newest command, 0 without any."""
        return self._logs[-1].index if self._logs else NO_INDEX

    def count(self) -> int:
        """Return how many commands the state holds."""
        return len(self._logs)

    def apply(self, log: Log) -> int:
        """Record a command."""
        self._take_time()
        if self._is_durable and log.index <= self.last_index():
            return sum(each.index <= log.index for each in self._logs)
        if log.index <= self.last_index():
            self._on_disorder(f"applied {log.index} after {self.last_index()}")
        count = super().apply(log)
        if _REFUSED.fullmatch(log.data):
            raise CommandRefusedError(f"command {log.data!r} is the {count}th")
        return count

    def snapshot(self) -> FSMSnapshot:
        """Return the state as of now."""
        self._take_time()
        return MarkedSnapshot(self.mark, list(self._logs), self.ballast)

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the state by a snapshot's."""
        self._take_time()
        pieces = []
        while piece := reader.read(_READ_BYTES):
            pieces.append(piece)
        try:
            mark, logs = unpack_state(b"".join(pieces))
        except (ValueError, RaftError):
            self._logs, self._is_whole = [], False  # what it had is gone: the worst there is
            self.wrecked += 1
            raise
        if mark == FATAL_MARK:
            self._logs = logs[: len(logs) // 2]  # one that keeps its state is left half restored
            self.end_process()
        if self.fails_to_restore:
            self.fails_to_restore -= 1
            self._logs = logs[: len(logs) // 2]
            self._is_whole, self.wrecked = False, self.wrecked + 1
            raise OSError("simulated failure of a restore")
        newest = logs[-1].index if logs else NO_INDEX
        if self._is_whole and mark == self.mark and newest < self.last_index():
            self._on_disorder(f"went back from {self.last_index()} to {newest}")
        self._is_whole = True
        self._on_mark(mark)
        for log in logs:
            self._on_restore(log)
        self._logs = logs
        self.mark = mark
        self.restores += 1


MakeMachine = Callable[
    [
        Callable[[Log], None],
        Callable[[Log], None],
        Callable[[bytes], None],
        Callable[[str], None],
    ],
    MarkedFSM,
]
"""Makes a machine from what it reports to, as `MarkedFSM` does."""


class MarkedBatchingFSM(MarkedFSM, BatchingRecordingFSM):
    """The same, which takes commands in batches."""

    def apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        """Record a batch; what a command raises is its answer, as a batch must not raise."""
        answers: list[Any] = []
        for log in logs:
            try:
                answers += super().apply_batch([log])
            except CommandRefusedError as error:
                answers.append(error)
        return answers


class VersionedMarkedFSM(MarkedFSM, VersionedFSM):
    """The state machine of a program that has a version."""

    version = 1

    def use_version(self, version: int) -> None:
        """Note by which version the next commands are applied."""
        if version > self.version:
            self._on_disorder(f"is to use version {version}, and knows {self.version}")
        self.version_in_use = version


class VersionedBatchingFSM(VersionedMarkedFSM, MarkedBatchingFSM):
    """The same, which takes commands in batches."""


class MarkedSnapshot:
    """A state as of one moment."""

    def __init__(self, mark: bytes, logs: list[Log], ballast: int = 0) -> None:
        self._mark = mark
        self._ballast = ballast
        self._logs = logs

    def persist(self, sink: SnapshotSink) -> None:
        """Write mark and commands, in two pieces."""
        data = pack_state(self._mark, self._logs, self._ballast)
        sink.write(data[: len(data) // 2])
        sink.write(data[len(data) // 2 :])

    def release(self) -> None:
        """Do nothing."""
