"""Commit stall detection: a leader that cannot commit steps down, so that another server can try.

Heartbeats are small and use their own connection, so they may get through when entries do not.
Causes include an MTU black hole, a proxy that limits message size, and a peer that fails on every
entry. Such a leader would otherwise keep its lease forever while no request completes.

After it steps down, the node still votes and follows, but does not campaign for four election
timeouts. That pause doubles, up to `Config.commit_stall_timeout`, until something commits.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from raft.consensus.core import Core
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.peers import Peers
from raft.consensus.replication.replicator import TransferProgress
from raft.errors import LeadershipLostError
from raft.metrics import count
from raft.types import NO_INDEX, ServerID

_STALL_BACKOFF_TIMEOUTS = 4  # the first pause, in election timeouts


@dataclass(slots=True)
class _VoterProgress:
    """The furthest that any attempt to send data to one voter has got so far."""

    match_index: int
    attempt: object
    baseline: float
    # By `is_snapshot`, because a snapshot is measured in seconds, and a pipeline in bytes.
    best_progress: dict[bool, float] = field(default_factory=dict)

    def update(self, now: TransferProgress) -> bool:
        """Record the voter's current progress, and return True if it exceeds the previous best."""
        if now.match_index != self.match_index:
            is_further = now.match_index > self.match_index
            self.match_index, self.attempt = now.match_index, now.transfer_id
            self.baseline, self.best_progress = now.transferred, {}
            return is_further
        if now.transfer_id is not self.attempt:
            # Resent data counts as progress only once it gets further than the earlier attempts
            # did.
            self.attempt, self.baseline = now.transfer_id, now.transferred
        progress = now.transferred - self.baseline
        best = self.best_progress.get(now.is_snapshot, 0.0)
        self.best_progress[now.is_snapshot] = max(best, progress)
        return progress > best


class CommitStallDetector:
    """Measures how long uncommitted entries have waited without any progress. Main thread only.

    A rising commit index is progress. So is each of the following, for a voter that is still
    missing the next entry to commit:

    - The voter acknowledges more entries.
    - The voter receives more bytes of a request in flight.
    - A snapshot transfer to the voter lasts longer than all earlier ones.

    A slow link or a long catch-up is therefore not a stall. Time for which this process was paused
    is not counted.
    """

    def __init__(
        self,
        core: Core,
        commitment: Commitment,
        peers: Peers,
        is_restoring: Callable[[], bool] = bool,
    ) -> None:
        self._core = core
        self._commitment = commitment
        self._peers = peers
        self._is_restoring = is_restoring
        self._commit_index = NO_INDEX
        self._voters: dict[ServerID, _VoterProgress] = core.membership.member_table()
        self._checked_at = core.runtime.monotonic()
        self._stalled_seconds = 0.0

    def on_tick(self, now: float) -> LeadershipLostError | None:
        """Return an error to step down with if commits have stalled for too long, or None."""
        core = self._core
        # This method runs several times per `leader_lease_timeout`. A longer gap means that the
        # process was paused, so at most one timeout is counted.
        step = min(now - self._checked_at, core.config.leader_lease_timeout)
        self._checked_at = now
        commit_index = self._commitment.commit_index
        is_waiting = (
            core.raft_log.last_index() > commit_index and not self._awaits_silent_restores()
        )
        if self._check_progress(commit_index) or not is_waiting or core.is_alone():
            self._stalled_seconds = 0.0
            return None
        self._stalled_seconds += step
        if self._stalled_seconds < core.config.commit_stall_timeout:
            return None
        return self._report_stall()

    def _awaits_silent_restores(self) -> bool:
        """Return True if a user restore may have stalled the voters. The lease limits that wait."""
        if not self._is_restoring():
            return False
        return len(self._peers.responsive_voters()) + 1 < self._core.membership.latest.quorum()

    def _check_progress(self, commit_index: int) -> bool:
        has_moved = commit_index > self._commit_index
        self._commit_index = commit_index
        matches, awaited = self._commitment.match_indexes(), self._commitment.next_index_to_commit()
        for server_id, reach in self._peers.progress().items():
            if matches.get(server_id, awaited) >= awaited:
                continue  # this peer is not holding up the next commit
            peer = self._voters.get(server_id)
            if peer is None:
                self._voters[server_id] = _VoterProgress(
                    reach.match_index, reach.transfer_id, reach.transferred
                )
            elif peer.update(reach):
                has_moved = True
        return has_moved

    def _report_stall(self) -> LeadershipLostError:
        core = self._core
        shortest = _STALL_BACKOFF_TIMEOUTS * core.config.election_timeout
        longest = max(shortest, core.config.commit_stall_timeout)
        pause = core.elections.record_stall(shortest, longest)
        count(core.metrics, "raft.transition.commit_stall")
        awaited = self._commitment.next_index_to_commit()
        lacking = [i for i, m in self._commitment.match_indexes().items() if m < awaited]
        reason = (
            f"nothing was committed for {self._stalled_seconds:.1f} s though heartbeats are"
            f" answered: entry {awaited} does not get to {', '.join(lacking)}"
        )
        core.logger.error(
            "commit stalled, stepping down and pausing so that another server can be elected"
            " (check whether the network drops large packets; see commit_stall_timeout) reason=%s"
            " stalls=%d others_have_seconds=%.1f",
            reason,
            core.elections.commit_stalls,
            pause,
        )
        return LeadershipLostError(f"leadership given up: {reason}")
