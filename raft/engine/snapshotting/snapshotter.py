"""The snapshot thread: when to take one, and writing it (§7). Compaction is the disk thread's."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from raft.engine.context import World
from raft.engine.fsm.runner import FsmRunner
from raft.engine.fsm.state_machine import Capture, UnsettledError, release_view
from raft.engine.inbox_messages import SnapshotTaken
from raft.engine.log.raft_log import RaftLog
from raft.engine.log.size_index import MIB
from raft.engine.snapshotting.writer import persist, write_snapshot
from raft.errors import (
    NothingNewToSnapshotError,
    RaftShutdownError,
    ShutdownNotAppliedError,
    ShutdownOutcomeUnknownError,
    SnapshotError,
    describe_error,
)
from raft.futures import Future, FutureHost, SnapshotFuture
from raft.interfaces import SnapshotStore
from raft.metrics import count, measure
from raft.runtime import random_timeout
from raft.types import NO_INDEX, SnapshotMeta
from raft.util.lockfree import take_out

_SETTLING = 10.0  # seconds that a snapshot waits for the commit of a restore
_LOOK = 0.02  # seconds between two looks for that
_LEAST_GROWTH = 64 * 1024 * 1024  # bytes of the log for which nobody waits for the interval


class Snapshotter:
    """Takes snapshots, one at a time: on its own when the log has grown, or when asked to.

    The snapshot thread owns everything but the list of wishes.
    """

    def __init__(
        self,
        world: World,
        host: FutureHost,
        fsm: FsmRunner,
        log: RaftLog,
        snapshots: SnapshotStore,
        on_taken: Callable[[SnapshotTaken], None],
    ) -> None:
        self._world = world
        self._runtime, self._logger = world.runtime, world.logger
        self._host = host
        self._fsm = fsm
        self._log = log
        self._snapshots = snapshots
        self._on_taken = on_taken
        self.persisting: object = None  # the thread that is inside `persist` or `release`
        self._persisted_at = float("-inf")  # when the latest of these calls returned
        self._news = (
            world.runtime.gate()
        )  # for the snapshot thread; no lock, see `raft.util.lockfree`
        self._wishes: deque[SnapshotFuture] = deque()
        self._current: SnapshotFuture | None = None  # whose snapshot is being taken
        self.failure = ""  # of the latest snapshot; empty once one succeeds
        self._reloaded = False
        self._stopped = False
        fsm.on_growth = self._news.open

    def request(self, future: SnapshotFuture) -> None:
        """Have a snapshot taken now, whatever the threshold says; any thread."""
        self._wishes.append(future)
        self._news.open()
        if self._stopped:  # perhaps nobody looks any more
            for wish in take_out(self._wishes):
                wish.fail(ShutdownNotAppliedError("the node is shut down"))

    def take_now(self, on_done: Callable[[BaseException | None], None]) -> None:
        """Have a snapshot taken for the node itself; `on_done` must not block; any thread."""
        future = SnapshotFuture()  # of no node: its callback runs where the answer is given
        future.add_done_callback(lambda done: on_done(done.exception()))
        self.request(future)

    def is_asked(self) -> bool:
        """Tell whether a wish for a snapshot waits for its turn; any thread."""
        return bool(self._wishes)

    def look_again(self) -> None:
        """Wait by the interval as it is now, from now on; any thread."""
        self._reloaded = True
        self._news.open()

    def stop(self) -> None:
        """Let the thread end; a snapshot being written is finished first."""
        self._stopped = True
        self._news.open()

    def abandon(self) -> None:
        """Answer those who still wait for a snapshot; any thread.

        User code may never return, so the one being taken is among them.
        """
        wishes = take_out(self._wishes)
        current = self._current
        if current is not None:
            current.fail(ShutdownOutcomeUnknownError("the node was shut down during the snapshot"))
        for wish in wishes:
            wish.fail(
                ShutdownNotAppliedError("the node was shut down before the snapshot was taken")
            )

    def was_persisting(self, since: float) -> bool:
        """Tell whether a view was being written at some time after `since` (monotonic)."""
        return self.persisting is not None or self._persisted_at >= since

    def run(self) -> None:
        """Run the loop of the snapshot thread."""
        looked_at = 0  # bytes applied by the latest look; a start may have applied some
        while True:
            wish, stopped = self._wait(looked_at)
            if stopped:
                return
            if wish is not None:
                self._take_for(wish)
            elif self._should_snapshot():
                self._take_on_our_own()
            looked_at = self._fsm.applied_bytes

    def _wait(self, looked_at: int) -> tuple[SnapshotFuture | None, bool]:
        at = self._next_look()
        while not self._stopped:
            if self._wishes:
                try:
                    self._current = self._wishes.popleft()
                except IndexError:
                    continue  # the node is being stopped, and somebody else has answered it
                return self._current, False
            if self._reloaded:
                self._reloaded = False
                at = self._next_look()
            remaining = at - self._runtime.monotonic()
            if remaining <= 0 or self._has_outgrown(self._fsm.applied_bytes - looked_at):
                return None, False
            self._news.wait(remaining)
        return None, True

    def _next_look(self) -> float:
        interval = self._world.config.snapshot_interval
        return self._runtime.monotonic() + random_timeout(self._runtime, interval)

    def _should_snapshot(self) -> bool:
        grown = self._log.durable_index() - self._log.boundary().index
        if grown >= self._world.config.snapshot_threshold or self._is_lost():
            return True
        return self._fsm.marks.before(self._least_growth() // MIB) > self._log.boundary().index

    def _has_outgrown(self, applied: int) -> bool:
        """Tell whether so many bytes of the log are too many to wait for the interval.

        They are if the newest snapshot has fewer: no more is written for snapshots than for the
        log. Chance keeps the servers from pausing all at once. A failure changes nothing in this:
        by the next look the log may have filled the disk, and then no snapshot fits.
        """
        if applied < _LEAST_GROWTH:
            return False
        return applied >= random_timeout(self._runtime, self._least_growth())

    def _least_growth(self) -> int:
        """Return after how many bytes of the log a snapshot is due, though entries are few."""
        return max([_LEAST_GROWTH, *(meta.size for meta in (self._list() or ())[:1])])

    def _is_lost(self) -> bool:
        """Tell whether the snapshot that stands for the log's beginning is gone from its store."""
        if self._log.boundary().index == NO_INDEX or self._log.first_index() == 1:
            return False
        listed = self._list()
        return listed is not None and not any(
            self._log.goes_on_behind(meta.index) for meta in listed
        )

    def _list(self) -> Sequence[SnapshotMeta] | None:
        """Return what the store has, newest first; None if it cannot say."""
        try:
            return self._snapshots.list()
        except Exception as error:  # noqa: BLE001 - a store is foreign code: asked again next time
            self._logger.warning("snapshots cannot be listed error=%s", error)
            return None

    def _take_for(self, wish: SnapshotFuture) -> None:
        try:
            meta = self._take()
        except BaseException as error:  # stores and user code: the caller's answer
            wish.fail(error)
            if not isinstance(error, Exception):
                raise
            return
        wish.set_opener(lambda: self._snapshots.open(meta.id))
        wish.respond(meta.id)

    def _take_on_our_own(self) -> None:
        try:
            self._take()
        except NothingNewToSnapshotError:
            pass
        except Exception:  # stores and user code: tried again next time
            self._logger.exception("snapshot failed")

    def _take(self) -> SnapshotMeta:
        try:
            with measure(self._world.metrics, "raft.snapshot.takeSnapshot"):
                meta = self._take_now()
        except (NothingNewToSnapshotError, RaftShutdownError):
            raise
        except BaseException as error:
            self.failure = describe_error(error)
            count(self._world.metrics, "raft.snapshot.failed")
            raise
        self.failure = ""
        return meta

    def _capture(self) -> Capture:
        """Return a view of the state; wait a moment for a restore that is not committed yet.

        Most servers hear of that with the next heartbeat.
        """
        until = self._runtime.monotonic() + _SETTLING
        while True:
            future: Future[Capture] = Future(self._host)
            self._fsm.capture(future)
            try:
                return future.result()
            except UnsettledError as error:
                if self._stopped or self._runtime.monotonic() >= until:
                    raise SnapshotError(str(error)) from None
            self._news.wait(_LOOK)

    def _take_now(self) -> SnapshotMeta:
        view = self._capture()
        self.persisting = self._runtime.current()
        try:
            meta = self._write(view)
        finally:
            release_view(view.snapshot)
            self.persisting = None
            self._persisted_at = self._runtime.monotonic()
        # With its size, which says how much of the log is worth keeping.
        meta = next((each for each in self._list() or () if each.id == meta.id), meta)
        self._on_taken(SnapshotTaken(meta))
        self._logger.info("snapshot taken id=%s index=%d", meta.id, meta.index)
        return meta

    def _write(self, view: Capture) -> SnapshotMeta:
        last, configuration = view.last, view.configuration
        meta = SnapshotMeta("", last.index, last.term, configuration, view.configuration_index)
        return write_snapshot(
            self._snapshots,
            meta,
            lambda sink: persist(view.snapshot, sink),
            self._world.metrics,
        )
