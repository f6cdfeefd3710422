"""Ends the queries of a background thread once nobody needs their results.

A query changes nothing, so it can be dropped at any time, and the node then removes a long poll
from its waiters. A command is never interrupted, because its thread must learn the outcome in order
to release what the command acquired.
"""

from collections.abc import Callable
from contextvars import ContextVar

from raft.futures import wait_override
from raft.runtime import THREADS, Deadline, Gate

CHECK_INTERVAL = 0.5
"""Seconds between checks for a cancellation that nothing announces, such as a closed event loop."""

_current: ContextVar[Cancellation | None] = ContextVar("raft.shared cancellation", default=None)


class QueryCancelled(BaseException):
    """Unwinds a cancelled thread. It is not an `Exception`, so that no retry loop catches it."""


class Cancellation:
    """The cancellation state of one background thread."""

    def __init__(self, is_abandoned: Callable[[], bool]) -> None:
        """Count as cancelled after `cancel`, or once `is_abandoned`, which is polled, is true."""
        self._is_abandoned = is_abandoned
        self._is_cancelled = False
        self._gate: Gate | None = None  # the gate of the thread's latest wait

    def cancel(self) -> None:
        """Interrupt the thread's current and future queries. Any thread may call this."""
        self._is_cancelled = True
        if (gate := self._gate) is not None:
            gate.open()

    def is_cancelled(self) -> bool:
        return self._is_cancelled or self._is_abandoned()

    def run[T](self, work: Callable[[], T]) -> T:
        """Call `work`. After a cancellation, its queries raise `QueryCancelled`."""
        token = _current.set(self)
        try:
            return work()
        finally:
            _current.reset(token)

    def check(self) -> None:
        if self.is_cancelled():
            raise QueryCancelled

    def wait(self, gate: Gate, timeout: float | None) -> None:
        """Wait like `Gate.wait`, but raise `QueryCancelled` upon cancellation."""
        self._gate, deadline = gate, Deadline(THREADS, timeout)
        self.check()
        is_over = False
        while not is_over:
            left = deadline.remaining()
            is_open = gate.wait(CHECK_INTERVAL if left is None else min(left, CHECK_INTERVAL))
            is_over = is_open or deadline.is_over()
            self.check()


def call_cancellably[T](read: Callable[[], T]) -> T:
    """Call `read`, which must change nothing, and interrupt it if this thread is cancelled."""
    if (cancellation := _current.get()) is None:
        return read()
    cancellation.check()
    token = wait_override.set(cancellation.wait)
    try:
        return read()
    finally:
        wait_override.reset(token)
