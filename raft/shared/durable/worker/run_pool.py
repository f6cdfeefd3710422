"""The threads of a worker that execute runs, and the count of those that are free.

A worker claims a run only for a free thread, so no run waits behind another, and a crash costs a
try only to runs that were about to begin.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence

from raft.runtime import THREADS, Gate, start_thread
from raft.shared.durable.replay.execution import Attempt


class RunPool:
    """Hands claimed runs to threads. Thread-safe."""

    def __init__(self, execute: Callable[[Attempt], None]) -> None:
        self._execute = execute
        self._lock = threading.Lock()  # guards all of the following
        self._thread_count = self._wanted_threads = 0
        self._owned: set[Attempt] = set()  # from the claim until the report has been applied
        self._reserved = 0  # by how many runs the commands in flight may increase `_owned`
        self._reserved_at: dict[int, float] = {}  # when each of these began, by sending thread
        self._unstarted: deque[Attempt] = deque()
        self._idle: list[Gate] = []
        self._is_waking = False  # True until the idle thread that was woken last has looked around
        self._is_closed = False
        self.is_drained = threading.Event()
        """Set once the pool is closed and owns no run."""

    def run_numbers(self) -> list[int]:
        """Return the numbers of the runs that this worker owns."""
        with self._lock:
            return [attempt.run.number for attempt in self._owned]

    def has_reservation_before(self, time: float) -> bool:
        """Return True if a command that began before a `THREADS.elapsed` time is unanswered."""
        with self._lock:
            return any(began < time for began in self._reserved_at.values())

    def resize(self, count: int, *, is_spare: bool = False) -> None:
        """Start threads until there are `count`, or let the surplus ones end when they are free."""
        with self._lock:
            self._wanted_threads = 0 if self._is_closed else count
            while self._thread_count < self._wanted_threads:
                name = "spare" if is_spare else self._thread_count
                start_thread(f"raft-worker-{name}", self._serve)
                self._thread_count += 1
            self._wake_one()

    def close(self) -> None:
        """Reserve no more threads, and let each one end when no claimed run is left for it."""
        with self._lock:
            self._is_closed, self._wanted_threads = True, 0
            self._wake_one()

    def has_free_thread(self) -> bool:
        """Return True if `reserve` would now get a thread."""
        return self._free_threads() > 0

    def is_idle(self) -> bool:
        """Return True if the worker owns no run, and is claiming none."""
        return not (self._owned or self._reserved)

    def has_several_runs(self) -> bool:
        """Return True if the worker owns more than one run, or is claiming another."""
        return len(self._owned) + max(self._reserved, 0) > 1

    def _free_threads(self) -> int:
        return min(self._thread_count, self._wanted_threads) - len(self._owned) - self._reserved

    def reserve(self, reported: int, most: int | None = None) -> int:
        """Reserve the threads that are free once `reported` runs are released, and count them."""
        with self._lock:
            free = max(0, self._free_threads() + reported)
            count = free if most is None else min(free, most)
            self._reserved += count - reported
            self._reserved_at[threading.get_ident()] = THREADS.elapsed()
            return count

    def cancel(self, reserved: int, reported: int) -> None:
        """End a reservation whose command has failed."""
        with self._lock:
            self._reserved -= reserved - reported
            del self._reserved_at[threading.get_ident()]
            self._wake_one()

    def settle(self, reserved: int, reported: Sequence[Attempt], claimed: list[Attempt]) -> None:
        """End a reservation: release the runs that were reported, and begin the claimed ones."""
        with self._lock:
            self._reserved -= reserved - len(reported)
            del self._reserved_at[threading.get_ident()]
            self._owned.difference_update(reported)
            self._owned.update(claimed)
            self._unstarted += claimed
            self._wake_one()

    def _has_surplus_thread(self) -> bool:
        return self._thread_count > max(self._wanted_threads, len(self._owned) + self._reserved)

    def _wake_one(self) -> None:
        """Wake a thread if there is something to do. That thread wakes the next.

        If runs are short, the first thread has executed all of them before the second is awake.
        """
        if self._is_closed and not (self._owned or self._reserved):
            self.is_drained.set()
        if self._idle and not self._is_waking and (self._unstarted or self._has_surplus_thread()):
            self._is_waking = True
            self._idle.pop().open()

    def _serve(self) -> None:
        gate = THREADS.gate()
        while (attempt := self._take(gate)) is not None:
            self._execute(attempt)
            del attempt  # an idle thread must not keep the run's data alive

    def _take(self, gate: Gate) -> Attempt | None:
        """Wait for a run. Return None if this thread must end."""
        was_woken = False
        while True:
            with self._lock:
                self._is_waking &= not was_woken
                if self._unstarted or self._has_surplus_thread():
                    attempt = self._unstarted.popleft() if self._unstarted else None
                    self._thread_count -= attempt is None
                    self._wake_one()
                    return attempt
                self._idle.append(gate)
            was_woken = gate.wait()
