"""Reasons for a leader to hand leadership over without being asked.

- `CaretakerHandover`: its state machine has failed, and it leads only to pass its log on.
- `ClockJumpHandover`: its wall clock has jumped, for example because NTP set it after a boot.
- `HealthHandover`: its disk is almost full, or its state machine lags or has a long replay ahead.
- `LostSnapshotRecovery`: it can neither read nor take the snapshot that a follower needs.
- `PriorityHandover`: a healthy voter has a higher `Config.priority`.

`consensus/transfer.py` carries the handover out.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from raft.consensus.inbox_messages import LeaderCallback, SnapshotNeeded
from raft.consensus.replication.peers import Peers
from raft.consensus.restore.user_restore import UserRestores
from raft.consensus.transfer import LeadershipTransfers
from raft.engine.autopilot.successors import (
    MIN_BACKLOG_SECONDS,
    healthy_voters,
    is_ready_to_lead,
    slowness_rank,
)
from raft.engine.fsm.timers import LeaderTimers
from raft.engine.releases.takeover import take_over_as_leader
from raft.engine.services import Services
from raft.errors import DiskFullError, LeadershipTransferInProgressError, RaftError
from raft.status.release_state import ReleaseReport, ReleaseState
from raft.types import Peer, ServerID

# The leader transfers leadership if its entry timestamps differ from the wall clock by this many
# nanoseconds. A smaller difference does not justify the interruption.
_MAX_CLOCK_ERROR_NS = 5 * 10**9
# After a wall clock jump, attempts to transfer leadership are this many election timeouts apart.
_CLOCK_RETRY_TIMEOUTS = 10.0

# An unhealthy leader waits this many election timeouts before it transfers leadership. The wait
# applies after its election, and again after each attempt.
_HEALTH_RETRY_TIMEOUTS = 10.0
# A handover fails the `apply` calls on the leader, so it needs a replay of more seconds than this,
# and of more than an election timeout.
_MIN_REPLAY_SECONDS = 1.0

# Attempts to replace an unreadable snapshot are at least this many election timeouts apart.
_SNAPSHOT_RETRY_TIMEOUTS = 10.0

# A voter with a higher priority gets the leadership after being healthy for this many election
# timeouts.
_PRIORITY_WAIT_TIMEOUTS = 10.0
# The longest wait between two leadership transfers to a higher-priority voter, in seconds.
_MAX_PRIORITY_BACKOFF = 3600.0
# The wait between transfers to a higher-priority voter returns to its minimum once the last
# transfer is this many waits ago.
_BACKOFF_RESET_FACTOR = 10.0


class CaretakerHandover:
    """Passes the log on if the leader was elected with a failed state machine. Main thread only.

    Such a *caretaker* is too old for the log or cannot restore a snapshot, but has entries that the
    other running voters lack, so none of them could be elected. It replicates its log, appends
    only its no-op and readmissions, and transfers leadership as soon as a voter has caught up.

    A report does not tell a failed state machine from a slow one. So the caretaker asks the voters
    in turn, by health and then by priority. Those that cannot lead refuse TimeoutNow.
    """

    def __init__(self, core: Services, peers: Peers, transfers: LeadershipTransfers) -> None:
        self._core = core
        self._peers = peers
        self._transfers = transfers
        self._has_tried_takeover = False
        self.is_active = not core.is_alone() and core.fsm.restores.failure is not None
        self._asked_at: dict[ServerID, float] = core.membership.member_table()

    def rejection(self) -> LeadershipTransferInProgressError | None:
        """Return the error for new entries if this leader is a caretaker, or else None."""
        if not self.is_active:
            return None
        if standby := self._core.fsm.standby():
            return LeadershipTransferInProgressError(f"{self._core.local_id} stands by: {standby}")
        return LeadershipTransferInProgressError(
            f"{self._core.local_id} cannot apply commands, and leads only until a voter that can"
            " has caught up with its log"
        )

    def on_tick(self, now: float) -> str:
        """Start a transfer if a voter has caught up. Return a reason to step down, or ""."""
        core = self._core
        if not self.is_active or self._transfers.target():
            return ""
        if core.fsm.restores.failure is None:
            return "its state machine has recovered, so it can stand in an ordinary election"
        responsive, healthy = self._peers.responsive_voters(), healthy_voters(self._peers)
        releases = core.peer_releases()
        reports = {i: releases.get(i, ReleaseReport()) for i in responsive}
        heirs = [i for i, each in reports.items() if each.can_apply()]
        if not heirs and (own := core.release_report().needs):
            # All stand by. The one that has come furthest has the snapshot that the others need.
            heirs = [i for i, each in reports.items() if each.needs > own]
            if not heirs:
                self._take_over_if_due(reports)
        ready = [
            peer
            for peer in core.peers()
            if peer.id in heirs
            and peer.lag == 0
            and now - self._asked_at.get(peer.id, -math.inf) >= core.config.election_timeout
        ]
        if ready:
            heartbeats = self._peers.heartbeat_stats()
            target = min(
                ready,
                key=lambda peer: (
                    self._asked_at.get(peer.id, -math.inf),
                    peer.id not in healthy,
                    heartbeats[peer.id].report.replay_seconds > 0,
                    -peer.priority,
                    slowness_rank(peer, heartbeats[peer.id]),
                ),
            )
            self._asked_at[target.id] = now
            self._transfers.transfer_to(target, "has caught up with the log")
        return ""

    def _take_over_if_due(self, reports: dict[ServerID, ReleaseReport]) -> None:
        """Try once to follow a crashed release. A minority's code may be outdated, and must not."""
        core = self._core
        reports = reports | {core.local_id: core.release_report()}
        wanted = core.features.release.own, ReleaseState.STANDBY
        alike = [i for i, each in reports.items() if (each.name, each.state) == wanted]
        is_due = core.local_id in alike and len(alike) >= core.membership.latest.quorum()
        is_committed = core.state.commit_index >= core.raft_log.last_index()
        if is_due and is_committed and not self._has_tried_takeover:
            self._has_tried_takeover = True
            with suppress(RaftError):  # a damaged entry or snapshot, which its reader reports
                take_over_as_leader(core)


