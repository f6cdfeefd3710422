"""Tells whether a follower's log is far behind its leader's.

A count of entries cannot tell that: a healthy follower under load lacks thousands for a moment,
while ten large ones may need a minute. So the measure is the age of what the log has.
"""

import math

from raft.consensus.context import NodeContext
from raft.consensus.state import NodeState
from raft.types import NO_TERM

_MAX_AGE_TIMEOUTS = 3  # in heartbeat timeouts; an idle leader reports its index once in each


class ReplicationLag:
    """Tracks one of the leader's indexes at a time, until the log reaches it."""

    def __init__(self, context: NodeContext, state: NodeState) -> None:
        self._context, self._state = context, state
        self._term, self._goal, self._reported_at = NO_TERM, math.inf, -math.inf
        self._current_at = -math.inf  # when the latest goal that the log has reached was reported

    def observe(self, index: int) -> None:
        """Note that the leader's log reaches `index`. Main thread only."""
        is_reached = self._state.last_log_index() >= self._goal
        if is_reached:
            self._current_at = self._reported_at
        if is_reached or self._term != self._state.term:
            self._term, self._goal = self._state.term, index
            self._reported_at = self._context.runtime.monotonic()

    def observe_snapshot(self, index: int) -> None:
        """Note that the leader sends a snapshot that ends at `index`. Main thread only.

        A log that has not been current since the start also awaits the next AppendEntries. Only
        that tells how far the leader's log reaches, and whether this server's vote counts.
        """
        self.observe(index)
        if self._current_at == -math.inf:
            self._term, self._goal = NO_TERM, math.inf

    def is_far_behind(self) -> bool:
        """Return True if the log lacks entries, and has not been current lately. Lock-free."""
        age = self._context.runtime.monotonic() - self._current_at
        is_old = age > _MAX_AGE_TIMEOUTS * self._context.config.heartbeat_timeout
        return is_old and self._state.last_log_index() < self._goal
