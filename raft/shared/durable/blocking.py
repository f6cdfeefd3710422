"""Tells a worker when one of its steps blocks in `Run.result`.

The awaited run may need a thread of the same worker. Without a spare thread, as many such steps as
the worker has threads would wait forever.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

WaitHandler = Callable[[int], AbstractContextManager[None]]

wait_handler: ContextVar[WaitHandler | None] = ContextVar("raft.shared wait handler", default=None)
"""Set by a worker for the duration of each attempt."""

process_wait_handlers: list[WaitHandler] = []
"""The handler for all other threads, if the process is nothing but a worker.

The threads of a step's pool do not inherit context variables. In a web server, they cannot be told
from the threads that serve requests.
"""


def is_in_worker() -> bool:
    """Return True if blocking the calling thread may take a thread from a worker."""
    return wait_handler.get() is not None or bool(process_wait_handlers)


def waiting_for_run(number: int) -> AbstractContextManager[None]:
    """Return a context manager for a block that waits for the run `number` to end.

    It does nothing outside a worker. It raises `StepError` if too many steps are waiting.
    """
    handler = wait_handler.get() or next(iter(process_wait_handlers), None)
    return nullcontext() if handler is None else handler(number)
