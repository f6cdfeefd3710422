"""Blocking calls for tasks of asyncio.

Each call that is under way has a thread of its own. With a pool, those who wait for a lock could
keep its owner from giving it back. A task that is cancelled leaves nothing taken.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from raft.runtime import start_thread

T = TypeVar("T")


def runs_loop() -> bool:
    """Tell whether this thread runs an event loop, which stands still while the thread waits."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def who_runs() -> object:
    """Return the calling task, or else the thread. Thread ids won't do, as they are reused."""
    return asyncio.current_task() if runs_loop() else threading.current_thread()


async def in_thread(work: Callable[[], T], undo: Callable[[T], object] = lambda _: None) -> T:
    """Do something on a thread of its own; undo it if nobody waits for it any more."""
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
        value, problem = None, None
        try:
            value = work()
        except BaseException as error:  # noqa: BLE001 - it is the task's
            problem = error
        try:
            loop.call_soon_threadsafe(answer, value, problem)
        except RuntimeError:  # the loop has ended
            if problem is None:
                undo(value)  # type: ignore[arg-type]  # it is what `work` has returned

    start_thread("raft-shared-call", run)
    return await future


async def take(work: Callable[[Callable[[], bool]], T], undo: Callable[[T], object]) -> T:
    """Take something that may be long in coming; a cancelled task does not get it.

    `work` is told by a function whether it is over.
    """
    is_over = threading.Event()
    try:
        return await in_thread(partial(work, is_over.is_set), undo)
    finally:
        is_over.set()
