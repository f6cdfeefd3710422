"""The follower role: responds to RPCs, and starts an election if the leader is silent (§5.2)."""

import math

from raft.consensus.core import Core
from raft.consensus.inbox_messages import (
    Bootstrap,
    ConfigReloaded,
    LeaderExited,
    Message,
    NewerTermSeen,
    VoteReceived,
)
from raft.consensus.install_snapshot import SnapshotReceiver
from raft.consensus.request_vote import reason_not_to_campaign
from raft.consensus.restore.restoring_leader import RestoringLeader
from raft.consensus.role import Role
from raft.consensus.storage.store_recovery import recover_disk
from raft.interfaces import WithPreVote
from raft.messages import RPC, RequestPreVoteRequest
from raft.metrics import count
from raft.runtime import backoff, was_stalled
from raft.types import NO_INDEX, RaftState

# Seconds to wait before testing a failed disk with a write. The delay doubles after each failed
# test.
_INITIAL_DISK_PROBE_DELAY = 0.1
# The maximum delay between two test writes to a failed disk, in seconds.
_MAX_DISK_PROBE_DELAY = 5.0
# The random part of the wait for a silent leader, in heartbeat timeouts. It can be small, because
# candidates settle a tie in the pre-vote (`Candidate.on_pre_vote`).
_SILENT_LEADER_JITTER = 0.1


