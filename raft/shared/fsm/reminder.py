"""A timer that calls a function on its own thread, shortly after each request."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from raft.runtime import THREADS, start_thread

_IDLE_SECONDS = 1.0  # the thread ends after this time without a request


class Reminder:
    """Requests that arrive during one delay share its call. Thread-safe."""

    def __init__(self, thread_name: str, delay: float, call: Callable[[], None]) -> None:
        self._thread_name, self._delay, self._call = thread_name, delay, call
        self._wakeup = THREADS.gate()
        self._lock = threading.Lock()  # guards the next two attributes
        self._is_requested = self._has_thread = False

    def request(self) -> None:
        """Schedule a call of the function, at most `delay` seconds from now."""
        with self._lock:
            if not self._has_thread:
                start_thread(self._thread_name, self._run)
            elif not self._is_requested:
                self._wakeup.open()
            self._is_requested = self._has_thread = True

    def _run(self) -> None:
        # Starting a thread for each request would cost more than applying a command does.
        while True:
            time.sleep(self._delay)
            self._is_requested = False  # first, so that a later request gets a call of its own
            self._call()
            self._wakeup.wait(_IDLE_SECONDS)
            with self._lock:
                if not self._is_requested:
                    self._has_thread = False
                    return
