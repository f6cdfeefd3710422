"""Isolates the runs that may have crashed their workers, so that a crash is blamed on one run.

A crash costs every run in the process a try. If they all resumed together each time, one bad run
would use up the tries of its neighbors. So a worker executes one suspect at a time.
"""

from __future__ import annotations

import random
import threading

from raft.shared.client.validation import nanoseconds
from raft.shared.durable.execution import Attempt
from raft.shared.fsm.commands import ReportRun
from raft.shared.fsm.run_store import WAITING

# Seconds until a suspect that was given back is offered again. The delay varies, so that claims do
# not keep coinciding with the crash.
_DELAY_RANGE = 0.5, 1.5


def is_suspect(attempt: Attempt) -> bool:
    """Return True if the run has lost two workers at its current step, or one before its last try.

    A run without any try left is no suspect, because it fails without executing.
    """
    lost, tries_left = attempt.lost_tries, attempt.max_tries - attempt.run.tries
    return tries_left >= 0 and lost >= (2 if tries_left else 1)


def give_back(attempt: Attempt) -> ReportRun:
    """Return the report that postpones a claimed run without using up a try."""
    run, delay = attempt.run, nanoseconds(random.uniform(*_DELAY_RANGE))
    error = run.error if run.result else ""  # an error without a result means a replay mismatch
    return ReportRun(
        run.number, run.version, WAITING, delay, run.tries - 1, "", "", run.result, error
    )


class SuspectSlot:
    """The place of the one suspect that a worker is executing. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: Attempt | None = None

    def acquire(self, attempt: Attempt) -> bool:
        """Take the slot, unless another suspect has it. A recorded step clears that suspect."""
        with self._lock:
            if self._holder is None or not is_suspect(self._holder):
                self._holder = attempt
            return self._holder is attempt

    def release(self, attempt: Attempt) -> None:
        """Free the slot if `attempt` has it."""
        with self._lock:
            if self._holder is attempt:
                self._holder = None
