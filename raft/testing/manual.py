"""A deterministic runtime in which the test controls both the clock and the scheduling.

Threads are replaced by greenlets on the test's thread. They run one at a time, in the order in
which they became ready. Nothing is random, so a test can script any order of events. For randomized
cluster tests, use `raft.testing.simulation`.
"""

from collections import deque
from collections.abc import Callable
from types import TracebackType
from typing import Any

from greenlet import GreenletExit, getcurrent, greenlet

from raft.runtime import Condition, Lock, Queue, QueueEmpty, QueueFull, Task

_MONOTONIC_START = 1000.0  # initial value of the monotonic clock, in seconds
_WALL_START_NS = 1_700_000_000 * 10**9
# Timers that may fire during one wait before the test counts as stuck.
_MAX_TIMERS_PER_WAIT = 100_000

# Like a thread, a task that has started stays alive until it ends. On Python 3.15 the garbage
# collector would otherwise free the blocked tasks of an earlier test, which can crash greenlet.
_STARTED: set[ManualTask] = set()


class StuckError(AssertionError):
    """The test would block forever, because no task or timer can satisfy its wait."""


class _Waiter:
    """A blocked task and its optional deadline."""

    __slots__ = ("deadline", "is_done", "notified", "task")

    def __init__(self, task: greenlet, at: float | None) -> None:
        self.task = task
        self.deadline = at
        self.notified = False
        self.is_done = False


def _is_teardown_error(error: BaseException | None) -> bool:
    """Return True if `error` is, or was raised during, the `GreenletExit` of test teardown.

    Such errors are ignored, because the objects that the task uses may already be gone.
    """
    while error is not None and not isinstance(error, GreenletExit):
        error = error.__context__
    return error is not None


class ManualTask:
    """A greenlet that takes the place of a thread."""

    def __init__(self, runtime: ManualRuntime, name: str, target: Callable[[], None]) -> None:
        self.name = name
        self._runtime = runtime
        self._ended = ManualEvent(runtime)

        def run() -> None:
            _STARTED.add(self)
            try:
                target()
            except BaseException as error:
                if _is_teardown_error(error):
                    return
                self._ended.set()
                raise
            finally:
                _STARTED.discard(self)
            self._ended.set()

        self.greenlet = greenlet(run, parent=runtime.test)

    def join(self, timeout: float | None = None) -> None:
        """Wait for the task to finish."""
        self._ended.wait(timeout)

    def is_alive(self) -> bool:
        """Return True if the task has not finished."""
        return not self._ended.is_set()


class ManualRuntime:
    """A `Runtime` for scripted tests, with a virtual clock and cooperative tasks.

    `random()` always returns the `chance` attribute. Its default of 0.0 disables jitter.
    """

    def __init__(self) -> None:
        self.test = getcurrent()
        self.now = _MONOTONIC_START
        self.chance = 0.0
        self.no_thread_for = ""  # `spawn` fails for thread names that contain this string
        self._ready: deque[greenlet] = deque()
        self._timers: list[_Waiter] = []
        self._random_bytes_counter = 0
        self.suspended = 0.0  # seconds of simulated system suspend, not counted by `monotonic`

    # ---- test controls ----

    def run(self) -> None:
        """Run the ready tasks until all of them are blocked or finished."""
        if getcurrent() is not self.test:
            while self._ready:
                self._ready.append(getcurrent())
                self.test.switch()
            return
        while self._ready:
            self._ready.popleft().switch()

    def advance(self, seconds: float) -> None:
        """Advance the clock by `seconds`, firing timers and running the tasks that they wake."""
        end = self.now + seconds
        self.run()
        while self._fire_next_timer(end):
            self.run()
        self.now = max(self.now, end)

    def _fire_next_timer(self, end: float | None = None) -> bool:
        """Advance the clock to the next timer and fire it. Return False if none is due by `end`."""
        due = [w for w in self._timers if end is None or (w.deadline or 0.0) <= end]
        if not due:
            return False
        waiter = min(due, key=lambda w: w.deadline or 0.0)
        self.now = max(self.now, waiter.deadline or 0.0)
        self.wake(waiter, notified=False)
        return True

    # ---- waiting ----

    def park(self, waiting: list[_Waiter], timeout: float | None) -> bool:
        """Add the current task to `waiting`, and block until woken. Return False on timeout."""
        at = None if timeout is None else self.now + timeout
        waiter = _Waiter(getcurrent(), at)
        waiting.append(waiter)
        if at is not None:
            self._timers.append(waiter)
        try:
            if waiter.task is self.test:
                self._run_until(waiter)
            else:
                self.test.switch()
        finally:
            waiter.is_done = True
            if waiter in waiting:
                waiting.remove(waiter)
            if waiter in self._timers:
                self._timers.remove(waiter)
        return waiter.notified

    def _run_until(self, waiter: _Waiter) -> None:
        for _ in range(_MAX_TIMERS_PER_WAIT):
            self.run()
            if waiter.is_done:
                return
            if not self._fire_next_timer():
                break
        raise StuckError("deadlock: no task or timer can wake the waiting test")

    def wake(self, waiter: _Waiter, *, notified: bool) -> None:
        """Wake a blocked task, unless it has already been woken."""
        if waiter.is_done:
            return
        waiter.notified = notified
        waiter.is_done = True
        if waiter in self._timers:
            self._timers.remove(waiter)
        if waiter.task is not self.test:
            self._ready.append(waiter.task)

    # ---- Runtime ----

    def spawn(self, name: str, target: Callable[[], None]) -> Task:
        if self.no_thread_for and self.no_thread_for in name:
            raise RuntimeError("can't start new thread")
        task = ManualTask(self, name, target)
        self._ready.append(task.greenlet)
        return task

    def current(self) -> object:
        return getcurrent()

    def lock(self) -> Lock:
        return ManualLock()

    def condition(self, lock: Lock | None = None) -> Condition:
        return ManualCondition(self, lock or ManualLock())

    def event(self) -> ManualEvent:
        return ManualEvent(self)

    def gate(self) -> ManualGate:
        return ManualGate(self)

    def queue(self, maxsize: int = 0) -> Queue[Any]:
        return ManualQueue(self, maxsize)

    def monotonic(self) -> float:
        return self.now

    def elapsed(self) -> float:
        return self.now + self.suspended

    def wall_time_ns(self) -> int:
        return _WALL_START_NS + int((self.now - _MONOTONIC_START) * 1e9)

    def random(self) -> float:
        return self.chance

    def random_bytes(self, count: int) -> bytes:
        self._random_bytes_counter += 1
        return self._random_bytes_counter.to_bytes(count, "big")


