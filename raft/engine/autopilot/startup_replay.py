"""Lets a follower that starts with seconds of replay ahead ask for a fresh snapshot instead.

A replay competes with new commands. At half the capacity it takes as long as the commands took to
arrive, and in an overload it never ends. So the follower reports its replay in each response to a
heartbeat, and the leader decides whether a snapshot is cheap enough (`catch_up.py`).

The results of a server's calls come from its own state machine, so a snapshot must not cover them.
The server therefore holds its first calls back, which would wait for the replay anyway. Once it has
sent one, it skips no entries.

A server that falls seconds behind later reports that backlog in the same way, so that the leader
does not choose it as a successor. It asks for no snapshot.
"""

import math

from raft.consensus.context import NodeContext
from raft.consensus.state import NodeState
from raft.engine.fsm.runner import FsmRunner
from raft.types import NO_INDEX

# The longest that writing a snapshot may take. It may hold the leader's interpreter all that time.
MAX_SNAPSHOT_SECONDS = 0.25
_MIN_REPLAY_SECONDS = 1.0  # a shorter replay is not clearly slower than such a snapshot
_MEASURING_SECONDS = 0.2  # of replay, before its pace is trusted
# Calls are held for one heartbeat timeout, in which the leader notices the request, and this long.
_HOLD_SECONDS = 2.0


class StartupReplay:
    """Tracks a server until it has applied what was committed at its start. Thread-safe."""

    def __init__(self, context: NodeContext, state: NodeState, fsm: FsmRunner) -> None:
        self._now, self._config = context.runtime.monotonic, context.config
        self._state, self._fsm = state, fsm
        self._lock = context.runtime.lock()  # a call and a snapshot must not both get through
        self._goal: float = math.inf  # the first commit index that a leader has reported
        self._leader_commit = NO_INDEX
        self._replaying_since = self._holding_since = math.inf
        self._may_skip = True
        self._has_asked = False
        self._incoming = NO_INDEX  # the last entry of the snapshot that replaces the replay

    def observe(self, leader_commit: int) -> None:
        """Note the commit index in a leader's request. Main thread only."""
        self._leader_commit = leader_commit
        if self._goal == math.inf:
            self._replaying_since = self._now()
            self._goal = self._fsm.replay_goal = leader_commit

    def on_elected(self) -> None:
        """Note that this server leads, so its callers may wait for any entry. Main thread only."""
        self.observe(self._state.last_log_index())
        self._may_skip, self._incoming = False, NO_INDEX

    def is_pending(self) -> bool:
        """Return True until the goal is applied, unless the server cannot apply entries at all."""
        return self._state.applied_index < self._goal and self._fsm.restores.failure is None

    def is_replaying(self) -> bool:
        """Like `is_pending`, but also True until the server's own log from its start is applied.

        After a restart of all servers, the first leader may not know yet how much is committed.
        """
        has_old_entries = self._fsm.is_replaying() and self._fsm.restores.failure is None
        return has_old_entries or self.is_pending()

    def remaining_seconds(self) -> float:
        """Estimate how long the replay of the entries that are committed by now will take."""
        committed = max(self._leader_commit, self._state.commit_index)
        return max(0, committed - self._state.applied_index) * self._fsm.seconds_per_entry

    def report(self) -> tuple[float, int]:
        """Return the fields `replay_seconds` and `wants_snapshot` of a `ServerReport`."""
        blocked = self._blocked_seconds()
        if not self.is_replaying():
            backlog = self.remaining_seconds() if self._fsm.restores.is_ready() else 0.0
            backlog = max(backlog, blocked)
            return backlog if backlog >= _MIN_REPLAY_SECONDS else 0.0, NO_INDEX
        seconds = self.remaining_seconds()
        if seconds and self._fsm.restores.is_ready():
            is_measured = self._now() >= self._replaying_since + _MEASURING_SECONDS
            self._has_asked |= is_measured and seconds >= _MIN_REPLAY_SECONDS
        is_asking = self._has_asked and self._can_skip() and self._goal < math.inf
        return max(0.001, seconds, blocked), int(self._goal) if is_asking else NO_INDEX

    def _blocked_seconds(self) -> float:
        """Return for how long a restore or a query has held up this server's entries so far."""
        fsm = self._fsm
        if fsm.restores.failure is not None:  # as in a switch of releases, which all servers share
            return 0.0
        if (since := fsm.timings.running_since("restore")) is not None:
            return self._now() - since
        method, seconds = fsm.activity()
        return seconds if method == "query" else 0.0

    def _can_skip(self) -> bool:
        is_state_small = self._fsm.timings.seconds["restore"] <= _MIN_REPLAY_SECONDS
        return self._may_skip and is_state_small and self.is_pending()

    def on_snapshot_offered(self, index: int) -> None:
        """Accept a snapshot that ends at `index`, if it is the one that this server asked for."""
        with self._lock:
            if self._has_asked and self._can_skip() and index >= self._goal:
                self._incoming, self._may_skip = index, False

    def is_replaced_by(self, index: int) -> bool:
        """Return True if the snapshot that ends at `index` is arriving, and still saves work.

        The replay goes on during the transfer, and may pass the snapshot.
        """
        return self._state.applied_index < self._incoming == index

    def end_transfer(self) -> None:
        self._incoming = NO_INDEX

    def holds_calls(self) -> bool:
        """Return True if a waiting call must not be sent yet. Forwarder thread only."""
        if not (self._may_skip or self._incoming) or self._fsm.standby():
            return False  # a server that stands by gets its results from the leader
        with self._lock:
            self._holding_since = min(self._holding_since, self._now())
            limit = self._holding_since + self._config.heartbeat_timeout + _HOLD_SECONDS
            self._may_skip = self._can_skip() and self._now() < limit
            return self._may_skip or bool(self._incoming)
