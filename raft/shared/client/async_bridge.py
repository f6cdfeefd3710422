"""Run the blocking calls of `raft.shared` from asyncio tasks.

Each call gets its own thread. With a thread pool, tasks that wait for a lock could occupy every
thread and prevent the lock's owner from releasing it. Only calls that wait for nothing but the
node share the threads of a `CallPool`.

A call's outcome belongs to its thread until the task has resumed and taken it. Completing an
asyncio future does not pass it on, because the task can still be cancelled before it resumes. So
the thread waits until the task has taken the outcome, the task has left the `await` without it, or
the event loop has closed. In the last two cases, the thread releases what the call acquired. No
cleanup runs on the event loop, where a second cancellation could skip it.

A thread that has nothing to release ends without that wait. Otherwise a burst of calls would keep
thousands of threads alive, which take the GIL from the event loop that they are waiting for.
"""

import asyncio
import inspect
import threading
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, NoReturn

from raft.errors import EnqueueTimeoutError
from raft.runtime import THREADS, start_thread
from raft.shared.client import cancellation
from raft.util.effects import CURRENT_REQUEST

# Seconds that a cancelled task waits for its release. A healthy node answers sooner, so the code
# that follows the cancellation finds the lock or item free.
CANCELLED_RELEASE_TIMEOUT = 1.0
_POOL_THREADS = 6

_callback_tasks: set[asyncio.Task[object]] = set()  # an event loop refers to tasks only weakly


def in_event_loop() -> bool:
    """Return True if the calling thread is running an asyncio event loop, so must not block."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def current_task_or_thread() -> object:
    """Return the current asyncio task, or the current thread if no event loop is running.

    Return the thread object rather than its id, because thread ids are reused.
    """
    return asyncio.current_task() if in_event_loop() else threading.current_thread()


def bind_to_loop(callback: Callable[[], object]) -> Callable[[], None]:
    """Return a function through which another thread calls `callback` for the current event loop.

    `callback` runs on that thread. If it returns a coroutine, the coroutine runs on the loop, or on
    the thread if no loop is running.
    """
    loop = asyncio.get_running_loop() if in_event_loop() else None

    def call() -> None:
        result = callback()
        if loop is not None and loop.is_running():
            with suppress(RuntimeError):  # the event loop has just closed
                # Wake the loop in any case: an idle loop does not notice that another thread has
                # called `Task.cancel` or `Event.set`.
                loop.call_soon_threadsafe(_start_if_coroutine, result)
                return
        if inspect.iscoroutine(result):
            asyncio.run(result)

    return call


def _start_if_coroutine(result: object) -> None:
    if inspect.iscoroutine(result):
        task = asyncio.create_task(result)
        _callback_tasks.add(task)
        task.add_done_callback(_callback_tasks.discard)


class _Call[T]:
    """One blocking call, shared by the task that awaits it and the thread that runs it."""

    def __init__(self, wakeup: asyncio.Future[None] | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        self._request = CURRENT_REQUEST.get()
        # This future only wakes the task.
        self._ready = self._loop.create_future() if wakeup is None else wakeup
        self._task_resumed = THREADS.gate()
        self._is_taken = False  # final once `_task_resumed` is open, or the loop is closed
        # The outcome. Both are emptied when the call ends, because tracebacks refer to this object.
        self._values: list[T] = []
        self._errors: list[BaseException] = []
        self.cancellation = cancellation.Cancellation(self._loop.is_closed)

    # ---- on the event loop ----

    async def take_outcome(self) -> T:
        """Wait for the thread, and return its result or raise its error."""
        try:
            await self._ready
            self._is_taken = True
        finally:
            if not self._is_taken:
                self.cancellation.cancel()
                self._drop_outcome()
            self._task_resumed.open()
        if self._errors:
            raise self._errors.pop()
        return self._values.pop()

    def _wake_task(self) -> None:
        if not self._ready.done():
            self._ready.set_result(None)

    def _drop_outcome(self) -> None:
        self._values.clear()
        self._errors.clear()

    # ---- on the thread ----

    def post_outcome(self, work: Callable[[], T]) -> None:
        """Call `work`, and wake the task without waiting for it."""
        try:
            with CURRENT_REQUEST.set(self._request):
                self._values.append(self.cancellation.run(work))
        except BaseException as error:  # noqa: BLE001 - re-raised in the awaiting task
            self._errors.append(error)
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._wake_task)
        if self.cancellation.is_cancelled():
            self._drop_outcome()

    def offer_outcome(self, work: Callable[[], T]) -> bool:
        """Call `work`. Return True once the task has taken the outcome, False if it never will."""
        self.post_outcome(work)
        while not (self._loop.is_closed() or self._task_resumed.wait(cancellation.CHECK_INTERVAL)):
            pass
        if not self._is_taken:
            self._drop_outcome()
        return self._is_taken

    def is_task_stranded(self, wait_for_release: Callable[[float], bool]) -> bool:
        """Block while the task holds a lease. Return True if its loop closes before it finishes.

        Such a task never leaves its `async with` block. A task that finishes without a release has
        passed the lease on, as the inner task of `asyncio.wait_for` does.
        """
        while not wait_for_release(cancellation.CHECK_INTERVAL):
            is_closed = self._loop.is_closed()  # read first, because then the task cannot change
            if self._task is None or self._task.done():
                return False
            if is_closed:
                return True
        return False


async def in_thread[T](
    work: Callable[[], T],
    on_abandoned: Callable[[], object] | None = None,
    *,
    wakeup: asyncio.Future[None] | None = None,
) -> T:
    """Call `work` on a new thread and return its result.

    The thread starts before the task first suspends, so a cancellation cannot prevent a release. It
    only interrupts the queries of `work`. If the task does not get the result or the error, the
    thread calls `on_abandoned` after `work`.

    `wakeup` is a new future for the task to wait on. Setting an exception on it abandons the call
    as a cancellation does, and raises that exception in the task.
    """
    call = _Call[T](wakeup)
    if on_abandoned is None:
        start_thread("raft-shared-call", partial(call.post_outcome, work))
    else:
        start_thread("raft-shared-call", lambda: call.offer_outcome(work) or on_abandoned())
    return await call.take_outcome()


class CallPool:
    """Executes short calls in order of arrival, on a few threads that end when they are idle.

    Any event loop may use the pool. A call that is cancelled before it begins has no effect.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may end a call on any thread
        # The work of each call, and the `THREADS.elapsed` time at which it is overdue.
        self._queue: OrderedDict[_Call[Any], tuple[Callable[[], Any], float]] = OrderedDict()
        self._threads = 0

    async def call[T](self, work: Callable[[], T], timeout: float | None) -> T:
        """Call `work` with the task's context variables, and return its result.

        A burst may take any time while the node keeps answering. But when a call times out, those
        that have been queued for `timeout` seconds fail with `EnqueueTimeoutError`.
        """
        call, due = _Call[T](), inf if timeout is None else THREADS.elapsed() + timeout
        try:
            with self._lock:
                self._queue[call] = partial(copy_context().run, self._watch, call, work), due
                if self._threads < _POOL_THREADS:
                    start_thread("raft-shared-pool", self._run)
                    self._threads += 1
            return await call.take_outcome()
        finally:
            with self._lock:
                self._queue.pop(call, None)

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._queue:
                    self._threads -= 1
                    return
                call, (work, _) = self._queue.popitem(last=False)
            if not call.cancellation.is_cancelled():
                call.post_outcome(work)

    def _watch[T](self, call: _Call[T], work: Callable[[], T]) -> T:
        try:
            return call.cancellation.run(work)  # the task's context lacks the cancellation
        except TimeoutError:
            with self._lock:
                now = THREADS.elapsed()
                overdue = [each for each, (_, due) in self._queue.copy().items() if due <= now]
                for each in overdue:
                    self._queue.pop(each, None)
            for each in overdue:
                each.post_outcome(_raise_not_sent)
            raise


