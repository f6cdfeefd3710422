"""For how long something committed has waited to be applied here.

Whatever the reason is: a command that hangs, a long view or question, a restore, or a machine that
is slower than what comes.
"""

from __future__ import annotations

from raft.runtime import Runtime
from raft.types import NO_INDEX


class Lateness:
    """Looks at one entry until it is applied, and then at the latest. Main thread only.

    A slow state machine that has just reached the entry would look well. So the wait before counts
    until the next one is known to be shorter.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._index = NO_INDEX  # that was committed
        self._since = self._seen_at = 0.0  # then, and when it was seen to wait last
        self._before = 0.0  # seconds that the one before has waited

    def look(self, committed: int, applied: int) -> float:
        """Return the seconds, as of now."""
        now = self._runtime.monotonic()
        if applied >= self._index:
            self._before = self._seen_at - self._since
            self._index, self._since = committed, now
        self._seen_at = now
        return max(self._before, now - self._since)
