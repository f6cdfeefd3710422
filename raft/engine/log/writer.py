"""Every write to log and stable store, one after the other, mostly on the disk thread.

Law (docs/architecture.md, parallel write): once the node runs, all writes to the stores go through
`Disk`, in order. A write that fails or overruns makes the disk unfit: the node neither votes nor
leads until the write has ended and a probe is durable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from raft.errors import RaftInternalError, StorageFailedError
from raft.interfaces import MaintainedStore, ReopenableStore, ReservingStore, StableStore
from raft.logs import Logger
from raft.runtime import Runtime

PROBE_KEY = b"DiskProbe"
_LATELY = 8  # writes, about, that `Disk.pace` is the mean of

T = TypeVar("T")

_MAINTENANCE_DELAY = (
    0.05  # seconds after a write; looking after a store takes as long as a small write
)


class Write:
    """One job of the disk thread: `begun` turns True before it starts, `done` at its very end."""

    __slots__ = ("action", "begun", "done", "error", "heals", "name", "on_done")

    def __init__(
        self, name: str, action: Callable[[], None], on_done: Callable[[Write], None] | None
    ) -> None:
        self.name = name
        self.action = action
        self.on_done = on_done
        self.error: BaseException | None = None
        self.heals = False  # only such a write is tried after one that failed
        self.begun = False
        self.done = False


class Disk:
    """Runs writes in order; knows how long the current one takes. Any thread submits.

    Background jobs (compaction) are done in small steps, when there is no write to do and at each
    upkeep: each call of such a job returns whether it has more to do.
    """

    def __init__(
        self, runtime: Runtime, stores: Sequence[object], stall_timeout: float, logger: Logger
    ) -> None:
        self._runtime = runtime
        self._stall_timeout = stall_timeout
        self._logger = logger
        self._reopenable = unique(s for s in stores if isinstance(s, ReopenableStore))
        self._thread: object = None  # the disk thread
        self._lock = runtime.lock()  # guards all below
        self._changed = runtime.condition(self._lock)
        self._writes: deque[Write] = deque()
        self._background: deque[Callable[[], bool]] = deque()
        self._begun: float | None = None  # since when a write is under way
        self._busy = False  # a thread writes, or looks after the stores
        self._guests = 0  # threads that wait in `do`
        self._waits_for_guest = False  # the disk thread found one writing, and sleeps until it ends
        self._upkeep = Upkeep(runtime, stores, logger)
        self._stopped = False
        # Only who is busy changes these two:
        self._failure: Exception | None = None  # of a write
        self._owed: list[Callable[[], None]] = []  # failed writes that nobody waited for, in order
        self.pace = 0.0  # seconds that a write took lately
        self.is_unfit = False  # a write failed or overran, and no probe has succeeded since

    def submit(
        self,
        name: str,
        action: Callable[[], None],
        on_done: Callable[[Write], None] | None = None,
    ) -> Write:
        """Queue a write. `on_done` runs on the disk thread and must not block.

        Without it nobody hears of a failure. So the write is repeated before the disk is fit again.
        """
        return self._enqueue(Write(name, action, on_done))

    def _enqueue(self, write: Write) -> Write:
        with self._lock:
            self._writes.append(write)
            self._changed.notify()
        return write

    def do(self, name: str, action: Callable[[], None]) -> Write:
        """Run a write on the calling thread, after all that were submitted before it.

        For a thread that would only wait for the disk thread: that takes two hand-overs.
        """
        if self._runtime.current() is self._thread:
            raise RaftInternalError(f"the disk thread would wait for itself: {name}")
        write = Write(name, action, lambda _: None)
        with self._lock:
            self._guests += 1
            while (self._busy or self._writes or self._upkeep.is_due()) and not self._stopped:
                self._changed.wait()
            self._guests -= 1
            if self._stopped:
                self._changed.notify_all()  # the disk thread has let us go first
                write.error = StorageFailedError("not written: the node is shut down")
                return write
            self._busy = True
        self._perform(write)
        self._leave(write)
        return write

    def _leave(self, write: Write | None = None) -> None:
        """Let the next one write, and plan the upkeep after a write."""
        with self._lock:
            self._busy = False
            is_news = write is not None and self._upkeep.plan(has_failed=write.error is not None)
            if is_news or self._guests or self._waits_for_guest or self._has_work():
                self._changed.notify_all()

    def _has_work(self) -> bool:
        """Tell whether it is the disk thread's turn; holding the lock.

        Guests go before what nobody waits for.
        """
        if self._writes or self._upkeep.is_due():
            return True
        return not self._guests and bool(self._background or self._stopped)

    def submit_background(self, step: Callable[[], bool]) -> None:
        """Queue a job whose `step` is called between writes for as long as it returns True."""
        with self._lock:
            self._background.append(step)
            self._changed.notify()

    def is_fit(self) -> bool:
        """Tell whether this node may vote, campaign and lead as far as its disk goes."""
        return not self.is_unfit and not self.is_stalled()

    def is_stalled(self) -> bool:
        """Tell whether the write under way takes longer than `disk_stall_timeout`."""
        begun = self._begun
        return begun is not None and self._runtime.monotonic() - begun > self._stall_timeout

    @property
    def is_full(self) -> bool:
        """Whether client entries are refused; what must go on has space kept back."""
        return self._upkeep.is_full

    def probe(self, stable: StableStore, on_done: Callable[[Write], None]) -> Write:
        """Queue the write that makes an unfit disk fit again, over freshly opened files."""

        def action() -> None:
            # After a failed fsync the kernel may hold clean pages that never reached the disk:
            # only files opened anew tell the truth.
            for store in self._reopenable:
                store.reopen()
            for repeat in self._owed:
                repeat()
            self._owed.clear()
            stable.set(PROBE_KEY, b"%d" % self._runtime.wall_time_ns())

        def finished(write: Write) -> None:
            if write.error is None:
                self._failure = None
                self.is_unfit = False
            on_done(write)

        write = Write("probe", action, finished)
        write.heals = True
        return self._enqueue(write)

    def stop(self) -> None:
        """Let the thread end once all writes are done; background work is dropped."""
        with self._lock:
            self._stopped = True
            self._changed.notify_all()

    def run(self) -> None:
        """Run the loop of the disk thread."""
        self._thread = self._runtime.current()
        while True:
            write: Write | None = None
            with self._lock:
                while self._busy or not self._has_work():
                    self._waits_for_guest = self._busy
                    self._changed.wait(None if self._busy else self._upkeep.remaining())
                # First, or constant writes would keep the stores from it.
                is_upkeep = self._upkeep.is_due() and not self._stopped
                if self._writes and not is_upkeep:
                    write = self._writes.popleft()
                elif self._stopped:
                    return
                self._busy = True
            if write is not None:
                self._perform(write)
            elif self._background:  # with the upkeep: constant writes would keep it waiting, too
                self._do_background_step()
            else:
                self._maintain()
            self._leave(write)

    def _perform(self, write: Write) -> None:
        failed: Exception | None = None
        self._begun = began = self._runtime.monotonic()
        write.begun = True
        if self._failure is None or write.heals:
            try:
                write.action()
            except Exception as error:  # noqa: BLE001 - a store is foreign code; for the waiter
                write.error = self._failure = failed = error
                self.is_unfit = True
        else:
            # Law 4: what stands in the queue behind a failed write is not stored without it.
            write.error = StorageFailedError(f"not written after a failure: {self._failure}")
        self.pace += (self._runtime.monotonic() - began - self.pace) / _LATELY
        self._ended(write.name)
        write.done = True
        if write.on_done is not None:
            write.on_done(write)
        elif write.error is not None:
            self._owed.append(write.action)
        if failed is not None:
            self._logger.error("write failed name=%s", write.name, exc_info=failed)

    def _do_background_step(self) -> None:
        step = self._background[0]  # only this thread removes
        self._begun = self._runtime.monotonic()
        try:
            more = step()
        except Exception:  # a store is foreign code; what remains is tried later
            self.is_unfit = True
            more = False
            self._logger.exception("background write failed")
        self._ended("background")
        with self._lock:
            if more:
                self._background.rotate(-1)
            else:
                self._background.popleft()
        self._maintain()

    def _maintain(self) -> None:
        self._begun = self._runtime.monotonic()
        self._upkeep.perform(maintains=self._failure is None)
        self._ended("maintenance")

    def look_for_room(self) -> None:
        """See soon whether a full disk has room again; nothing is written."""
        self.submit_background(lambda: False)

    def _ended(self, name: str) -> None:
        """Note the end of what was under way; a disk that took too long is not to be trusted."""
        if self.is_stalled() and self._begun is not None:
            self.is_unfit = True
            seconds = self._runtime.monotonic() - self._begun
            self._begun = None
            self._logger.error("write overran name=%s seconds=%.3f", name, seconds)
        self._begun = None


class Upkeep:
    """Plans and does the upkeep of a node's stores; used by who has the disk (`Disk`)."""

    def __init__(self, runtime: Runtime, stores: Sequence[object], logger: Logger) -> None:
        self._runtime = runtime
        self._logger = logger
        self._maintained = unique(s for s in stores if isinstance(s, MaintainedStore))
        self._reserving = unique(s for s in stores if isinstance(s, ReservingStore))
        self._at: float | None = None  # when it is due; None if nothing was written since the last
        self.is_full = False  # client entries are refused; what must go on has space kept back

    def plan(self, *, has_failed: bool) -> bool:
        """Plan it after a write, at once after one that failed; tell whether that is news."""
        if self._at is not None and not has_failed:
            return False
        self._at = self._runtime.monotonic() + (0.0 if has_failed else _MAINTENANCE_DELAY)
        return True

    def is_due(self) -> bool:
        """Tell whether it must be done before anything else."""
        return self._at is not None and self._runtime.monotonic() >= self._at

    def remaining(self) -> float | None:
        """Return the seconds until it is due, None if it is not planned."""
        return None if self._at is None else max(0.0, self._at - self._runtime.monotonic())

    def perform(self, *, maintains: bool) -> None:
        """Look after all stores, or only see how full they are: one that failed takes nothing."""
        self._at = None
        for store in self._maintained if maintains else ():
            try:
                store.maintain()
            except Exception:  # a store is foreign code; the next write will tell
                self._logger.exception("store maintenance failed")
        try:
            self.is_full = any(store.is_full() for store in self._reserving)
        except Exception:  # a store is foreign code; the next write will tell
            self._logger.exception("cannot see how full the disk is")


def unique(stores: Iterable[T]) -> list[T]:
    """Return the stores without repeats: log and stable store are often one object."""
    found: list[T] = []
    for store in stores:
        if all(store is not other for other in found):
            found.append(store)
    return found
