"""The simulation's state machines, which record commands and track user restores.

A user restore replaces the state of the whole cluster, so it changes which earlier commands a
client can expect to see. Each restore has a unique tag, called its mark, that is kept in the state
and in every snapshot of it.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from raft.codec import dumps, loads
from raft.encoding.shared_format import shared_version_of
from raft.errors import RaftError
from raft.futures import Future
from raft.interfaces import FSMSnapshot, PartsFSM, SnapshotSink, VersionedFSM
from raft.messages import SnapshotReader
from raft.testing.fsm import BatchingRecordingFSM, RecordingFSM
from raft.types import NO_INDEX, Log

NO_MARK = b""
"""The mark of a state that does not descend from any user restore."""

FATAL_MARK = b"fatal"
"""The mark of a backup that crashes every process that restores it."""

CODE_FACTOR = 1_000_000
"""A result is the number of commands so far, plus this multiple of `Program.code`."""

Conversion = Callable[[int, list[Log]], list[Log]]
"""Returns what the `restore` of a `Program.code` makes of the commands in a snapshot."""

_CODE_PREFIX = b"code "  # of the extensions with which a state records who applied a command
_READ_BYTES = 4096
_DELAY_POLL_INTERVAL = 0.1  # seconds between checks of whether the injected delay has ended
# Matches the one in ten client commands for which the state machine raises an exception.
_FAILING_COMMAND = re.compile(rb"[cd]\d+-\d*7")


class CommandRefusedError(Exception):
    """Raised by the simulated FSM after it records a command, to test exceptions as results."""


class Program(NamedTuple):
    """The version and features of the application that a simulated server runs."""

    version: int = 0  # FSM version; 0 means that the FSM is not a `VersionedFSM`
    has_sessions: bool = True  # whether the FSM is wrapped in `ExactlyOnce`, in runs with sessions
    shared: int = 0  # newest version of `raft.shared`; 0 means that the FSM is not a `PartsFSM`
    code: int = 0  # stands for the behavior of `apply`; 0 in runs without releases
    release: str = ""  # `Config.release`
    has_application: bool = True  # False if a `PartsFSM` stands for `raft.shared` alone


def code_of(log: Log) -> int:
    """Return the `Program.code` that has applied a command of a state."""
    has_code = log.extensions.startswith(_CODE_PREFIX)
    return int(log.extensions.split()[1]) if has_code else 0


def pack_state(mark: bytes, logs: Sequence[Log], padding_bytes: int = 0) -> bytes:
    """Serialize a state for a snapshot, adding `padding_bytes` bytes of padding."""
    rows = [[i.index, i.term, i.data, *([i.extensions] if code_of(i) else [])] for i in logs]
    state = [mark, rows]
    return dumps([*state, bytes(padding_bytes)] if padding_bytes else state)


def unpack_state(data: bytes) -> tuple[bytes, list[Log]]:
    """Deserialize a snapshot into its restore mark and its commands."""
    mark, logs, *_ = loads(data)
    return mark, [
        Log(index, term, data=content, extensions=b"".join(code))
        for index, term, content, *code in logs
    ]


class MarkedFSM(RecordingFSM):
    """A `RecordingFSM` that tracks which user restore its state descends from.

    `on_mark` is called with a snapshot's mark just before the snapshot replaces the state.
    `on_disorder` is called if either of these invariants is violated:

    - Commands are applied in increasing index order.
    - A snapshot with the current mark is not older than the state, unless a failed restore left the
      state incomplete.
    """

    def __init__(
        self,
        on_apply: Callable[[Log], None],
        on_restore: Callable[[Log], None],
        on_mark: Callable[[bytes], None],
        on_disorder: Callable[[str], None],
    ) -> None:
        super().__init__(on_apply, on_restore)
        self.restores_to_fail = 0  # number of upcoming restores that fail halfway
        self._is_state_current = (
            True  # False if the next restore may legitimately move the state back
        )
        self._on_mark = on_mark
        self._on_violation = on_disorder
        self.mark = NO_MARK
        self.failed_restores = 0  # number of restores that failed and left a partial state
        self.end_process: Callable[[], None] = lambda: None
        self._is_durable = False  # if True, already applied commands may be replayed
        self.version_in_use = 0
        self.code = 0  # see `Program.code`
        self.convert: Conversion = lambda _code, logs: logs
        self.padding_bytes = 0  # bytes of padding added to each snapshot
        self.errors: dict[str, Exception] = {}  # what "snapshot" and "persist" raise
        self.delay = 0.0  # seconds per apply, snapshot and restore; infinity makes them hang
        self.sleep: Callable[[float], None] = lambda _: None
        self.stall: Callable[[str], None] = lambda _: None  # takes "snapshot" or "restore"
        self.work: Callable[[bytes], None] = lambda _: None  # takes a command's or a query's time
        self._waiters: list[Future[bytes]] = []  # for the next command

    def _sleep_for_delay(self) -> None:
        taken = 0.0
        while taken < self.delay:
            step = min(_DELAY_POLL_INTERVAL, self.delay - taken)
            self.sleep(step)
            taken += step

    def resume_from(self, former: MarkedFSM | None) -> None:
        """Act as a durable FSM, starting from the state of the previous incarnation's FSM.

        The node does not know how recent that state is, so it may restore an older snapshot.
        """
        self._is_durable, self._is_state_current = True, False
        if former is not None:
            self._logs, self.mark = former._logs, former.mark

    def last_index(self) -> int:
        """Return the index of the last applied command, or 0 if there is none."""
        return self._logs[-1].index if self._logs else NO_INDEX

    def count(self) -> int:
        """Return how many commands the state holds."""
        return len(self._logs)

    def apply(self, log: Log) -> int:
        """Record a command."""
        self._sleep_for_delay()
        if self._is_durable and log.index <= self.last_index():
            held = [each for each in self._logs if each.index <= log.index]
            return len(held) + CODE_FACTOR * sum(map(code_of, held[-1:]))
        if log.index <= self.last_index():
            self._on_violation(f"applied {log.index} after {self.last_index()}")
        self.work(log.data)
        if self.code:
            log = Log(
                log.index, log.term, data=log.data, extensions=b"%b%d" % (_CODE_PREFIX, self.code)
            )
        count = super().apply(log)
        while self._waiters:
            self._waiters.pop().respond(b"applied")
        if _FAILING_COMMAND.fullmatch(log.data):
            raise CommandRefusedError(f"command {log.data!r} is the {count}th")
        return count + CODE_FACTOR * self.code

    def query(self, question: bytes) -> bytes | Future[bytes]:
        """Return the whole state, or only its newest command if the question begins with "last".

        The question "next" is answered once the next command has been applied.
        """
        self.work(question)
        if question == b"next":
            self._waiters.append(Future())
            return self._waiters[-1]
        return pack_state(self.mark, self._logs[-1:] if question[:4] == b"last" else self._logs)

    def snapshot(self) -> FSMSnapshot:
        """Return a snapshot of the current state."""
        self._sleep_for_delay()
        self.stall("snapshot")
        if error := self.errors.get("snapshot"):
            raise error
        snapshot = MarkedSnapshot(self.mark, list(self._logs), self.padding_bytes)
        snapshot.error = self.errors.get("persist")
        return snapshot

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the state with a snapshot, or simulate a failure partway through."""
        self._sleep_for_delay()
        pieces = []
        while piece := reader.read(_READ_BYTES):
            pieces.append(piece)
        self.stall("restore")
        try:
            mark, logs = unpack_state(b"".join(pieces))
        except ValueError, RaftError:
            # Worst case: the previous state is lost too.
            self._logs, self._is_state_current = (
                [],
                False,
            )
            self.failed_restores += 1
            raise
        if mark == FATAL_MARK:
            self._logs = logs[: len(logs) // 2]  # leaves a durable FSM half restored
            self.end_process()
        if self.restores_to_fail:
            self.restores_to_fail -= 1
            self._logs = logs[: len(logs) // 2]
            self._is_state_current, self.failed_restores = False, self.failed_restores + 1
            raise OSError("simulated failure of a restore")
        newest = logs[-1].index if logs else NO_INDEX
        if self._is_state_current and mark == self.mark and newest < self.last_index():
            self._on_violation(f"went back from index {self.last_index()} to {newest} in a restore")
        self._is_state_current = True
        self._on_mark(mark)
        for log in logs:
            self._on_restore(log)
        self._logs = self.convert(self.code, logs)
        self.mark = mark
        self.restores += 1


FSMFactory = Callable[
    [
        Callable[[Log], None],
        Callable[[Log], None],
        Callable[[bytes], None],
        Callable[[str], None],
    ],
    MarkedFSM,
]
"""A factory that takes the four callbacks of `MarkedFSM` and returns a state machine."""


class MarkedBatchingFSM(MarkedFSM, BatchingRecordingFSM):
    """A `MarkedFSM` that applies commands in batches."""

    def apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        """Apply a batch, returning exceptions as results because `apply_batch` must not raise."""
        results: list[Any] = []
        for log in logs:
            try:
                results += super().apply_batch([log])
            except CommandRefusedError as error:
                results.append(error)
        return results


class VersionedMarkedFSM(MarkedFSM, VersionedFSM):
    """A `MarkedFSM` that implements `VersionedFSM`, for simulating rolling upgrades."""

    version = 1

    def use_version(self, version: int) -> None:
        """Switch to `version` for later commands. Reports a violation if it is unsupported."""
        if version > self.version:
            self._on_violation(
                f"was told to use version {version}, but supports only {self.version}"
            )
        self.version_in_use = version


class VersionedBatchingFSM(VersionedMarkedFSM, MarkedBatchingFSM):
    """A `VersionedMarkedFSM` that applies commands in batches."""


class PartsMarkedFSM(MarkedFSM, PartsFSM):
    """A `MarkedFSM` that stands in for `raft.shared`, and records its commands like any others."""

    newest = 1
    _enabled_version = 1

    def use(self, version: int) -> None:
        """Accept the commands of `version` and of all earlier versions."""
        self._enabled_version = version

    def apply(self, log: Log) -> int:
        """Record a command. Reports a violation if its version has not been activated."""
        is_replayed = self._is_durable and log.index <= self.last_index()
        if shared_version_of(log.data) > self._enabled_version and not is_replayed:
            self._on_violation(f"applied {log.data!r} under version {self._enabled_version}")
        return super().apply(log)

    def is_used(self) -> bool:
        """Return True if the state holds a command of `raft.shared`."""
        return any(log.data.startswith(b"\0") for log in self._logs)

    def fault_of(self, command: bytes) -> str:
        """Accept every command."""
        return ""

    def functions(self) -> dict[str, dict[str, Any]]:
        """Report no durable functions."""
        return {}

    def highest_token(self, entries: int) -> int:
        """Report that no fencing token was issued."""
        return 0

    def behind_restore(self, token: int, now: int) -> bytes:
        """Request no command after a restore."""
        return b""


class MarkedSnapshot:
    """A point-in-time snapshot of a `MarkedFSM`."""

    def __init__(self, mark: bytes, logs: list[Log], padding_bytes: int = 0) -> None:
        self.error: Exception | None = None  # raised in the middle of `persist`
        self._mark = mark
        self._padding_bytes = padding_bytes
        self._logs = logs

    def persist(self, sink: SnapshotSink) -> None:
        """Write the snapshot in two chunks, so that other tasks can run in between."""
        data = pack_state(self._mark, self._logs, self._padding_bytes)
        sink.write(data[: len(data) // 2])
        if self.error is not None:
            raise self.error
        sink.write(data[len(data) // 2 :])

    def release(self) -> None:
        """Do nothing."""
