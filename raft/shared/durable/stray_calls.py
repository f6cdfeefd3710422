"""Reports a step or wait that is called on a thread without an execution context.

The call raises `StepError`, but a thread pool keeps that error in a future that nobody may read.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from raft.logs import get_logger
from raft.shared.durable import source
from raft.shared.durable.context import ExecutionContext
from raft.shared.durable.results import StepError

_log = get_logger(__name__)

observers: list[Callable[[str], object]] = []
"""Called with the advice for each stray call, on the thread of that call."""


def report_stray_call(error: StepError) -> None:
    """Log the error of a call without a context, and fail the run if it is certain which one."""
    thread = threading.current_thread()
    if thread is threading.main_thread():
        return
    _log.error("call was not executed thread=%s: %s", thread.name, error)
    for observer in observers.copy():
        observer(str(error))
    if isinstance(context := source.find_thread_starter(), ExecutionContext):
        context.note_stray_call(error)
