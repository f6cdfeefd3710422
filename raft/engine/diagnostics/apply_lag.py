"""Measures the apply lag: how long a committed entry has waited to be applied on this server.

The lag includes every cause of delay: a command that hangs, a slow snapshot capture or query, a
restore, or a machine that cannot keep up with the load.
"""

from raft.runtime import Runtime
from raft.types import NO_INDEX


class ApplyLag:
    """Measures the apply lag by tracking one committed entry at a time. Main thread only.

    Once the tracked entry is applied, tracking moves on to the latest committed entry. That entry
    has not waited yet, so a slow state machine would appear healthy. The previous entry's wait is
    therefore reported for as long as it is the longer of the two.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.seconds = 0.0  # the latest measurement, which any thread may read
        self._tracked_index = NO_INDEX  # the committed entry that is being tracked
        # When tracking of the entry began, and when it was last seen waiting.
        self._tracked_since = self._seen_at = 0.0
        self._previous_wait = 0.0  # seconds that the previously tracked entry waited

    def measure(self, committed: int, applied: int) -> float:
        """Return the apply lag: how many seconds a committed entry has waited to be applied."""
        now = self._runtime.monotonic()
        if applied >= self._tracked_index:
            self._previous_wait = self._seen_at - self._tracked_since
            self._tracked_index, self._tracked_since = committed, now
        self._seen_at = now
        self.seconds = max(self._previous_wait, now - self._tracked_since)
        return self.seconds
