"""The snapshot thread, which decides when to take a snapshot and writes it (§7).

The log is compacted afterwards, on the disk thread (see `consensus/storage/compaction.py`).

Releases need further snapshots: at a stop, for a switch, for a server that follows them, and on an
idle sole voter. These are *interim*. They compact no log, displace no regular snapshot and do not
postpone the next one, so `raft backup --before` reaches as far back as without them.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from raft.consensus.context import NodeContext
from raft.consensus.inbox_messages import SnapshotTaken
from raft.consensus.storage.raft_log import RaftLog
from raft.consensus.storage.size_index import MIB
from raft.consensus.storage.snapshot_writer import persist, write_snapshot
from raft.engine.fsm.runner import FsmRunner
from raft.engine.fsm.state_machine import Capture, UnsettledError, release_view
from raft.engine.releases.kept_states import KeptStates, WithInterimSnapshots
from raft.engine.releases.labels import Opening
from raft.errors import (
    NotAppliedError,
    NothingNewToSnapshotError,
    RaftShutdownError,
    ShutdownNotAppliedError,
    ShutdownOutcomeUnknownError,
    SnapshotError,
    describe_error,
)
from raft.futures import Future, FutureHost, SnapshotFuture
from raft.interfaces import SnapshotSink, SnapshotStore
from raft.metrics import count, measure
from raft.runtime import random_timeout
from raft.types import NO_INDEX, SnapshotMeta
from raft.util.lockfree import drain

_RESTORE_COMMIT_TIMEOUT = 10.0  # seconds that a snapshot waits for a user restore to commit
_POLL_INTERVAL = 0.02  # seconds between checks whether the restore has committed
# A sole voter takes a snapshot after this many seconds without a command, if that is cheap. Changed
# code can then follow a crash, because it need not apply any command.
_IDLE_SECONDS, _CHEAP_SECONDS = 0.5, 0.1
# Minimum log growth, in bytes, that triggers a snapshot before the interval has elapsed.
_MIN_GROWTH_BYTES = 64 * 1024 * 1024
# A `PersistentFSM` is rewritten only once the log has grown by this fraction of the last snapshot.
_STATE_BYTES_PER_LOG_BYTE = 10

type _OnDone = Callable[[BaseException | None], None]


class _Request(NamedTuple):
    future: SnapshotFuture
    is_interim: bool


class Snapshotter:
    """Takes snapshots one at a time, on request or when the log has grown enough.

    The snapshot thread owns all state except the queue of requests.
    """

    def __init__(
        self,
        context: NodeContext,
        host: FutureHost,
        fsm: FsmRunner,
        log: RaftLog,
        snapshots: SnapshotStore,
        on_taken: Callable[[SnapshotTaken], None],
        kept_states: KeptStates,
    ) -> None:
        self._context = context
        self._runtime, self._logger = context.runtime, context.logger
        self._host = host
        self._fsm = fsm
        self._log = log
        self._snapshots = snapshots
        self._on_taken = on_taken
        self.kept_states = kept_states
        self.persisting: object = None  # the thread that is inside `persist` or `release`
        self._persisted_at = float("-inf")  # when `persist` and `release` last finished
        # Wakes the snapshot thread without taking a lock (see `raft.util.lockfree`).
        self._wakeup = context.runtime.gate()
        self._requests: deque[_Request] = deque()
        self._current: SnapshotFuture | None = None  # the request that is being served
        self.failure = ""  # the error of the latest snapshot, or empty if it succeeded
        self.written_bytes = 0  # of all snapshots, to show progress
        self._captured_bytes = 0  # `FsmRunner.applied_bytes` at the latest snapshot
        self._reloaded = False
        self._stopped = False
        self.is_taking = False
        self._marks = snapshots if isinstance(snapshots, WithInterimSnapshots) else None
        self._captured_commands = 0  # `CommandStats.total` before the latest snapshot
        self.takes_idle_snapshots = False  # True under a derived name, until the stop
        self.is_sole_voter: Callable[[], bool] = bool
        self.is_development = False

    def wake(self) -> None:
        """Make the snapshot thread check how much the log has grown. Thread-safe."""
        self._wakeup.open()

    def request(self, future: SnapshotFuture, *, is_interim: bool = False) -> None:
        """Request a snapshot now, regardless of the threshold. Thread-safe."""
        self._requests.append(_Request(future, is_interim))
        self._wakeup.open()
        if self._stopped:  # the snapshot thread may already have exited
            for request in drain(self._requests):
                request.future.fail(ShutdownNotAppliedError("the node is shut down"))

    def take_now(self, on_done: _OnDone = lambda _: None, *, is_interim: bool = False) -> None:
        """Request a snapshot for the node's own use. Thread-safe.

        `on_done` receives the error, or None on success, and must not block.
        """
        # This future is not attached to the node's events thread, so its callback runs on the
        # thread that completes it.
        future = SnapshotFuture()
        future.add_done_callback(lambda done: on_done(done.exception()))
        self.request(future, is_interim=is_interim)

    def keep_outvoted(self, kind: str, verdict: int) -> None:
        """Save the state that a majority has contradicted at entry `verdict`. Thread-safe."""
        self.take_now(partial(self.kept_states.keep_outvoted, kind, verdict), is_interim=True)

    def mark_received(self, snapshot_id: str, index: int) -> None:
        """Make an arriving snapshot interim, unless a regular one is due. Thread-safe."""
        is_due = index - self._regular_index() >= self._context.config.snapshot_threshold
        if self._marks is not None and not (is_due or self._has_grown(self._growth_threshold())):
            self._marks._mark_interim(snapshot_id)

    def is_interim(self, meta: SnapshotMeta) -> bool:
        """Return True if a stored snapshot must not cause a compaction. Thread-safe."""
        return self._marks is not None and self._marks._is_interim(meta.id)

    def on_release_opening(self, opening: Opening) -> None:
        """Keep the state with which a release begins. Thread-safe."""
        if opening.sealed_at or self._fsm.persistent is None:  # a state on disk is never replayed
            self.kept_states.openings.append(opening)
            self._wakeup.open()

    def has_requests(self) -> bool:
        """Return True if a snapshot request is queued. Thread-safe."""
        return bool(self._requests)

    def is_busy(self) -> bool:
        """Return True if a snapshot is requested or being taken. Thread-safe."""
        return bool(
            self._requests or (self._current and not self._current.done()) or self.is_taking
        )

    def bytes_since_capture(self) -> int:
        """Return the size of the entries applied since the last snapshot, or since the start."""
        return self._fsm.applied_bytes - self._captured_bytes

    def reset_timer(self) -> None:
        """Restart the interval timer with the current `snapshot_interval`. Thread-safe."""
        self._reloaded = True
        self._wakeup.open()

    def stop(self) -> None:
        """Ask the snapshot thread to exit once it has finished any snapshot in progress."""
        self._stopped = True
        self._wakeup.open()

    def abandon(self) -> None:
        """Fail all pending snapshot requests at shutdown. Thread-safe.

        This includes the request in progress, because user code may never return.
        """
        requests = drain(self._requests)
        current = self._current
        if current is not None:
            current.fail(ShutdownOutcomeUnknownError("the node was shut down during the snapshot"))
        for request in requests:
            request.future.fail(
                ShutdownNotAppliedError("the node was shut down before the snapshot was taken")
            )

    def was_taking(self, since: float) -> bool:
        """Return True if a snapshot was being taken at or after the monotonic time `since`."""
        return self.is_taking or self._persisted_at >= since

    def run(self) -> None:
        """Run the loop of the snapshot thread."""
        # The FSM's `applied_bytes` at the last check. It starts at 0, so that entries applied
        # during startup count as growth.
        checked_bytes = 0
        while True:
            request = self._wait(checked_bytes)
            self.kept_states.catch_up()
            if request is None and self._stopped:
                return
            if request is not None:
                self._take_requested(*request)
            elif self._should_snapshot():
                self._take_automatic()
            checked_bytes = self._fsm.applied_bytes

    def _wait(self, checked_bytes: int) -> _Request | None:
        """Return the next request, or None if it is time for a check or for the thread to end."""
        at = self._next_check_time()
        while not self._stopped:
            self.kept_states.catch_up()
            if self._requests:
                try:
                    request = self._requests.popleft()
                except IndexError:
                    continue  # a concurrent shutdown has already failed the request
                self._current = request.future
                return request
            if self._reloaded:
                self._reloaded = False
                at = self._next_check_time()
            remaining = at - self._runtime.monotonic()
            growth = self._fsm.applied_bytes - checked_bytes
            if remaining <= 0 or self._exceeds_growth_threshold(growth):
                break
            if not self.takes_idle_snapshots:
                self._wakeup.wait(remaining)
            elif self._wait_until_idle(remaining) and self.is_sole_voter() and self._is_cheap():
                self._take_automatic(is_interim=True)
        return None

    def _wait_until_idle(self, timeout: float) -> bool:
        """Wait briefly. Return True if no command has come, and the snapshot lacks earlier ones."""
        before = self._fsm.commands.total
        is_woken = self._wakeup.wait(min(timeout, _IDLE_SECONDS))
        is_idle = not is_woken and self.takes_idle_snapshots
        return is_idle and self._captured_commands < before == self._fsm.commands.total

    def _is_cheap(self) -> bool:
        if self._marks is None or self._fsm.persistent is not None or self.failure:
            return False
        seconds = self._fsm.timings.seconds
        estimate = seconds["snapshot"] + seconds["persist"] or seconds["restore"]
        return estimate < _CHEAP_SECONDS or self.is_development

    def _regular_index(self) -> int:
        """Return the last index of the newest snapshot that is not interim."""
        boundary, marks = self._log.snapshot_boundary().index, self._marks
        listed = None if marks is None else self._list_snapshots()
        if marks is None or not listed or not marks._is_interim(listed[0].id):
            return boundary
        return next((each.index for each in listed if not marks._is_interim(each.id)), NO_INDEX)

    def _next_check_time(self) -> float:
        interval = self._context.config.snapshot_interval
        return self._runtime.monotonic() + random_timeout(self._runtime, interval)

    def _should_snapshot(self) -> bool:
        grown = self._log.durable_index() - self._regular_index()
        is_wanted = grown >= self._context.config.snapshot_threshold or self._fsm.lacks_base()
        is_due = is_wanted and self._is_worth_rewriting()
        return is_due or self._is_snapshot_missing() or self._has_grown(self._growth_threshold())

    def _is_worth_rewriting(self) -> bool:
        """Return False if a state on disk is still too large for the entries since its snapshot.

        Stored results count like entries. They are part of the snapshot, so otherwise large results
        would delay each snapshot longer than the one before.
        """
        if self._fsm.persistent is None:
            return True
        size = self._newest_size() // _STATE_BYTES_PER_LOG_BYTE
        size -= self._fsm.persistent.stored_result_bytes()
        return size < MIB or self._has_grown(size)

    def _has_grown(self, size: int) -> bool:
        """Return True if the entries since the snapshot take `size` bytes (at least 1 MiB)."""
        index = self._fsm.size_index.index_before_last_mib(size // MIB)
        return index > self._regular_index()

    def _exceeds_growth_threshold(self, applied: int) -> bool:
        """Return True if the log has grown enough to take a snapshot before the next interval.

        `applied` is the growth in bytes. It must exceed the size of the newest snapshot, so that
        snapshots never write more than the log does. The threshold is randomized, so that the
        servers do not all pause at once.

        The threshold also applies after a failed snapshot. By the next interval the log may have
        filled the disk, and then no snapshot would fit.
        """
        if applied < _MIN_GROWTH_BYTES:
            return False
        return applied >= random_timeout(self._runtime, self._growth_threshold())

    def _growth_threshold(self) -> int:
        """Return the log growth, in bytes, that triggers a snapshot regardless of entry count."""
        return max(_MIN_GROWTH_BYTES, self._newest_size())

    def _newest_size(self) -> int:
        listed = self._list_snapshots()
        return listed[0].size if listed else 0

    def _is_snapshot_missing(self) -> bool:
        """Return True if the store has lost the snapshot that covers the compacted entries."""
        if self._log.snapshot_boundary().index == NO_INDEX or self._log.first_index() == 1:
            return False
        listed = self._list_snapshots()
        return listed is not None and not any(
            self._log.is_contiguous_with(meta.index) for meta in listed
        )

    def _list_snapshots(self) -> Sequence[SnapshotMeta] | None:
        """Return the stored snapshots, newest first, or None if the store raises an error."""
        try:
            return self._snapshots.list()
        except Exception as error:  # noqa: BLE001 - any store error; retried at the next check
            self._logger.warning("snapshots cannot be listed error=%s", error)
            return None

    def _take_requested(self, request: SnapshotFuture, is_interim: bool) -> None:
        try:
            meta = self._take(is_interim=is_interim)
        except BaseException as error:  # errors of the store or the FSM go to the caller
            request.fail(error)
            if not isinstance(error, Exception):
                raise
            return
        request.set_opener(lambda: self._snapshots.open(meta.id))
        request.respond(meta.id)

    def _take_automatic(self, *, is_interim: bool = False) -> None:
        try:
            self._take(is_interim=is_interim)
        except NothingNewToSnapshotError, NotAppliedError:  # the latter while standing by
            pass
        except Exception:  # errors of the store or the FSM; retried at the next check
            self._logger.exception("snapshot failed")

    def _take(self, *, is_interim: bool) -> SnapshotMeta:
        self._captured_commands = self._fsm.commands.total
        self.is_taking = True
        try:
            with measure(self._context.metrics, "raft.snapshot.takeSnapshot"):
                meta = self._capture_and_write(is_interim=is_interim and self._marks is not None)
        except NothingNewToSnapshotError, NotAppliedError, RaftShutdownError:
            raise
        except BaseException as error:
            self.failure = describe_error(error)
            count(self._context.metrics, "raft.snapshot.failed")
            raise
        finally:
            self.is_taking = False
        self.failure = ""
        return meta

    def _capture(self) -> Capture:
        """Return a view of the FSM's state, waiting briefly for a pending user restore to commit.

        Most servers learn of the commit with the next heartbeat.
        """
        until = self._runtime.monotonic() + _RESTORE_COMMIT_TIMEOUT
        while True:
            future: Future[Capture] = Future(self._host)
            self._fsm.capture(future)
            try:
                return future.result()
            except UnsettledError as error:
                if self._stopped or self._runtime.monotonic() >= until:
                    raise SnapshotError(str(error)) from None
            self._wakeup.wait(_POLL_INTERVAL)

    def _capture_and_write(self, *, is_interim: bool) -> SnapshotMeta:
        view = self._capture()
        self.kept_states.catch_up()  # a release may have opened since, and needs its base
        self._captured_bytes = self._fsm.applied_bytes
        previous_index = self._regular_index()
        self.persisting = self._runtime.current()
        try:
            meta = self._write(view, is_interim=is_interim)
        finally:
            release_view(view.snapshot)
            self.persisting = None
            self._persisted_at = self._runtime.monotonic()
        # Reread the metadata to get the snapshot's size, which determines how much log is kept.
        meta = next((each for each in self._list_snapshots() or () if each.id == meta.id), meta)
        self._on_taken(SnapshotTaken(meta, previous_index, is_interim))
        log = self._logger.debug if is_interim else self._logger.info
        log("snapshot taken id=%s index=%d", meta.id, meta.index)
        return meta

    def _write(self, view: Capture, *, is_interim: bool) -> SnapshotMeta:
        last, configuration = view.last, view.configuration
        meta = SnapshotMeta("", last.index, last.term, configuration, view.configuration_index)
        # Counting slows small writes down, so do it only if a caller may watch the progress.
        is_watched = self._context.config.release or (self._current and not self._current.done())
        count_bytes = self._count_bytes if is_watched else None

        def fill(sink: SnapshotSink) -> None:
            if is_interim and self._marks is not None:
                self._marks._mark_interim(sink.id())
            with self._fsm.timings.timing("persist"):
                persist(view.snapshot, sink, count_bytes)

        return write_snapshot(self._snapshots, meta, fill, self._context.metrics)

    def _count_bytes(self, count: int) -> None:
        self.written_bytes += count
