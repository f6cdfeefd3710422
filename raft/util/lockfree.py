"""Queueing and waiting primitives that never block on a lock, so signal handlers can use them.

A signal handler runs on the interpreter's main thread, and can interrupt it anywhere. If that
thread held a lock, a handler that called into the node would deadlock, and so would every node
thread that needs the lock. Code that runs on application threads therefore avoids blocking locks.
It uses queues with atomic `append` and `pop`, and checks its condition again after enqueueing.
"""

from collections import deque
from collections.abc import Callable

from raft.runtime import Deadline, Gate, Runtime


def drain[T](queue: deque[T]) -> list[T]:
    """Remove and return the items of a shared queue, in order. Each goes to exactly one caller."""
    items: list[T] = []
    while queue:
        try:
            items.append(queue.popleft())
        except IndexError:
            break  # another thread took the last item
    return items


class CombiningQueue[T]:
    """A combining queue: many threads add items, and one thread at a time processes them all.

    No thread blocks. If another thread is already processing, it also handles the new items,
    because it checks the queue again before returning. A signal handler can raise after any call,
    so acquiring the lock and recording its ownership are one atomic step. The next caller processes
    any items that an interrupted thread left behind.
    """

    def __init__(self, runtime: Runtime, work: Callable[[deque[T]], None]) -> None:
        self.items: deque[T] = deque()
        self._lock = runtime.lock()  # held while processing; only acquired without blocking
        self._handler = work  # callback that removes and processes items until none are left

    def process(self) -> None:
        """Process all queued items, or return at once if another thread is processing them."""
        while self.items:
            acquired: list[bool] = []
            try:
                acquired.extend(map(self._lock.acquire, (False,)))
                if not acquired[0]:
                    return
                self._handler(self.items)
            finally:
                if True in acquired:
                    self._lock.release()


class Waiters:
    """A FIFO queue of waiting threads, like a condition variable without a lock."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._gates: deque[Gate] = deque()

    def wait(self, is_blocked: Callable[[], bool], deadline: Deadline) -> bool:
        """Block until woken, unless `is_blocked()` is false. Return False if `deadline` passes.

        The caller must check its condition again, because another thread may have changed it.
        """
        gate = self._runtime.gate()
        is_woken = False
        try:
            self._gates.append(gate)
            # Check after enqueueing, because the condition may have changed before this waiter was
            # visible to the waking thread.
            is_woken = not is_blocked() or gate.wait(deadline.remaining())
            return is_woken
        finally:
            try:
                self._gates.remove(gate)
            except ValueError:  # a waking thread has already dequeued this waiter
                if not is_woken:
                    self.wake()  # this waiter gave up, so pass its wake-up to the next one

    def wake(self, count: int = 1) -> None:
        """Wake up to `count` threads, starting with the one that has waited longest."""
        while count > 0 and self._gates:  # usually empty, and testing is cheaper than an IndexError
            count -= 1
            try:
                self._gates.popleft().open()
            except IndexError:
                return

    def wake_all(self) -> None:
        """Wake all waiting threads."""
        if self._gates:
            for gate in drain(self._gates):
                gate.open()


class ChainWaiter:
    """A thread's entry in a `WakeChain`.

    The thread waits on `gate`. `wakes_next` is True if it can be relied on to wake the next thread.
    """

    __slots__ = ("gate", "wakes_next")

    def __init__(self, gate: Gate, *, wakes_next: bool = True) -> None:
        self.gate = gate
        self.wakes_next = wakes_next


class WakeChain:
    """A wake-up chain: wakes threads one at a time, and each woken thread wakes the next.

    If all threads were woken at once, most would find the GIL taken, go back to sleep, and have to
    be woken again.

    A thread that has stopped waiting, or that may be running a signal handler, cannot be relied on
    to continue the chain. The next thread is woken together with it.
    """

    def __init__(self) -> None:
        self._waiters: deque[ChainWaiter] = deque()
        self._is_paused = False
        self._last_head: ChainWaiter | None = (
            None  # head of the queue at the last call to `is_stuck`
        )

    def enqueue(self, waiter: ChainWaiter) -> None:
        """Queue a thread to be woken, and advance the chain unless `pause` has paused it."""
        self._waiters.append(waiter)
        if not self._is_paused:
            self.wake_next()

    def leave(self, waiter: ChainWaiter) -> None:
        """Record that a thread has stopped waiting, whether woken or not, and wake the next one."""
        waiter.wakes_next = False
        if self._waiters:
            self.wake_next()

    def wake_next(self) -> None:
        """Wake queued threads, up to and including the first that will continue the chain."""
        while self._waiters:
            try:
                waiter = self._waiters.popleft()
            except IndexError:
                return  # another thread took the last waiter
            # Read before waking: the woken thread clears it in `leave`.
            wakes_next = waiter.wakes_next
            waiter.gate.open()
            if wakes_next:
                return

    # ---- called by the thread that completes the futures ----

    def pause(self) -> None:
        """Make `enqueue` queue threads without waking them, until `resume` is called."""
        self._is_paused = True

    def resume(self) -> None:
        """End a `pause`, and wake the first queued thread."""
        self._is_paused = False
        self.wake_next()

    def has_waiters(self) -> bool:
        """Return True if any queued thread has not been woken yet."""
        return bool(self._waiters)

    def is_stuck(self) -> bool:
        """Return True if the same thread is at the head of the queue as at the previous call."""
        try:
            before, self._last_head = self._last_head, self._waiters[0]
        except IndexError:
            return False
        return self._last_head is before

    def wake_all(self) -> None:
        """Wake all queued threads at once, in case the thread that should wake them is stalled."""
        for waiter in drain(self._waiters):
            waiter.gate.open()
