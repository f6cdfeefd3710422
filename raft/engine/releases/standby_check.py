"""Asks the leader whether a server that stands by, or a guest, may call itself ready.

A rollout replaces the next host as soon as this one is ready, and that host may be the last with
the state. Only the leader knows how far the switch has come (`Deployments.reason_not_ready`).

The leader's consent is its commit index. A server that follows snapshots is ready only once they
have reached that index, and for as long as they keep up. A guest asks only until it has consent.
"""

import math
from collections.abc import Callable
from contextlib import suppress

from raft.consensus.context import NodeContext
from raft.consensus.state import NodeState
from raft.engine.forwarding.leader_client import LeaderClient
from raft.engine.fsm.restores import MAX_STALL_TIMEOUTS
from raft.engine.releases.code_name import is_derived_name
from raft.engine.releases.labels import COMPARE_NAMES, STALE_OBJECT, ReleaseTracker
from raft.errors import RaftError
from raft.status.release_state import ReleaseReport, ReleaseState
from raft.types import NO_INDEX

_POLL_FRACTION, _NONVOTER_POLL_FRACTION = 0.1, 0.5  # of `heartbeat_timeout`
_WARNING_SECONDS = 600.0  # of standing by, which is longer than a deployment takes
_ASKING_STATES = ReleaseState.STANDBY, ReleaseState.GUEST, ReleaseState.OUTVOTED


class StandbyCheck:
    """Polls on the read thread, whenever no reader waits for a read index."""

    def __init__(
        self,
        context: NodeContext,
        state: NodeState,
        leader: LeaderClient,
        release: ReleaseTracker,
        report: Callable[[], ReleaseReport],
    ) -> None:
        self._config, self._now = context.config, context.runtime.monotonic
        self._state, self._leader, self._release, self._report = state, leader, release, report
        self._logger = context.logger
        self._warn_at: float | None = None  # None unless this server stands by
        self._has_warned_of_object = False
        self._goal, self._goal_due = NO_INDEX, math.inf  # a commit index, and when to have it
        # Whether the machine's object has had all committed entries recently. For any thread.
        self.is_current = False
        # The leader's latest objection, or None until it has answered. Any thread may read it.
        self.objection: str | None = None if leader.supports_forwarding() else ""

    def poll(self) -> float | None:
        """Ask once, and return the seconds until the next time. None means "until woken"."""
        report = self._report()
        self._warn_if_overdue(report)
        if report.state not in _ASKING_STATES or report.is_stopping:
            self.objection, self.is_current, self._goal = None, False, NO_INDEX
            return None
        if self._release.has_outgrown_following() and not self._has_warned_of_object:
            self._has_warned_of_object = True
            self._logger.warning("standing by with an outdated object advice=%s", STALE_OBJECT)
        if report.state == ReleaseState.GUEST and self.objection == "":
            return None
        with suppress(RaftError, OSError):
            response = self._leader.ask_readiness(report)
            if not response.is_undecided:
                self.objection = "" if response.index else response.reason
            if response.index:
                self._track_snapshots(response.index)
        is_voter = self._state.has_vote(self._config.local_id)
        fraction = _POLL_FRACTION if is_voter else _NONVOTER_POLL_FRACTION
        return fraction * self._config.heartbeat_timeout

    def on_leader_commit(self, index: int) -> None:
        """Go by the commit index that replication brings, if the transport cannot ask for one."""
        if index and not self._leader.supports_forwarding():
            self._track_snapshots(index)

    def _warn_if_overdue(self, report: ReleaseReport) -> None:
        if report.state != ReleaseState.STANDBY:
            self._warn_at = None
        elif self._warn_at is None:
            self._warn_at = self._now() + _WARNING_SECONDS
        elif self._now() >= self._warn_at:
            self._warn_at = math.inf
            self._logger.warning(
                "still standing by, so this server cannot replace one that applies commands"
                " release=%s advice=%s",
                report.name,
                COMPARE_NAMES if is_derived_name(report.name) else "Deploy one release everywhere.",
            )

    def _track_snapshots(self, commit_index: int) -> None:
        now, shown = self._now(), self._release.shown_index
        is_reached = shown >= (self._goal or commit_index)
        if is_reached or not self._goal:
            self._goal = commit_index
            self._goal_due = now + MAX_STALL_TIMEOUTS * self._config.election_timeout
        self.is_current = is_reached or (self.is_current and now < self._goal_due)


def may_get_effects(state: NodeState, leader: LeaderClient) -> bool:
    """Return False if the leader cannot compute the effects that a guest waits for."""
    if not state.leader[1]:
        return True  # the next one may, and until then any follower waits
    applying = ReleaseState.ACTIVE, ReleaseState.SEALED, ReleaseState.PENDING
    return state.leader_report.release.state in applying and not leader.is_local_leader()