class ClockJumpHandover:
    """Ends the leader's term if the wall clock has jumped. Main thread only.

    Within a term, entry timestamps follow a monotonic clock (see `fsm/timers.py`), so that a clock
    jump cannot expire TTLs early. If the timestamps end up far from the wall clock, only a new term
    can realign them.

    A sole voter has no successor, so it calls `vote_for_next_term` instead. It enters that term
    without stepping down, so its commands and reads continue.
    """

    def __init__(
        self,
        core: Services,
        timers: LeaderTimers,
        transfers: LeadershipTransfers,
        vote_for_next_term: Callable[[], None],
    ) -> None:
        self._core = core
        self._timers = timers
        self._transfers = transfers
        self._vote_for_next_term = vote_for_next_term
        self._next_attempt_at = 0.0

    def on_tick(self, now: float, *, is_busy: bool) -> None:
        """Change the term if the clock has jumped, unless a transfer or a restore `is_busy`."""
        core = self._core
        clock_error = abs(core.runtime.wall_time_ns() - self._timers.real_now())
        if clock_error < _MAX_CLOCK_ERROR_NS or now < self._next_attempt_at or is_busy:
            return
        if not core.is_alone():
            self._next_attempt_at = now + core.config.election_timeout * _CLOCK_RETRY_TIMEOUTS
            self._transfers.hand_over("local wall clock jumped")
        else:
            self._next_attempt_at = math.inf  # this term ends, whether or not the write succeeds
            self._vote_for_next_term()
            core.logger.warning("local wall clock jumped, starting a new term")


class HealthHandover:
    """Transfers leadership if the leader's disk is full or its FSM lags. Main thread only.

    A transfer starts only if another voter is healthy. If the FSM is the reason, that voter must
    also have no replay or long backlog ahead, so leadership cannot go round in circles after a
    restart of all servers.

    While the disk is full, the leader also rejects client entries. It does so before writing or
    sending them, so they are certain to have no effect. Votes, no-ops, membership changes and
    compaction continue, in space that the store has reserved for them. If one of those writes
    fails, it is handled like any other disk failure.
    """

    def __init__(self, core: Services, peers: Peers, transfers: LeadershipTransfers) -> None:
        self._core = core
        self._peers = peers
        self._transfers = transfers
        self._may_hand_over_at = self._next_attempt_time()
        self._has_tried = False
        self._last_inherited = core.raft_log.last_index()  # the last entry of earlier terms

    def _next_attempt_time(self) -> float:
        core = self._core
        return core.runtime.monotonic() + core.config.election_timeout * _HEALTH_RETRY_TIMEOUTS

    def rejection(self) -> DiskFullError | None:
        """Return the error for client entries while the disk is full, or None if it has space."""
        if not self._core.disk.is_full:
            return None
        return DiskFullError(
            f"the disk of {self._core.local_id} is almost full: free some space there"
        )

    def on_tick(self, now: float, *, is_busy: bool) -> None:
        """Recheck free disk space, and transfer leadership if this node is unhealthy.

        No transfer starts while `is_busy` is set, which means that a transfer or user restore is in
        progress. A newly elected leader also waits, so that leadership does not keep rotating among
        servers that are each slow at times. Only a long replay makes it hand over at once.
        """
        core, is_late = self._core, self._core.is_apply_lagging()
        core.compaction.free_disk_space(core.peer_indexes())
        if core.disk.is_full:
            core.disk.schedule_space_check()
        is_replaying = self._has_long_replay()
        is_due = now >= self._may_hand_over_at or (is_replaying and not self._has_tried)
        if is_busy or not is_due:
            return
        if core.disk.is_full and healthy_voters(self._peers):
            self._hand_over("own disk is full")
        elif (is_replaying or is_late) and self._has_current_voter():
            self._hand_over("own state machine lags")

    def _has_long_replay(self) -> bool:
        """Return True if this leader was elected far behind, after a start or while it ran."""
        core, replay = self._core, self._core.startup_replay
        has_backlog = core.state.applied_index < self._last_inherited
        if replay.is_replaying():
            limit = _MIN_REPLAY_SECONDS
        elif has_backlog and core.fsm.restores.is_ready():
            limit = MIN_BACKLOG_SECONDS
        else:
            return False
        return replay.remaining_seconds() > max(limit, core.config.election_timeout)

    def _has_current_voter(self) -> bool:
        """Return True if a healthy voter has told this leader that it has no replay ahead."""
        heartbeats = self._peers.heartbeat_stats()
        healthy = (heartbeats[i] for i in healthy_voters(self._peers))
        return any(each.answered_for and not each.report.replay_seconds for each in healthy)

    def _hand_over(self, reason: str) -> None:
        self._may_hand_over_at, self._has_tried = self._next_attempt_time(), True
        self._transfers.hand_over(reason)


