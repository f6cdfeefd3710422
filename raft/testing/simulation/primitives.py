"""Simulated locks, conditions, events and queues, whose operations are switch points.

Waiters are woken in a random order derived from the seed, because the real primitives do not
guarantee an order either.
"""

from collections import deque
from typing import Any, Protocol

from raft.runtime import QueueEmpty, QueueFull


class TaskScheduler(Protocol):
    """The part of the scheduler's interface that the simulated primitives use."""

    now: float
    current: Any

    def current_task(self) -> Any: ...
    def pause(self) -> None: ...
    def park(
        self, what: object, timeout: float | None = None, *, by_clock: bool = False
    ) -> bool: ...
    def wake(self, task: Any, what: object) -> bool: ...
    def redirect_wait(self, task: Any, what: object) -> None: ...
    def pick(self, count: int) -> int: ...


class SimLock:
    """A simulated `threading.Lock`. On release, ownership passes directly to a random waiter."""

    def __init__(self, tasks: TaskScheduler) -> None:
        self._tasks = tasks
        self._owner: Any = None
        self._waiters: list[Any] = []

    def __str__(self) -> str:
        return f"a lock that {getattr(self._owner, 'name', 'nobody')} holds"

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock. Return False if it is not available within the timeout."""
        tasks = self._tasks
        tasks.pause()
        if self._owner is None:
            self._owner = tasks.current or tasks
            return True
        if not blocking or timeout == 0:
            return False
        task = tasks.current_task()
        self._waiters.append(task)
        if tasks.park(self, None if timeout < 0 else timeout, by_clock=True):
            return True
        if task in self._waiters:
            self._waiters.remove(task)
        return False

    def release(self) -> None:
        """Release the lock, passing it to a random waiter if there is one."""
        if self._waiters or self._owner is None:
            self.release_without_switch()
        else:
            self._owner = None
        self._tasks.pause()

    def locked(self) -> bool:
        """Return True if the lock is held."""
        return self._owner is not None

    def release_without_switch(self) -> None:
        """Release the lock without letting the scheduler switch tasks."""
        if self._owner is None:
            raise RuntimeError("release of a lock that nobody holds")
        waiters = self._waiters
        while waiters:
            task = waiters.pop(self._tasks.pick(len(waiters)))
            if self._tasks.wake(task, self):
                self._owner = task
                return
        self._owner = None

    def adopt_waiter(self, task: Any) -> None:
        """Move a task that is waiting on a condition to this lock's wait list."""
        self._waiters.append(task)
        self._tasks.redirect_wait(task, self)

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


class SimCondition:
    """A `threading.Condition` on a simulated lock."""

    def __init__(self, tasks: TaskScheduler, lock: SimLock) -> None:
        self._tasks = tasks
        self._lock = lock
        self._waiters: list[Any] = []
        self.acquire = lock.acquire
        self.release = lock.release

    def __str__(self) -> str:
        return "a condition"

    def __enter__(self) -> bool:
        return self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        """Release the lock, wait for a notification, and reacquire it. Return False on timeout."""
        task = self._tasks.current_task()
        self._waiters.append(task)
        self._lock.release_without_switch()
        if self._tasks.park(self, timeout, by_clock=True):
            return True  # the lock was handed over with the wake-up
        if task in self._waiters:
            self._waiters.remove(task)
        self._lock.acquire()
        return False

    def notify(self, n: int = 1) -> None:
        """Wake up to `n` random waiters. Each resumes once it has acquired the lock."""
        if not self._lock.locked():
            raise RuntimeError("notify without the lock")
        waiters = self._waiters
        while waiters and n > 0:
            task = waiters.pop(self._tasks.pick(len(waiters)))
            if task.waiting_for is self:
                self._lock.adopt_waiter(task)
                n -= 1
        self._tasks.pause()

    def notify_all(self) -> None:
        """Wake all waiters."""
        self.notify(len(self._waiters))


class SimEvent:
    """A simulated `threading.Event`."""

    def __init__(self, tasks: TaskScheduler) -> None:
        self._tasks = tasks
        self._flag = False
        self._waiters: list[Any] = []

    def __str__(self) -> str:
        return "an event"

    def set(self) -> None:
        """Set the event and wake all waiters."""
        self._flag = True
        waiters, self._waiters = self._waiters, []
        for task in waiters:
            self._tasks.wake(task, self)
        self._tasks.pause()

    def is_set(self) -> bool:
        """Return True if the event is set."""
        self._tasks.pause()
        return self._flag

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the event is set. Return False on timeout."""
        self._tasks.pause()
        if not self._flag:
            task = self._tasks.current_task()
            self._waiters.append(task)
            if not self._tasks.park(self, timeout, by_clock=True) and task in self._waiters:
                self._waiters.remove(task)
        return self._flag


class SimQueue:
    """A simulated `queue.Queue`."""

    def __init__(self, tasks: TaskScheduler, maxsize: int) -> None:
        self._tasks = tasks
        self._maxsize = maxsize
        self._items: deque[Any] = deque()
        self._waiters: list[Any] = []  # tasks blocked in `get` or `put`

    def __str__(self) -> str:
        return f"a queue of {len(self._items)}"

    def qsize(self) -> int:
        """Return how many items are waiting."""
        return len(self._items)

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Add an item, blocking while the queue is full."""
        tasks = self._tasks
        tasks.pause()
        until = self._deadline(timeout)
        while 0 < self._maxsize <= len(self._items):
            if not block or not self._wait(until):
                raise QueueFull
        self._items.append(item)
        self._wake_all()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return the oldest item, blocking while the queue is empty."""
        tasks = self._tasks
        tasks.pause()
        until = self._deadline(timeout)
        while not self._items:
            if not block or not self._wait(until):
                raise QueueEmpty
        item = self._items.popleft()
        self._wake_all()
        return item

    def _deadline(self, timeout: float | None) -> float | None:
        """Convert a timeout to a deadline on the current process's clock."""
        return None if timeout is None else self._now() + timeout

    def _now(self) -> float:
        now: float = self._tasks.current_task().process.monotonic()
        return now

    def _wait(self, until: float | None) -> bool:
        """Block until the queue changes or the deadline passes. Return False if it already has."""
        left = None if until is None else until - self._now()
        if left is not None and left <= 0:
            return False
        task = self._tasks.current_task()
        self._waiters.append(task)
        if not self._tasks.park(self, left, by_clock=True):
            self._waiters.remove(task)
        return True

    def _wake_all(self) -> None:
        waiters, self._waiters = self._waiters, []
        for task in waiters:
            self._tasks.wake(task, self)
        self._tasks.pause()
