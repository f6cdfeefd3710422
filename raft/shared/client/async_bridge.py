"""Run the blocking calls of `raft.shared` from asyncio tasks.

Each call gets its own thread. With a thread pool, tasks that wait for a lock could occupy every
thread and prevent the lock's owner from releasing it. If a task is cancelled, anything that its
call acquires is released again.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from raft.runtime import start_thread

T = TypeVar("T")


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


async def in_thread(work: Callable[[], T], undo: Callable[[T], object] = lambda _: None) -> T:
    """Call `work` on a new thread and return its result.

    If the task is cancelled or the event loop closes before `work` returns, pass the result to
    `undo` instead.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def answer(value: Any, error: BaseException | None) -> None:
        if future.cancelled():
            if error is None:
                start_thread("raft-shared-undo", partial(undo, value))
        elif error is None:
            future.set_result(value)
        else:
            future.set_exception(error)

    def run() -> None:
        value, failure = None, None
        try:
            value = work()
        except BaseException as error:  # noqa: BLE001 - re-raised in the awaiting task
            failure = error
        try:
            loop.call_soon_threadsafe(answer, value, failure)
        except RuntimeError:  # the event loop is closed
            if failure is None:
                undo(value)  # type: ignore[arg-type]  # `work` succeeded, so `value` is a T

    start_thread("raft-shared-call", run)
    return await future


async def acquire_in_thread(
    work: Callable[[Callable[[], bool]], T], undo: Callable[[T], object]
) -> T:
    """Run a blocking acquire on a new thread, and abandon it if the task is cancelled.

    `work` receives a function that returns True once it should stop waiting. If `work` succeeds
    despite the cancellation, its result is passed to `undo`.
    """
    cancelled = threading.Event()
    try:
        return await in_thread(partial(work, cancelled.is_set), undo)
    finally:
        cancelled.set()
