"""An event loop that runs the tasks of each async step on the thread that called the step.

A step may rely on its function's thread: on a `threading.local`, a reentrant lock, or an SQLite
connection. That thread is idle during the step, so the loop passes the step's callbacks to it, and
waits for each of them. The callbacks of a loop therefore still run one at a time.
"""

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, ContextVar
from functools import partial
from queue import SimpleQueue
from typing import Any

current_step_thread: ContextVar[StepThread | None] = ContextVar("raft.shared step thread")


class StepThread:
    """The thread that waits for one async step, and runs that step's callbacks meanwhile."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # nothing is queued after the end marker, which is None
        self._calls: SimpleQueue[tuple[Callable[[], object], Future[None]] | None] = SimpleQueue()
        self._is_released = False

    def serve(self) -> None:
        """Run the step's callbacks on the calling thread until `release` is called."""
        while (item := self._calls.get()) is not None:
            call, done = item
            try:
                call()
            except BaseException as error:  # noqa: BLE001 - the loop's thread raises it again
                done.set_exception(error)
            else:
                done.set_result(None)
        self._calls.put(None)  # so that a further call returns, too

    def release(self) -> None:
        """End `serve`. Tasks that outlive the step then run on the loop's own thread."""
        with self._lock:
            self._is_released = True
            self._calls.put(None)

    def run_callback(self, callback: Callable[[], object]) -> None:
        """Run a callback on the step's thread, and wait for it. Called on the loop's thread."""
        done: Future[None] = Future()
        call = partial(_run_in_loop, asyncio.get_running_loop(), sys.get_asyncgen_hooks(), callback)
        with self._lock:
            if is_served := not self._is_released:
                self._calls.put((call, done))
        if is_served:
            done.result()
        else:
            callback()


def _run_in_loop(loop: asyncio.AbstractEventLoop, hooks: Any, call: Callable[[], object]) -> None:
    """Make a call with the state that `run_forever` sets up for the loop's own thread."""
    own_hooks = sys.get_asyncgen_hooks()
    try:
        asyncio._set_running_loop(loop)
        sys.set_asyncgen_hooks(*hooks)
        call()
    finally:
        sys.set_asyncgen_hooks(*own_hooks)
        asyncio._set_running_loop(None)


class StepLoop(asyncio.SelectorEventLoop):
    """Runs each callback on the thread that `current_step_thread` names in its context."""

    def call_soon(  # type: ignore[override]  # the base class has variadic generics
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback. A task schedules each of its steps here, with its own context."""
        if context is None or (thread := context.get(current_step_thread)) is None:
            return super().call_soon(callback, *args, context=context)
        call = partial(context.run, callback, *args)
        return super().call_soon(thread.run_callback, call, context=Context())

    def _check_thread(self) -> None:
        """Let the threads of steps use the loop in asyncio's debug mode."""
