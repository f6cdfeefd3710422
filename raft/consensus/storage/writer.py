"""The disk writer, which serializes all writes to the log store and the stable store.

Once the node is running, every write goes through `DiskWriter`, in order. Most writes run on the
disk thread (see the write invariants in docs/design-rules.md).

A write that fails or stalls marks the disk as unhealthy. The node then neither votes nor leads
until that write has ended and a *probe* is durable. A probe is a small write that tests the disk.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence

from raft.consensus.role_lock import RoleLock
from raft.errors import RaftInternalError, StorageFailedError
from raft.interfaces import MaintainedStore, ReopenableStore, ReservingStore, StableStore
from raft.logs import Logger
from raft.runtime import Runtime

PROBE_KEY = b"DiskProbe"
# `DiskWriter.average_write_seconds` is an average over about this many recent writes.
_LATENCY_AVERAGE_WINDOW = 8


# Seconds from a write until store maintenance runs. Maintenance costs as much as a small write, so
# it does not run after every write.
_MAINTENANCE_DELAY = 0.05


class Write:
    """A write operation for the disk thread, and its outcome.

    `begun` is set just before the action runs, and `done` after it has finished or failed.
    """

    error: BaseException | None = None
    # Whether this write tests the disk. After a failure, only such writes are attempted.
    is_probe = False
    begun = False
    done = False

    def __init__(
        self, name: str, action: Callable[[], None], on_done: Callable[[Write], None] | None
    ) -> None:
        self.name = name
        self.action = action
        self.on_done = on_done


class DiskWriter:
    """Runs store writes one at a time, in order, and detects failed or stalled writes.

    Any thread may submit a write. Background jobs such as compaction run in small steps. A step
    runs when no write is waiting, and also whenever store maintenance is due. Each step returns
    True if the job has more work to do.
    """

    def __init__(
        self,
        runtime: Runtime,
        stores: Sequence[object],
        stall_timeout: float,
        logger: Logger,
        excused_until: Callable[[], float] = lambda: -math.inf,
    ) -> None:
        """`excused_until` says until when a restore may have held the GIL, which delays a write."""
        self._runtime = runtime
        self._stall_timeout, self._excused_until = stall_timeout, excused_until
        self._logger = logger
        self._reopenable = unique_stores(s for s in stores if isinstance(s, ReopenableStore))
        self._thread: object = None  # the disk thread
        self._writes: deque[Write] = deque()  # only the disk thread removes writes and jobs
        self._background: deque[Callable[[], bool]] = deque()
        self._stopped = False
        self._inline_ended = runtime.gate()  # for a caller of `write_inline` that has to wait
        # The right to write, which the disk thread lends while it is idle, as the main thread does
        # with its role. Only its holder may change the attributes below.
        self._turn = RoleLock(runtime)
        # When the disk operation in progress began, or None if there is none.
        self._operation_started_at: float | None = None
        self._maintenance = StoreMaintenance(runtime, stores, logger)
        # The error of the last failed write, until a test write (`probe`) succeeds.
        self._failure: Exception | None = None
        # Failed writes whose submitter gave no `on_done` callback, and so never learned of the
        # failure. `probe` retries them, in order, before the disk counts as healthy again.
        self._writes_to_retry: list[Callable[[], None]] = []
        self.average_write_seconds = 0.0  # moving average of the write duration, in seconds
        # Set when a write fails or stalls, and cleared when a test write (`probe`) succeeds.
        self.is_unhealthy = False

    def submit(
        self,
        name: str,
        action: Callable[[], None],
        on_done: Callable[[Write], None] | None = None,
    ) -> Write:
        """Queue a write. `on_done` runs on the disk thread and must not block.

        Without `on_done`, no caller learns of a failure, so a failed write is retried before the
        disk counts as healthy again.
        """
        return self._enqueue(Write(name, action, on_done))

    def _enqueue(self, write: Write) -> Write:
        self._writes.append(write)
        self._turn.wake()
        return write

    def write_inline(self, name: str, action: Callable[[], None]) -> Write:
        """Run a write after all writes that were submitted earlier, and block until it ends.

        A failure is reported in the `error` of the result. If the disk thread is idle, the write
        runs on the calling thread, which saves two thread switches. Only one thread may call this
        at a time. `stop` ends the wait for the disk thread, but the write may still complete.
        """
        write = Write(name, action, lambda _: None)
        if self._turn.try_acquire():
            try:
                if not (self._writes or self._stopped):
                    self._perform(write)
                    return write
            finally:
                self._turn.release()
        if self._runtime.current() is self._thread:
            raise RaftInternalError(f"inline write {name!r} would deadlock the disk thread")
        if not self._stopped:
            write = self.submit(name, action, lambda _: self._inline_ended.open())
        while not (write.done or self._stopped):
            self._inline_ended.wait()
        if not write.done:
            write.error = StorageFailedError("write skipped because the node is shut down")
        return write

    def submit_background(self, step: Callable[[], bool]) -> None:
        """Queue a background job. `step` is called between writes until it returns False."""
        self._background.append(step)
        self._turn.wake()

    def is_healthy(self) -> bool:
        """Return True if the disk is healthy enough for this node to vote, campaign and lead."""
        return not self.is_unhealthy and not self.is_stalled()

    def is_stalled(self) -> bool:
        """Return True if the current write has been running longer than `disk_stall_timeout`."""
        begun = self._operation_started_at
        if begun is None:
            return False
        limit = self._runtime.monotonic() - self._stall_timeout
        return begun < limit and self._excused_until() < limit

    @property
    def is_full(self) -> bool:
        """True if the disk is too full for new commands.

        The writes that Raft itself needs still succeed, because they use reserved space.
        """
        return self._maintenance.is_full

    def probe(self, stable: StableStore, on_done: Callable[[Write], None]) -> Write:
        """Queue a test write, which marks the disk as healthy again if it succeeds.

        The test first reopens the stores. It then retries the failed writes that were submitted
        without an `on_done` callback.
        """

        def action() -> None:
            # After a failed fsync, the kernel may cache pages as clean although they never reached
            # the disk. Reopen the files so that the stores do not rely on that state.
            for store in self._reopenable:
                store.reopen()
            for repeat in self._writes_to_retry:
                repeat()
            self._writes_to_retry.clear()
            stable.set(PROBE_KEY, b"%d" % self._runtime.wall_time_ns())

        def finished(write: Write) -> None:
            if write.error is None:
                self._failure = None
                self.is_unhealthy = False
            on_done(write)

        write = Write("probe", action, finished)
        write.is_probe = True
        return self._enqueue(write)

    def stop(self) -> None:
        """Tell the disk thread to exit after the queued writes. Background jobs are dropped."""
        self._stopped = True
        self._turn.wake()
        self._inline_ended.open()

    def run(self) -> None:
        """Run the disk thread's main loop until `stop` is called."""
        self._thread, turn = self._runtime.current(), self._turn
        # Read `_stopped` first, so that no write that was queued before `stop` is missed.
        while not self._stopped or self._writes:
            remaining = self._maintenance.due_at - self._runtime.monotonic()
            # Maintenance goes first, or a steady stream of writes would starve it. A background job
            # then also gets a step, for the same reason.
            if self._writes and (remaining > 0.0 or self._stopped):
                self._perform(self._writes.popleft())
            elif self._background:
                self._do_background_step()
            elif remaining <= 0.0:
                self._maintain()
            else:
                turn.release_and_wait(remaining if remaining < math.inf else None)
                while not turn.try_reacquire():
                    turn.wait(None)

    def _perform(self, write: Write) -> None:
        failed: Exception | None = None
        self._operation_started_at = began = self._runtime.monotonic()
        write.begun = True
        if self._failure is None or write.is_probe:
            try:
                write.action()
            except Exception as error:  # noqa: BLE001 - a store may raise anything
                write.error = self._failure = failed = error
                self.is_unhealthy = True
        else:
            # Skip the writes queued after a failed one: they must not become durable without it.
            write.error = StorageFailedError(
                f"write skipped because an earlier write failed: {self._failure}"
            )
        seconds = self._finish_operation(write.name, began)
        average = self.average_write_seconds
        self.average_write_seconds = average + (seconds - average) / _LATENCY_AVERAGE_WINDOW
        write.done = True
        if write.on_done is not None:
            write.on_done(write)
        elif write.error is not None:
            self._writes_to_retry.append(write.action)
        if failed is not None:
            self._logger.error("write failed name=%s", write.name, exc_info=failed)
        if write.error is not None or self._maintenance.due_at == math.inf:
            self._maintenance.schedule(_MAINTENANCE_DELAY if write.error is None else 0.0)
            self._turn.wake()

    def _do_background_step(self) -> None:
        step = self._background.popleft()
        self._operation_started_at = began = self._runtime.monotonic()
        try:
            more = step()
        # A third-party store may raise anything. The remaining work is retried later.
        except Exception:
            self.is_unhealthy = True
            more = False
            self._logger.exception("background write failed")
        self._finish_operation("background", began)
        if more:
            self._background.append(step)
        self._maintain()

    def _maintain(self) -> None:
        self._operation_started_at = began = self._runtime.monotonic()
        self._maintenance.perform(maintains=self._failure is None)
        self._finish_operation("maintenance", began)

    def schedule_space_check(self) -> None:
        """Schedule a check for free disk space, without writing anything."""
        self.submit_background(lambda: False)

    def _finish_operation(self, name: str, began: float) -> float:
        """Return the current operation's seconds, and mark the disk as unhealthy if it stalled."""
        seconds = self._runtime.monotonic() - began
        if seconds > self._stall_timeout and self.is_stalled():
            self.is_unhealthy = True
            self._operation_started_at = None
            self._logger.error(
                "write exceeded disk_stall_timeout name=%s seconds=%.3f", name, seconds
            )
        self._operation_started_at = None
        return seconds