class Follower(Role):
    """The follower role. Becomes a candidate after `heartbeat_timeout` without leader contact."""

    role = RaftState.FOLLOWER

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        super().__init__(core, snapshots)
        self.handlers[NewerTermSeen] = self.on_newer_term
        self.handlers[LeaderExited] = self.on_leader_exited
        self.handlers[VoteReceived] = core.first_election.record
        # If this process was paused, the follower postpones its election, but only once until it
        # hears from the leader again. This is `NodeState.last_contact` as of that pause.
        self._contact_before_pause: float | None = -math.inf
        self._restoring_leader = RestoringLeader(core)
        self._campaign_at = 0.0
        # When to test the failed disk next, or infinity while the disk is healthy.
        self._probe_at = math.inf
        self._failed_probes = 0  # consecutive test writes that left the disk unhealthy
        self._warned = False  # True once this follower has logged why it does not campaign

    def enter(self) -> None:
        """Start the election timer."""
        count(self.core.metrics, "raft.state.follower")
        self._reset_election_timer(self.core.runtime.monotonic())
        self._campaign_now_if_sole_voter()

    def _campaign_now_if_sole_voter(self) -> None:
        """Skip the election timeout if this node is the only server that may lead.

        There is then no other leader to wait for or to disrupt. This applies only to the first
        election after startup, so that a leader that keeps failing does not retry in a tight loop.
        """
        if self._is_sole_voter() and self.core.elections.rounds == 0:
            self._campaign_at = self.core.runtime.monotonic()
            self._update_deadline()

    def _is_sole_voter(self) -> bool:
        return self.core.membership.eligible_leaders() == (self.core.local_id,)

    def _reset_election_timer(self, since: float) -> None:
        core = self.core
        is_switching = core.hooks.expects_new_leader()
        is_early = self._has_pre_vote() if is_switching else self._may_replace_leader_early()
        jitter = _SILENT_LEADER_JITTER if is_early else 1.0
        timeout = core.config.heartbeat_timeout * (1.0 + jitter * core.runtime.random())
        self._campaign_at = since + timeout
        self._update_deadline()

    def _may_replace_leader_early(self) -> bool:
        """Return True if a leader is known, and the pre-vote protects it from a mistake."""
        return self._has_pre_vote() and bool(self.core.state.leader[1])

    def _has_pre_vote(self) -> bool:
        core = self.core
        return isinstance(core.transport, WithPreVote) and not core.config.pre_vote_disabled

    def _update_deadline(self) -> None:
        """Set `deadline` to the election timeout or the next disk test, whichever is earlier.

        This node cannot acknowledge anything while its disk is unhealthy. So the disk is tested
        with a write, with exponential backoff, whether or not a leader is known.
        """
        if self.core.storage_error is None and self.core.disk.is_healthy():
            self._probe_at, self._failed_probes = math.inf, 0
        elif self._probe_at == math.inf:
            delay = backoff(
                _INITIAL_DISK_PROBE_DELAY, self._failed_probes + 1, _MAX_DISK_PROBE_DELAY
            )
            self._probe_at = self.core.runtime.monotonic() + delay
        self.deadline = min(self._campaign_at, self._probe_at)

    def handle(self, message: Message) -> None:
        """Handle a message, then schedule a test write if the disk has failed in the meantime."""
        core, leader = self.core, self.core.state.leader
        super().handle(message)
        if core.state.leader != leader:
            core.hooks.update_report()  # some findings hold only while no leader is known
        if core.storage_error is not None or not core.disk.is_healthy():
            self._update_deadline()

    def on_deadline(self) -> None:
        """Retest an unhealthy disk, and start an election if the leader is silent for too long."""
        core = self.core
        self._run_housekeeping()
        now = core.runtime.monotonic()
        late = now - self.deadline
        if now >= self._probe_at:
            self._probe_at, self._failed_probes = math.inf, self._failed_probes + 1
            recover_disk(core)
            now = core.runtime.monotonic()
        if now < self._campaign_at:
            self._update_deadline()
        else:
            self._on_election_timeout(now, late)

    def _on_election_timeout(self, now: float, late: float) -> None:
        """Give the leader up, unless it was heard lately or its silence has a known cause."""
        core = self.core
        contact = core.state.last_contact
        if contact is not None and now < contact + core.config.heartbeat_timeout:
            self._reset_election_timer(contact)
            return
        self._reset_election_timer(now)
        if self._postpone_after_pause(late, contact):
            return
        if contact is not None and self._restoring_leader.should_wait(contact):
            return
        if (leader := core.state.leader[1]) and contact is not None:
            core.state.record_event(f"{leader} was not heard for {now - contact:.1f} s")
        core.set_leader("", "")
        if self._may_campaign():
            self._start_election()

    def _start_election(self) -> None:
        if self._is_sole_voter():
            self.core.logger.info("this node is the only voter, starting election")
        else:
            self.core.logger.warning("heartbeat timeout reached, starting election")
        self.core.become(RaftState.CANDIDATE)

    def _run_housekeeping(self) -> None:
        """Do the periodic work that has nothing to do with elections."""
        core = self.core
        core.compaction.free_disk_space()
        is_compared = core.state.leader[1] and core.epochs.compared_term == core.state.term
        if is_compared and core.storage_error is None and core.disk.is_healthy():
            core.epochs.advance_if_due(core.state.term, core.state.commit_index)
        core.hooks.update_report()

    def _postpone_after_pause(self, late: float, contact: float | None) -> bool:
        """Return True if the election must wait, because the timer fired `late` seconds late.

        If this process was paused, by a held GIL or a suspended machine, messages from the leader
        may still be unread. The election is postponed only once per leader contact.
        """
        already_postponed = self._contact_before_pause == contact
        if already_postponed or not was_stalled(late, self.core.config.leader_lease_timeout):
            return False
        self._contact_before_pause = contact
        self.report_process_pause(late)
        return True

    def on_leader_exited(self, message: LeaderExited) -> None:
        """Start a pre-vote at once. It succeeds only if a majority has lost the leader too.

        A firewall can make a running leader look the same, so a lease promise stays in force.
        """
        core = self.core
        if message.last_contact != core.state.last_contact or not self._may_replace_leader_early():
            return
        if core.lease_promise.forbids_vote_for(core.local_id):
            return
        core.state.record_event(f"{core.state.leader[1]} hung up, and accepts no connection")
        core.set_leader("", "")
        if self._may_campaign(is_timeout=False):
            core.logger.warning("the leader hung up and accepts no connection, starting election")
            core.become(RaftState.CANDIDATE)

    def on_pre_vote(self, rpc: RPC, request: RequestPreVoteRequest) -> None:
        """Respond to a pre-vote request. A hook may then give a reason to campaign at once."""
        super().on_pre_vote(rpc, request)
        reason = self.core.hooks.reason_to_campaign()
        if reason and self._may_campaign(is_timeout=False):
            self.core.logger.info("%s, starting election", reason)
            self.core.become(RaftState.CANDIDATE)

    def _may_campaign(self, *, is_timeout: bool = True) -> bool:
        core, members = self.core, self.core.membership
        has_cluster, may_lead = members.latest_index != NO_INDEX, members.may_lead(core.local_id)
        if is_timeout and has_cluster and (may_lead or not members.is_stable()):
            count(core.metrics, "raft.transition.heartbeat_timeout")
        if not has_cluster:
            warning = "no cluster yet: waiting to be bootstrapped, or to be added by a leader"
        elif not may_lead and members.is_stable():
            warning = "not a voter in the committed configuration, aborting election"
        elif not may_lead:
            warning = "heartbeat timeout reached, not a voter in the latest configuration"
        elif reason := reason_not_to_campaign(core):
            warning = f"{reason}, aborting election"
        elif core.lease_promise.forbids_vote_for(core.local_id):
            warning = "lease promise to the leader has not expired, aborting election"
        elif core.elections.is_slow_election_running():
            return False
        elif core.runtime.monotonic() < core.elections.no_campaign_until:
            warning = "backing off after a commit stall as leader, aborting election"
        else:
            return True
        if not self._warned:
            self._warned = True
            core.logger.warning(warning)
        return False

    def on_reload(self, message: ConfigReloaded) -> None:
        """Restart the election timer with the reloaded timeout, counted from the last contact."""
        super().on_reload(message)
        now = self.core.runtime.monotonic()
        self._reset_election_timer(self.core.state.last_contact or now)
        self._campaign_at = max(now, self._campaign_at)
        self._update_deadline()

    def on_bootstrap(self, message: Bootstrap) -> None:
        """Store the initial configuration. In a new cluster, start an election immediately."""
        is_new = self.core.membership.latest_index == NO_INDEX
        super().on_bootstrap(message)
        if is_new:
            self._campaign_at = self.core.runtime.monotonic()
            self._update_deadline()

    def on_newer_term(self, message: NewerTermSeen) -> None:
        """Adopt a newer term that this node saw in a response while it was the leader (§5.1).

        If the term were not adopted, a non-voter in that term would depose one leader after
        another, until the leaders' terms had caught up with the non-voter's.
        """
        if message.newer_term > self.core.state.term:
            self.core.become_follower(message.newer_term)


def run_follower(core: Core, snapshots: SnapshotReceiver) -> None:
    """Follow until the role changes or the node stops.

    This is hashicorp/raft's `runFollower`. The loop is `Role.run` in `role.py`. The cases of Go's
    `select` are the table `handlers`, which `Role.__init__` fills and `Follower.__init__` extends.
    `Role.on_rpc` is `processRPC`, and `Follower.on_deadline` is the case of the heartbeat timer.
    """
    Follower(core, snapshots).run()
