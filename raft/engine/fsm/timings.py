"""The latest durations of the state machine's methods that grow with its state."""

import math
from collections.abc import Iterator
from contextlib import contextmanager

from raft.runtime import THREADS, Runtime

_METHODS = ("snapshot", "persist", "restore", "digest")


class Timings:
    """The thread that calls a method records it. Any thread may read."""

    def __init__(self, runtime: Runtime = THREADS) -> None:
        self.now = runtime.monotonic
        self.seconds = dict.fromkeys(_METHODS, 0.0)
        self.stalls = dict.fromkeys(_METHODS, 0.0)  # how long that call has stalled the process
        self._spans = dict.fromkeys(_METHODS, (-math.inf, -math.inf))

    @contextmanager
    def timing(self, method: str) -> Iterator[None]:
        """Record the duration of the block, which calls `method`."""
        began = self.now()
        self._spans[method], self.stalls[method] = (began, math.inf), 0.0
        try:
            yield
        finally:
            self._spans[method], self.seconds[method] = (began, self.now()), self.now() - began

    def running_since(self, method: str) -> float | None:
        """Return when the current call of `method` began, or None if there is none."""
        began, ended = self._spans[method]
        return began if ended == math.inf else None

    def ran_until(self, method: str, longest: float) -> float:
        """Return when the latest call of `method` ended, but at most `longest` after its start."""
        began, ended = self._spans[method]
        return min(ended, began + longest)

    def blame(self, seconds: float) -> str:
        """Return the method that ran for most of a stall that has just ended, or ""."""
        now = self.now()
        for method, (began, ended) in self._spans.items():
            if min(ended, now) - max(began, now - seconds) > seconds / 2:
                self.stalls[method] = seconds
                return method
        return ""
