"""How the `raft` command stops on a signal.

Every command handles the stop signals itself, because Linux discards them for a container's process
1 otherwise. By default a signal raises `Interrupted`, so that the command cleans up as it does for
Ctrl-C. Once they have started, `raft serve` and `raft work` replace that with an orderly shutdown.
"""

import _thread
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from raft.runtime import start_thread
from raft.util import system
from raft.util.process_one import exit_immediately

# Seconds that an interrupted command has to clean up. Docker kills a container after ten.
_CLEANUP_TIMEOUT = 8.0
_WAKE_INTERVAL = 0.05  # seconds between two attempts to wake the main thread

_original_handlers: dict[int, Any] = {}  # empty unless a command is running
_handlers: list[Callable[[int], None]] = []  # the one function that `_dispatch` calls
_wakers: list[_MainThreadWaker] = []  # empty unless a command is running
_forking_thread = threading.local()


class Interrupted(KeyboardInterrupt):
    """Raised on the main thread when a stop signal arrives."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


class _MainThreadWaker:
    """Interrupts a blocked main thread after a stop signal, so that the signal's handler runs.

    Python only records a signal when it arrives, and the main thread calls the handler later. If
    the signal arrives just before the main thread blocks, or on another thread, nothing ends the
    wait. Timeouts would not cover the application's code, such as its imports. So a thread learns
    of each signal through `signal.set_wakeup_fd`, and sends `wake_signal` until the main thread
    has run its handlers. Repeating the stop signal itself would count as a second request to stop.
    """

    def __init__(self, wake_signal: int) -> None:
        self._wake_signal = wake_signal
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._is_awake = False  # not an `Event`, because a signal handler must take no lock
        self._closed = threading.Event()
        self._original_handler = signal.signal(self._wake_signal, self._on_wake_signal)
        self.listen()
        # A `threading.Thread` fails at its end if the application patches with gevent meanwhile.
        _thread.start_new_thread(self._run, ())

    def listen(self) -> None:
        """Become Python's wakeup descriptor, unless the application has set its own."""
        _swap_wakeup_descriptor(-1, self._writer.fileno())

    def close(self, *, is_forked_child: bool = False) -> None:
        """Restore the signal settings, and let the thread end. Main thread only."""
        _swap_wakeup_descriptor(self._writer.fileno(), -1)
        if self._has_handler():
            signal.signal(self._wake_signal, self._original_handler or signal.SIG_DFL)
        self._writer.close()
        if is_forked_child:  # the thread does not exist here, and may have held the event's lock
            self._reader.close()
        else:
            self._closed.set()

    def _has_handler(self) -> bool:
        return signal.getsignal(self._wake_signal) == self._on_wake_signal

    def _on_wake_signal(self, *_: object) -> None:
        self._is_awake = True

    def _run(self) -> None:
        self._reader.settimeout(None)  # the application may have set a default timeout
        with self._reader, suppress(OSError):
            while numbers := self._reader.recv(64):
                if any(number in system.STOP_SIGNALS for number in numbers):
                    self._wake()

    def _wake(self) -> None:
        self._is_awake = False
        while not self._closed.wait(_WAKE_INTERVAL) and self._has_handler() and not self._is_awake:
            os.kill(os.getpid(), self._wake_signal)  # the kernel prefers the main thread


def _swap_wakeup_descriptor(expected: int, new: int) -> None:
    """Set Python's wakeup descriptor to `new` if it is `expected`. -1 stands for none."""
    if (found := signal.set_wakeup_fd(new, warn_on_full_buffer=False)) != expected:
        signal.set_wakeup_fd(found, warn_on_full_buffer=False)


def on_stop_signal(handler: Callable[[int], None]) -> None:
    """Call `handler` with the number of each stop signal, until the command ends.

    SIGHUP and SIGQUIT are left alone if they are ignored, or if the application handles them.
    """
    if _original_handlers:
        _handlers[:] = [handler]
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, _dispatch)
        for waker in _wakers:
            waker.listen()  # an event loop may have removed the descriptor during the imports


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
    _original_handlers.update({each: signal.getsignal(each) for each in system.STOP_SIGNALS})
    try:
        if system.WAKE_SIGNAL is not None:
            _wakers.append(_MainThreadWaker(system.WAKE_SIGNAL))
        for number, original in _original_handlers.items():
            # `nohup`, and a shell's `&`, ignore the terminal's signals on purpose.
            if original is not signal.SIG_IGN or number == signal.SIGTERM:
                signal.signal(number, _dispatch)
        yield
    finally:
        has_ended.set()
        _restore_handlers(system.STOP_SIGNALS)
        while _wakers:
            _wakers.pop().close()


def _restore_handlers(numbers: Iterable[int]) -> None:
    for number in numbers:
        if (original := _original_handlers.get(number)) is not None:
            signal.signal(number, original)
    _original_handlers.clear()


def _before_fork() -> None:
    # Python drops a signal that reaches the child before its handlers are restored, so delay it.
    delayed = system.STOP_SIGNALS if _original_handlers else ()
    _forking_thread.mask = system.set_blocked_signals(delayed, add=True)


def _after_fork_in_parent() -> None:
    system.set_blocked_signals(_forking_thread.mask)


def _after_fork_in_child() -> None:
    # With the worker's handlers, the processes of a step's pool would survive `Pool.terminate`.
    _restore_handlers([each for each in system.STOP_SIGNALS if signal.getsignal(each) is _dispatch])
    while _wakers:
        _wakers.pop().close(is_forked_child=True)
    system.set_blocked_signals(_forking_thread.mask)


system.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
)
