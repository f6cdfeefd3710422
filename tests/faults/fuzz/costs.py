"""Measure how long one fuzz input blocks other threads, and how much memory it uses.

A call into C holds the GIL until it returns, so the longest such call is the longest stall of all
other threads. It is measured in this thread's CPU time, to exclude other load on the machine.
"""

import gc
import sys
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from raft.testing import manual

LONGEST_STALL = 0.05  # seconds
MEMORY_FACTOR = 60  # bytes that one byte received may cost, as decoded CBOR
MEMORY_BASE = 1 << 20  # bytes that a connection may cost whatever comes in

# These run other code, or give the lock back while they wait.
_OTHERS = (
    "switch",
    "throw",
    "start",
    "wait",
    "acquire",
    "poll",
    "recv_into",
    "send",
    "do_handshake",
)

_earlier_tasks: list[manual.ManualTask] = []  # must stay alive, as in `manual._STARTED`


class Costs:
    """The largest costs of all inputs that were measured."""

    def __init__(self, stall_limit: float = LONGEST_STALL) -> None:
        self.stall_limit = stall_limit  # seconds
        self.longest_stall = 0.0  # seconds
        self.stalled_by = ""
        self.peak_memory = 0  # bytes, of one input

    def __str__(self) -> str:
        return (
            f"longest_stall={self.longest_stall * 1e3:.1f}ms ({self.stalled_by})"
            f" peak_memory={self.peak_memory / 1e6:.1f}MB"
        )

    @contextmanager
    def measuring_time(self) -> Iterator[None]:
        """Find the longest call into C."""
        begun: dict[int, float] = {}  # by frame: each is in one call at a time

        def look(frame: FrameType, event: str, function: Any) -> None:
            if event == "c_call":
                begun[id(frame)] = time.thread_time()
            elif event in ("c_return", "c_exception"):
                seconds = time.thread_time() - begun.pop(id(frame), time.thread_time())
                if seconds > self.longest_stall and function.__name__ not in _OTHERS:
                    self.longest_stall, self.stalled_by = seconds, function.__qualname__

        gc.freeze()  # a collection that the input causes looks at what came with it alone
        sys.setprofile(look)
        try:
            yield
        finally:
            sys.setprofile(None)
            gc.unfreeze()

    @contextmanager
    def measuring_memory(self) -> Iterator[None]:
        """Find the most memory that was in use at a time."""
        # This set holds the tasks of all abandoned nodes, so resizing it can take megabytes.
        _earlier_tasks.extend(manual._STARTED)
        manual._STARTED.clear()
        tracemalloc.start()
        try:
            yield
            self.peak_memory = max(self.peak_memory, tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
