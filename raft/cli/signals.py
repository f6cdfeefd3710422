"""How the `raft` command stops on a signal.

Every command handles the stop signals itself, because Linux discards them for a container's process
1 otherwise. By default a signal raises `Interrupted`, so that the command cleans up as it does for
Ctrl-C. Once they have started, `raft serve` and `raft work` replace that with an orderly shutdown.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from raft.runtime import start_thread
from raft.util.process_one import exit_immediately

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
# Seconds that an interrupted command has to clean up. Docker kills a container after ten.
_CLEANUP_TIMEOUT = 8.0

_original_handlers: dict[int, Any] = {}  # empty unless a command is running
_handlers: list[Callable[[int], None]] = []  # the one function that `_dispatch` calls
_forking_thread = threading.local()


class Interrupted(KeyboardInterrupt):
    """Raised on the main thread when a stop signal arrives."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


def on_stop_signal(handler: Callable[[int], None]) -> None:
    """Call `handler` with the number of each stop signal, until the command ends.

    SIGHUP and SIGQUIT are left alone if they are ignored, or if the application handles them.
    """
    if _original_handlers:
        _handlers[:] = [handler]
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, _dispatch)


def _dispatch(number: int, _: object) -> None:
    _handlers[0](number)


@contextmanager
def interrupt_on_stop_signals() -> Iterator[None]:
    """Raise `Interrupted` in the block at the first stop signal. Only the main thread is affected.

    The process ends at once if the same signal arrives again, or if the cleanup takes too long,
    which happens when it waits for a node that hangs.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []
    has_ended = threading.Event()

    def limit_cleanup(number: int) -> None:
        if not has_ended.wait(_CLEANUP_TIMEOUT):
            os._exit(128 + number)

    def interrupt(number: int) -> None:
        if number in received:
            exit_immediately(number)
        received.append(number)
        if len(received) == 1:  # systemd may send SIGHUP right after SIGTERM
            start_thread("raft-cleanup-timeout", partial(limit_cleanup, number))
            raise Interrupted(number)

    _handlers[:] = [interrupt]
    _original_handlers.update({each: signal.getsignal(each) for each in _STOP_SIGNALS})
    try:
        for number, original in _original_handlers.items():
            # `nohup`, and a shell's `&`, ignore the terminal's signals on purpose.
            if original is not signal.SIG_IGN or number == signal.SIGTERM:
                signal.signal(number, _dispatch)
        yield
    finally:
        has_ended.set()
        _restore_handlers(_STOP_SIGNALS)


def _restore_handlers(numbers: Iterable[int]) -> None:
    for number in numbers:
        if (original := _original_handlers.get(number)) is not None:
            signal.signal(number, original)
    _original_handlers.clear()


def _before_fork() -> None:
    # Python drops a signal that reaches the child before its handlers are restored, so delay it.
    delayed = _STOP_SIGNALS if _original_handlers else ()
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, delayed)


def _after_fork_in_parent() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking_thread.mask)


def _after_fork_in_child() -> None:
    # With the worker's handlers, the processes of a step's pool would survive `Pool.terminate`.
    _restore_handlers([each for each in _STOP_SIGNALS if signal.getsignal(each) is _dispatch])
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking_thread.mask)


os.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
)