class LostSnapshotRecovery:
    """Recovers when the leader cannot read the snapshot that a follower needs. Main thread only.

    The follower cannot catch up without a snapshot, and the quorum may depend on it. The leader's
    FSM still has the full state, so the leader takes a new snapshot. If that fails, it transfers
    leadership to an up-to-date voter.
    """

    def __init__(
        self,
        core: Services,
        term: int,
        peers: Peers,
        transfers: LeadershipTransfers,
        restores: UserRestores,
    ) -> None:
        self._core = core
        self._term = term
        self._peers = peers
        self._transfers = transfers
        self._restores = restores
        self._next_attempt_at = float("-inf")

    def on_snapshot_needed(self, message: SnapshotNeeded) -> None:
        """Replace an unreadable snapshot, at a limited rate because the state may be large."""
        core = self._core
        now = core.runtime.monotonic()
        if message.term != self._term or now < self._next_attempt_at:
            return
        self._next_attempt_at = now + core.config.election_timeout * _SNAPSHOT_RETRY_TIMEOUTS
        core.logger.error("cannot read the snapshot that a peer needs, taking a new one")
        core.snapshotter.take_now(self._on_snapshot_done)

    def _on_snapshot_done(self, error: BaseException | None) -> None:
        self._core.inbox.post(LeaderCallback(self._term, partial(self._resume_or_hand_over, error)))

    def _resume_or_hand_over(self, error: BaseException | None) -> None:
        """Resume replication with the new snapshot, or transfer leadership if taking it failed."""
        if error is None:
            self._peers.probe_again()
            return
        self._core.logger.error("failed to take a replacement snapshot error=%s", error)
        if self._restores.rejection() is None:  # a user restore takes precedence over a transfer
            self._transfers.hand_over("cannot read or take a snapshot for a peer")


class PriorityHandover:
    """Selects a higher-priority voter for a leadership transfer (thesis 3.10). Main thread only.

    Each server reports its priority in its responses. A voter is selected once it has been healthy
    for a waiting period, and has no replay ahead. That period doubles if the voter loses the
    leadership soon after receiving it, so that a server that fails repeatedly does not keep
    disrupting the cluster.
    """

    def __init__(self, core: Services) -> None:
        self._core = core
        self._preferred_id: ServerID = ""
        self._preferred_since = 0.0  # when `_preferred_id` became the best healthy candidate

    def select_target(self, now: float) -> Peer | None:
        """Return the higher-priority peer that should take over leadership now, or None."""
        core = self._core
        eligible = [peer for peer in core.peers() if is_ready_to_lead(peer, core.config)]
        best = max(eligible, key=lambda peer: peer.priority, default=None)
        if best is None or best.priority <= core.config.priority:
            self._preferred_id = ""
            return None
        if best.id != self._preferred_id:
            self._preferred_id, self._preferred_since = best.id, now
        shortest = _PRIORITY_WAIT_TIMEOUTS * core.config.election_timeout
        handed_at, backoff = core.elections.priority_transfers.get(best.id, (now, shortest))
        if now - handed_at > _BACKOFF_RESET_FACTOR * backoff:
            backoff = shortest
        if now - self._preferred_since < backoff:
            return None
        if core.peer_reports()[best.id].replay_seconds:
            return None
        self._preferred_since = now
        core.elections.priority_transfers[best.id] = now, min(2.0 * backoff, _MAX_PRIORITY_BACKOFF)
        return best