def _raise_not_sent() -> NoReturn:
    raise EnqueueTimeoutError(
        "the request was not sent, because earlier requests have timed out. See `raft doctor`"
    )


async def release_in_thread(release: Callable[[], object], error: object) -> None:
    """Call `release` on a new thread, at the end of a block that raised `error`, or None.

    A task is cancelled only once, so nothing would interrupt this wait while the node hangs. After
    a cancellation, wait only briefly, and let the thread finish in the background.
    """
    if isinstance(error, asyncio.CancelledError):
        with suppress(TimeoutError):
            async with asyncio.timeout(CANCELLED_RELEASE_TIMEOUT):
                await in_thread(release)
    else:
        await in_thread(release)


async def acquire_in_thread[T](
    acquire: Callable[[Callable[[], bool]], T],
    release: Callable[[T], object],
    wait_for_release: Callable[[T, float], bool],
) -> T:
    """Acquire a lease on a new thread, which releases it unless the task gets it and can go on.

    `acquire` receives a function that returns True once it should stop waiting. `wait_for_release`
    blocks for up to the given seconds, and returns True once the lease has been released.
    """
    call = _Call[T]()
    acquired: list[T] = []

    def work() -> T:
        acquired.append(acquire(call.cancellation.is_cancelled))
        return acquired[0]

    def run() -> None:
        is_taken = call.offer_outcome(work)
        for lease in acquired:
            if not is_taken or call.is_task_stranded(partial(wait_for_release, lease)):
                release(lease)

    start_thread("raft-shared-call", run)
    return await call.take_outcome()
