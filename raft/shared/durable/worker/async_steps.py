"""Runs the async steps of this process on one event loop, which lasts as long as the process.

An async client keeps its connections on the loop that opened them. With a new loop for each step, a
shared client would send its request and then fail with "Event loop is closed".
"""

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from contextvars import ContextVar, copy_context
from typing import Any

from raft.logs import get_logger
from raft.runtime import start_thread
from raft.shared.client.async_bridge import in_event_loop
from raft.shared.durable.worker.step_threads import StepLoop, StepThread, current_step_thread

_log = get_logger(__name__)


_START_TIMEOUT = 1.0  # seconds that a step waits for a blocked loop before it uses its own

ASYNC_STEP_SCOPES: list[Callable[[], AbstractAsyncContextManager[object]]] = []
"""Context managers that are entered around each async step, like middleware around a request."""

_step_executor: ContextVar[ThreadPoolExecutor] = ContextVar("raft.shared step executor")
_loops: dict[int, _SharedLoop] = {}  # by process id, because a forked child needs its own


def run_async_step[T](coroutine: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
    """Run a step's coroutine with the caller's context variables, and block until it has ended.

    After `timeout` seconds, cancel the coroutine and raise `TimeoutError`. Like `asyncio.run`, this
    also waits for the step's `to_thread` calls, so that none of them acts after the step.
    """
    step = _run_in_scopes(coroutine, timeout)
    if _has_green_threads():
        return asyncio.run(step)
    loop = _loops.get(os.getpid()) or _loops.setdefault(os.getpid(), _SharedLoop())
    submission = _Submission(step)
    try:
        if loop.start(submission):
            return submission.wait()
    except BaseException:
        loop.cancel(submission)  # the caller may have been interrupted, for example by Ctrl-C
        submission.thread.release()
        submission.thread.serve()  # the loop may already be waiting for a callback
        raise
    if not in_event_loop():
        return asyncio.run(step)
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(copy_context().run, asyncio.run, step).result()


async def _run_in_scopes[T](coroutine: Coroutine[Any, Any, T], timeout: float | None) -> T:
    async with AsyncExitStack() as stack:
        stack.callback(coroutine.close)  # it is never awaited if a scope fails to open
        for scope in ASYNC_STEP_SCOPES:
            await stack.enter_async_context(scope())
        try:
            async with asyncio.timeout(timeout) as limit:
                result = await coroutine
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise TimeoutError(f"the step did not finish within {timeout:g} seconds") from error
    return result


def _has_green_threads() -> bool:
    """Return True under gevent, where a lasting loop would seem to run in every greenlet."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


class _Submission[T]:
    """One async step on its way from the calling thread to the shared loop."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self.coroutine = coroutine
        self.task: asyncio.Task[T] | None = None
        self.is_withdrawn = False
        self.has_started = threading.Event()
        self.thread = StepThread()
        self.is_from_event_loop = in_event_loop()  # such a thread cannot run another loop's tasks
        self.executor = ThreadPoolExecutor(thread_name_prefix="asyncio")

    def wait(self) -> T:
        """Block until the step and its threads have ended. Return its result or raise its error."""
        self.thread.serve()
        self.executor.shutdown()
        assert self.task is not None
        return self.task.result()


class _ExecutorPerStep(ThreadPoolExecutor):
    """The shared loop's default executor. It passes each call on to the calling step's own pool.

    In one small pool, steps that wait for each other in `to_thread` would deadlock.
    """

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        # A task that outlives its step finds that step's pool shut down.
        with suppress(LookupError, RuntimeError):
            return _step_executor.get().submit(fn, *args, **kwargs)
        return super().submit(fn, *args, **kwargs)


class _SharedLoop:
    """An event loop on a daemon thread, both created on first use. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # guards the attributes, and the start of a submission
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_blocked = False  # a submission has timed out, and the loop has not reached it yet

    def start(self, submission: _Submission[Any]) -> bool:
        """Start a step on the loop. Return False if the loop is blocked and will not run it."""
        with self._lock:
            loop = self._loop = self._loop or _start_loop()
            if self._is_blocked or (in_event_loop() and asyncio.get_running_loop() is loop):
                return False
        loop.call_soon_threadsafe(self._create_task, submission)
        submission.has_started.wait(_START_TIMEOUT)
        with self._lock:
            if submission.task is not None:
                return True
            submission.is_withdrawn = self._is_blocked = True
        _log.warning(
            "an async step is blocking the event loop, so other steps use their own loops until it"
            " ends. Move blocking calls to asyncio.to_thread, or make the step a plain def"
        )
        return False

    def cancel(self, submission: _Submission[Any]) -> None:
        """Cancel a step, unless it has already ended."""
        with self._lock:
            submission.is_withdrawn, task = True, submission.task
        if task is not None and not task.done():
            task.get_loop().call_soon_threadsafe(task.cancel)

    def _create_task(self, submission: _Submission[Any]) -> None:
        """Called on the loop's thread, in a copy of the submitting thread's context."""
        with self._lock:
            self._is_blocked = False
            if submission.is_withdrawn:
                return
            _step_executor.set(submission.executor)
            current_step_thread.set(None if submission.is_from_event_loop else submission.thread)
            # Not `create_task`: an eager task factory would run the step under the lock.
            submission.task = asyncio.Task(submission.coroutine)
        submission.task.add_done_callback(lambda _: submission.thread.release())
        submission.has_started.set()


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = StepLoop()
    loop.set_default_executor(_ExecutorPerStep(thread_name_prefix="asyncio"))

    def run() -> None:
        asyncio.set_event_loop(loop)
        while True:
            # A task that raises one of these also stops the loop. The task keeps the error.
            with suppress(SystemExit, KeyboardInterrupt):
                loop.run_forever()

    start_thread("async-steps", run)
    return loop