class StoreMaintenance:
    """Schedules and runs store maintenance and free-space checks for `DiskWriter`."""

    def __init__(self, runtime: Runtime, stores: Sequence[object], logger: Logger) -> None:
        self._runtime = runtime
        self._logger = logger
        self._maintained_stores = unique_stores(s for s in stores if isinstance(s, MaintainedStore))
        self._reserving_stores = unique_stores(s for s in stores if isinstance(s, ReservingStore))
        self.due_at = math.inf  # infinite if no work has come up since maintenance last ran
        # Whether the disk is too full for new commands. The writes that Raft itself needs still
        # succeed, because they use reserved space.
        self.is_full = False

    def schedule(self, delay: float) -> None:
        """Make maintenance due in `delay` seconds."""
        self.due_at = self._runtime.monotonic() + delay

    def perform(self, *, maintains: bool) -> None:
        """Run maintenance on the stores, and check whether their disk is full.

        With `maintains=False`, only check the free space. Use that after a failed write, when the
        store must not be written to.
        """
        self.due_at = math.inf
        for store in self._maintained_stores if maintains else ():
            try:
                if store.maintain() is True:
                    self.schedule(_MAINTENANCE_DELAY)
            # A third-party store may raise anything. A lasting fault will also fail the next write.
            except Exception:
                self._logger.exception("store maintenance failed")
        try:
            self.is_full = any(store.is_full() for store in self._reserving_stores)
        # A third-party store may raise anything. A lasting fault will also fail the next write.
        except Exception:
            self._logger.exception("failed to check free disk space")


def unique_stores[T](stores: Iterable[T]) -> list[T]:
    """Return the stores without duplicates. The log and stable store are often the same object."""
    return list({id(store): store for store in stores}.values())
