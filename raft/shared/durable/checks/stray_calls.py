"""Reports the steps and waits that are called on another thread, in a fork, or by the collector.

A new thread has no execution context, and a forked process has only a copy. Such a call is logged
even if it raises `StepError`, because a pool keeps that error in a future that nobody may read.
"""

import threading
from collections.abc import Callable
from functools import lru_cache, partial
from operator import methodcaller
from typing import NoReturn

from raft.logs import flush, get_logger
from raft.shared.durable.context import ExecutionContext
from raft.shared.durable.replay import frames
from raft.shared.durable.results import StepError

_log = get_logger(__name__)

_FLUSH_TIMEOUT = 1.0  # seconds; a forked process usually exits without writing its queued records
_PROCESS_POOLS = "multiprocessing.pool", "concurrent.futures.process"

observers: list[Callable[[str], object]] = []
"""Called with the advice for each stray call, on the thread of that call."""


class _Collector(threading.local):
    """The collector's state on one thread. Reading `start` or `stop` records that phase."""

    is_running = False
    start = property(methodcaller("__setattr__", "is_running", True))
    stop = property(methodcaller("__setattr__", "is_running", False))


_collector = _Collector()
# The collector calls this with `(phase, info)`. It runs only built-in code. A Python function would
# run pending signal handlers, and the collector would discard their `KeyboardInterrupt`.
note_collection = partial(getattr, _collector)


def is_collecting_garbage() -> bool:
    """Return True if the cyclic garbage collector is running on the calling thread.

    It may close a generator that a suspended run has left behind, in the middle of another run.
    """
    return _collector.is_running


def report_stray_call(error: StepError) -> None:
    """Log the error of a call without a context."""
    thread = threading.current_thread()
    if thread is threading.main_thread():
        return
    _log.error("call was not executed thread=%s: %s", thread.name, error)
    for observer in observers.copy():
        observer(str(error))


def check_direct_call(function_name: str) -> None:
    """Warn of a step in a direct call, if a run may have started the thread that makes it."""
    if threading.current_thread() is not threading.main_thread() and frames.is_any_run_executing():
        _warn_of_direct_call(function_name)


@lru_cache(maxsize=256)
def _warn_of_direct_call(function_name: str) -> None:
    _log.warning(
        "a durable function was called directly on a thread without a run, so its steps are not"
        " recorded, and have new keys each time. Use start() or start_many() instead of a thread"
        " pool function=%s",
        function_name,
    )


def refuse_call_in_fork() -> NoReturn:
    """Raise `StepError` for a step, start or wait in a process that a durable function forked."""
    error = StepError(
        "a process that a durable function has forked cannot call steps, start children or wait."
        " Use the process pool inside a step"
    )
    _log.error("call was not executed: %s", error)
    flush(_FLUSH_TIMEOUT)
    raise error


def check_key_in_fork(context: ExecutionContext) -> None:
    """Raise or warn when a forked process reads the key of the step `context`."""
    advice = "Read step_key() before you use the pool, and pass it on with the id of each item"
    is_inner_step = context.called_as is not None and context.called_as[0].is_forked
    if is_inner_step and frames.is_called_from(*_PROCESS_POOLS):
        error = StepError(f"the processes of a pool would give their steps the same keys. {advice}")
        _log.error("step_key() failed: %s", error)
        flush(_FLUSH_TIMEOUT)
        raise error
    _log.warning(
        "a forked process has the key of the step that forked it, also when it works for a later"
        " step. %s key=%s",
        *(advice, context.key_prefix),
    )
    flush(_FLUSH_TIMEOUT)
