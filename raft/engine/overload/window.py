"""Measures how many of the application's commands keep the state machine busy for a short time.

A leader keeps only that many unapplied in its log (`admission.py`). Like TCP's
congestion window, the size grows only while it is used, so slow commands cannot inherit the room
that cheap ones have left.

`apply_batch` may take nearly as long for one command as for many. The window then has room for two
batches that are long enough to be worth that overhead.
"""

import math
from collections.abc import Callable

WINDOW_SECONDS = 0.25  # of the state machine's work
SAFETY_FACTOR = 2.0  # by which commands may take longer than expected
MIN_SIZE = 2  # one command runs, and the next is ready
_INITIAL_SIZE = 8  # small, because the first commands after a pause may be slow ones
_GROWTH = 4  # the factor by which a full window of quick commands raises the size
_REMEMBERED_WINDOWS = 4  # over whose commands the cost is averaged
_SATURATED_SHARE, _BUSY_SECONDS = 0.92, 0.5  # of the time, as an average over these seconds
_IDLE_SECONDS = 1.0  # without a command, after which the measurements are stale
_BATCH_SECONDS = 0.02  # a slow machine gets smaller batches, so that results are delivered promptly
_SAVED_DECAY = 0.75  # for each batch
_BATCH_OVERHEADS = 4  # a batch that takes this many times its overhead is efficient


class Window:
    """The FSM thread records its batches. Any thread may read the results."""

    def __init__(self, now: Callable[[], float], *, has_overhead: bool) -> None:
        self._now, self.has_overhead = now, has_overhead
        self.cost = 0.0  # the average seconds of a command
        # The same without the overhead of batches. With it, small batches would look too slow for a
        # larger window, and so stay small.
        self._net_cost = 0.0
        self.latest_cost = 0.0  # the same for the latest batch
        self.overhead = math.inf if has_overhead else 0.0  # the seconds of a batch as such
        # The seconds of the latest batch with one command and of the shortest batch, and those that
        # each further command saves by sharing a batch.
        self._single = self._shortest = self._saved = self.overhead
        self.batch_seconds = _BATCH_SECONDS  # that a batch should take
        self.seconds = WINDOW_SECONDS  # for which a full window keeps the state machine busy
        self._fitting = math.inf  # how many average commands take that long
        self._limit: float = _INITIAL_SIZE
        self._unapplied = 0  # when the running batch began
        self._ended_at, self._busy_share = -math.inf, 0.0
        self._measured_at = -math.inf  # when the latest command ended, or infinity while one runs
        # The seconds of work before the running batch, and when that began, or infinity.
        self._work = 0.0, math.inf

    def size(self) -> float:
        """Return how many commands may be unapplied, if they were committed at once."""
        size = min(_INITIAL_SIZE if self.is_idle() else self._limit, self._fitting)
        return max(size, MIN_SIZE + 1) if self.has_overhead else size  # or no batch could form

    def is_idle(self) -> bool:
        """Return True if none of the application's commands has run for a while.

        Only such a command can correct the cost, so the cost must not keep the next one out. The
        library's own commands do not count, because locks and caches never pause.
        """
        return self._now() > self._measured_at + _IDLE_SECONDS

    def is_saturated(self) -> bool:
        """Return True if the state machine has hardly paused lately."""
        pause = max(0.0, min(self._now(), self._work[1]) - self._ended_at)
        return self._busy_share * math.exp(-pause / _BUSY_SECONDS) > _SATURATED_SHARE

    def idle_seconds(self) -> float:
        """Read a clock that stands still while the state machine works on the log.

        It runs during snapshots, queries and the overhead of a batch, because a command gains
        nothing by waiting outside the log then.
        """
        now, (work, began) = self._now(), self._work
        return now - work - max(0.0, now - began - self.overhead)

    def begin_batch(self, unapplied: int, commands: int) -> float:
        """Note that a batch begins while the log has `unapplied` entries, and return the time."""
        self._unapplied, now = max(1, unapplied), self._now()
        self._work = self._work[0], now
        if commands:
            self._measured_at = math.inf
        return now

    def end_batch(self, commands: int) -> float:
        """Note that the batch has ended with so many of the application's commands.

        Return its seconds.
        """
        now, (work, began) = self._now(), self._work
        seconds, elapsed = now - began, now - self._ended_at
        self._work = work + max(0.0, seconds - self.overhead), math.inf
        kept = math.exp(-elapsed / _BUSY_SECONDS)
        self._busy_share = kept * self._busy_share - math.expm1(-seconds / _BUSY_SECONDS)
        self._ended_at, limit = now, self._limit
        if limit > _INITIAL_SIZE:
            limit = max(limit * 0.5 ** (elapsed / WINDOW_SECONDS), _INITIAL_SIZE)
        if self._measured_at > now:
            self._measured_at = now
        if commands:
            latest = self.latest_cost = seconds / commands
            remembered = _REMEMBERED_WINDOWS * min(self._unapplied, self._fitting)
            weight = min(1.0, commands / remembered)
            self.cost += weight * (latest - self.cost)
            if self.has_overhead:
                self._record_overhead(commands, seconds, weight)
            else:
                self._fitting = WINDOW_SECONDS / self.cost if self.cost else math.inf
            if _GROWTH * self._unapplied > limit:  # the window is in use
                grown = min(self._limit + (_GROWTH - 1) * commands, _GROWTH * self._unapplied)
                wanted = min(grown, commands * self.seconds / seconds) if seconds else grown
                limit = max(limit, wanted)
        self._limit = limit
        return seconds

    def _record_overhead(self, commands: int, seconds: float, weight: float) -> None:
        """Compare the batch with the latest one that had a single command."""
        if commands == 1:  # it may be slow itself, so the overhead rises only gradually
            self._single, self._shortest = seconds, 2 * self._shortest + _BATCH_SECONDS / 2
        else:
            saved = max(0.0, commands * self._single - seconds) / (commands - 1)
            self._saved = min(seconds, _SAVED_DECAY * self._saved + (1 - _SAVED_DECAY) * saved)
        self._shortest = min(self._shortest, seconds)
        self.overhead = min(self._shortest, self._saved)
        self.seconds = max(WINDOW_SECONDS, 2 * _BATCH_OVERHEADS * self.overhead)
        self.batch_seconds = max(_BATCH_SECONDS, _BATCH_OVERHEADS * self._shortest)
        if commands > MIN_SIZE:
            self.latest_cost -= self.overhead / commands
        self._net_cost += weight * ((seconds - self.overhead) / commands - self._net_cost)
        work = self.seconds - 2 * self.overhead  # in two batches
        self._fitting = work / self._net_cost if self._net_cost else math.inf