class ManualLock:
    """A lock that raises `StuckError` instead of blocking.

    The engine never blocks while holding a lock, so contention between cooperative tasks is a bug.
    """

    def __init__(self) -> None:
        self._is_held = False

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_held:
            if blocking:
                raise StuckError("deadlock: the lock is held by this task or by a blocked task")
            return False
        self._is_held = True
        return True

    def release(self) -> None:
        self._is_held = False

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.release()


class ManualCondition:
    """A condition variable for tasks of a `ManualRuntime`."""

    def __init__(self, runtime: ManualRuntime, lock: Lock) -> None:
        self._runtime = runtime
        self._lock = lock
        self._waiting: list[_Waiter] = []
        self.acquire = lock.acquire
        self.release = lock.release

    def __enter__(self) -> bool:
        return self._lock.acquire()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        self._lock.release()
        try:
            return self._runtime.park(self._waiting, timeout)
        finally:
            self._lock.acquire()

    def notify(self, n: int = 1) -> None:
        for waiter in self._waiting[:n]:
            self._waiting.remove(waiter)
            self._runtime.wake(waiter, notified=True)

    def notify_all(self) -> None:
        self.notify(len(self._waiting))


class ManualEvent:
    """An event for tasks of a `ManualRuntime`. Tests can reset it with `clear`."""

    def __init__(self, runtime: ManualRuntime) -> None:
        self._runtime = runtime
        self._waiting: list[_Waiter] = []
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        for waiter in list(self._waiting):
            self._runtime.wake(waiter, notified=True)

    def clear(self) -> None:
        """Reset the event, so that later calls to `wait` block again."""
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        return self._is_set or self._runtime.park(self._waiting, timeout) or self._is_set


class ManualGate:
    """An auto-resetting wake-up signal (`Gate`) for tasks of a `ManualRuntime`."""

    def __init__(self, runtime: ManualRuntime) -> None:
        self._runtime = runtime
        self._waiting: list[_Waiter] = []
        self._is_open = False

    def open(self) -> None:
        if self._waiting:
            self._runtime.wake(self._waiting.pop(0), notified=True)
        else:
            self._is_open = True

    def wait(self, timeout: float | None = None) -> bool:
        if self._is_open:
            self._is_open = False
            return True
        return self._runtime.park(self._waiting, timeout)


class ManualQueue:
    """A FIFO queue for tasks of a `ManualRuntime`."""

    def __init__(self, runtime: ManualRuntime, maxsize: int = 0) -> None:
        self._items: deque[Any] = deque()
        self._maxsize = maxsize
        self._changed = ManualCondition(runtime, ManualLock())

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        with self._changed:
            while 0 < self._maxsize <= len(self._items):
                if not block or not self._changed.wait(timeout):
                    raise QueueFull
            self._items.append(item)
            self._changed.notify_all()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        with self._changed:
            while not self._items:
                if not block or not self._changed.wait(timeout):
                    raise QueueEmpty
            self._changed.notify_all()
            return self._items.popleft()

    def qsize(self) -> int:
        return len(self._items)
