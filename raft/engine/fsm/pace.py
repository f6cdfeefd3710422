"""Sizes the batches of a slow state machine, so that their results are delivered promptly."""

import math

from raft.engine.overload.window import SAFETY_FACTOR, Window

# The estimate decays with each batch, and again for each period of the batch's overhead. Small
# batches after a slow command would otherwise pay that overhead many times.
_DECAY, _DECAY_SECONDS = 0.8, 0.02
_REPLAY_BATCH_SIZE = 32  # entries; enough to make the cost of a batch as such negligible


class Pace:
    """How long an entry takes to apply. FSM thread only."""

    def __init__(self, window: Window) -> None:
        self._window = window
        self._estimate = 0.0  # in seconds; a quick command among slow ones hardly lowers it
        self._held_until = -math.inf  # after a slow batch, for as long again as it took
        self._replayed_batches = 0

    def record(self, seconds_per_entry: float, started_at: float, seconds: float) -> None:
        """Record the duration of a batch."""
        window, estimate = self._window, self._estimate
        if started_at > self._held_until:
            estimate *= _DECAY ** (1.0 + min(seconds, window.overhead) / _DECAY_SECONDS)
        self._estimate = max(seconds_per_entry, estimate)
        # Results are delivered after a batch, so quick commands must not share one with the next
        # slow command. A burst of them would use up the decay in milliseconds.
        if seconds > SAFETY_FACTOR * window.batch_seconds and not window.has_overhead:
            self._held_until = started_at + 2 * seconds

    def limit(self, count: int, extra_seconds: float) -> int:
        """Return how many of `count` entries fit into one batch that may take some extra time."""
        estimate, seconds = self._estimate, self._window.batch_seconds
        if estimate * count <= seconds:
            return count
        return min(count, max(1, int(seconds / estimate)) + math.ceil(extra_seconds / estimate))

    def next_replay_size(self, seconds_per_entry: float) -> int:
        """Return the size of a short batch, for a machine that cannot pause in the middle."""
        window = self._window
        # The size grows slowly, because the first entries may be the library's own, and quick.
        size = min(_REPLAY_BATCH_SIZE, 1 + self._replayed_batches // 2)
        self._replayed_batches += 1
        if window.has_overhead and seconds_per_entry:
            return max(_REPLAY_BATCH_SIZE, int(window.seconds / seconds_per_entry))
        if self._estimate * size > window.batch_seconds:
            return math.ceil(window.batch_seconds / self._estimate)
        return size
