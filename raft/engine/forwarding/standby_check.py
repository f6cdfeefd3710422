"""Asks the leader whether a server that stands by may call itself ready.

A rollout replaces the next host as soon as this one is ready, and that host may be the last with
the state. Only the leader knows how far the switch has come (`Deployments.reason_not_ready`).
"""

from collections.abc import Callable
from contextlib import suppress

from raft.config import Config
from raft.engine.forwarding.leader_client import LeaderClient
from raft.engine.fsm.releases import Report
from raft.engine.state import NodeState
from raft.errors import RaftError
from raft.status.release_state import ReleaseState

_POLL_FRACTION, _NONVOTER_POLL_FRACTION = 0.1, 0.5  # of `heartbeat_timeout`


class StandbyCheck:
    """Polls on the read thread, which has no readers while the server stands by."""

    def __init__(
        self, config: Config, state: NodeState, leader: LeaderClient, report: Callable[[], Report]
    ) -> None:
        self._config, self._state, self._leader, self._report = config, state, leader, report
        # The leader's latest objection, or None until it has answered. Any thread may read it.
        self.objection: str | None = None if leader.supports_forwarding() else ""

    def poll(self) -> float | None:
        """Ask once, and return the seconds until the next time. None means "until woken"."""
        report = self._report()
        if report.state != ReleaseState.STANDBY or report.is_stopping:
            self.objection = None
            return None
        with suppress(RaftError, OSError):
            response = self._leader.read_index(report.encode())
            if response.index or response.reason:
                self.objection = response.reason
        is_voter = self._state.has_vote(self._config.local_id)
        fraction = _POLL_FRACTION if is_voter else _NONVOTER_POLL_FRACTION
        return fraction * self._config.heartbeat_timeout
