"""The follower role: responds to RPCs, and starts an election if the leader is silent (§5.2)."""

from __future__ import annotations

from raft.engine.core import Core
from raft.engine.diagnostics.explain import tell_state
from raft.engine.inbox_messages import Bootstrap, ConfigReloaded, Message, NewerTermSeen
from raft.engine.receivers.install_snapshot import SnapshotReceiver
from raft.engine.receivers.request_vote import reason_not_to_lead
from raft.engine.roles.base import Role
from raft.engine.store_recovery import recover_disk
from raft.metrics import count
from raft.runtime import backoff, random_timeout, was_stalled
from raft.types import NO_INDEX, RaftState

# Seconds before the first probe write to a failed disk. The delay doubles after each failed probe.
_FIRST_PROBE = 0.1
# The maximum delay between two probe writes to a failed disk, in seconds.
_LONGEST_PROBE = 5.0


class Follower(Role):
    """The follower role. Becomes a candidate after `heartbeat_timeout` without leader contact."""

    role = RaftState.FOLLOWER

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        super().__init__(core, snapshots)
        self.handlers[NewerTermSeen] = self.on_newer_term
        # A pause of this process may postpone an election only once per leader contact. These two
        # fields record whether that has happened, and the time of the last contact before the pause
        # (None if there was no contact).
        self._has_excused_stall = False
        self._contact_before_stall: float | None = None
        self._campaign_at = 0.0
        self._probe_at: float | None = None  # time of the next disk probe; None if healthy
        self._probes = 0  # consecutive probes after which the disk was still unhealthy
        self._warned = False  # the reason for not campaigning is logged once per instance

    def enter(self) -> None:
        """Start the election timer."""
        count(self.core.metrics, "raft.state.follower")
        self._arm(self.core.runtime.monotonic())
        self._hurry_if_alone()

    def _hurry_if_alone(self) -> None:
        """Skip the election timeout if this node is the only server that may lead.

        There is then no other leader to wait for or to disrupt. This applies only to the first
        election after startup, so that a leader that keeps failing does not retry in a tight loop.
        """
        if self._is_alone() and self.core.elections.rounds == 0:
            self._campaign_at = self.core.runtime.monotonic()
            self._plan()

    def _is_alone(self) -> bool:
        return self.core.membership.leaders() == (self.core.local_id,)

    def _arm(self, since: float) -> None:
        timeout = self.core.config.heartbeat_timeout
        self._campaign_at = since + random_timeout(self.core.runtime, timeout)
        self._plan()

    def _plan(self) -> None:
        """Set `deadline` to the election timeout or the next disk probe, whichever is earlier.

        An unhealthy disk is probed with exponential backoff, whether or not a leader is known,
        because this node cannot acknowledge anything until the disk recovers.
        """
        if self.core.fault is None and self.core.disk.is_fit():
            self._probe_at, self._probes = None, 0
        elif self._probe_at is None:
            pause = backoff(_FIRST_PROBE, self._probes + 1, _LONGEST_PROBE)
            self._probe_at = self.core.runtime.monotonic() + pause
        self.deadline = min(self._campaign_at, self._probe_at or self._campaign_at)

    def handle(self, message: Message) -> None:
        """Handle a message, then schedule a disk probe if the disk has failed meanwhile."""
        super().handle(message)
        self._plan()

    def on_deadline(self) -> None:
        """Probe an unhealthy disk, and start an election if the leader has been silent too long."""
        core = self.core
        core.compaction.make_room(core.leadership)
        if core.state.leader()[1] and core.fault is None and core.disk.is_fit():
            core.runs.keep_up(core.state.term, core.state.commit_index)
        tell_state(core)
        now = core.runtime.monotonic()
        late = now - (self.deadline or now)
        if self._probe_at is not None and now >= self._probe_at:
            self._probe_at, self._probes = None, self._probes + 1
            recover_disk(core)
            now = core.runtime.monotonic()
        if now < self._campaign_at:
            self._plan()
            return
        contact = core.state.last_contact
        if contact is not None and now < contact + core.config.heartbeat_timeout:
            self._arm(contact)
            return
        self._arm(now)
        is_excused = self._has_excused_stall and self._contact_before_stall == contact
        if was_stalled(late, core.config.leader_lease_timeout) and not is_excused:
            # This process was paused (by a held GIL or a suspended machine), so messages from the
            # leader may still be unread. Postpone the election, but only once per leader contact.
            self._has_excused_stall, self._contact_before_stall = True, contact
            self.report_stall(late)
            return
        if (leader := core.state.leader()[1]) and contact is not None:
            core.state.note(f"{leader} was not heard for {now - contact:.1f} s")
        core.set_leader("", "")
        if self._may_campaign():
            if self._is_alone():
                core.logger.info("the only voter, starting election")
            else:
                core.logger.warning("heartbeat timeout reached, starting election")
            core.become(RaftState.CANDIDATE)

    def _may_campaign(self) -> bool:
        core, members = self.core, self.core.membership
        if members.latest_index == NO_INDEX:
            return self._warn(
                "no cluster yet: waiting to be bootstrapped, or to be added by a leader"
            )
        may_lead = members.may_lead(core.local_id)
        if not may_lead and members.is_stable():
            return self._warn("not a voter in the committed configuration, aborting election")
        count(core.metrics, "raft.transition.heartbeat_timeout")
        if not may_lead:
            return self._warn("heartbeat timeout reached, not a voter in the latest configuration")
        if reason := reason_not_to_lead(core):
            return self._warn(f"{reason}, aborting election")
        if core.promise.binds_against(core.local_id):
            return self._warn("lease promise to the leader has not expired, aborting election")
        if core.runtime.monotonic() < core.elections.rest_until:
            return self._warn("backing off after a commit stall as leader, aborting election")
        return True

    def _warn(self, reason: str) -> bool:
        if not self._warned:
            self._warned = True
            self.core.logger.warning(reason)
        return False

    def on_reload(self, message: ConfigReloaded) -> None:
        """Restart the election timer with the reloaded timeout, counted from the last contact."""
        super().on_reload(message)
        now = self.core.runtime.monotonic()
        self._arm(self.core.state.last_contact or now)
        self._campaign_at = max(now, self._campaign_at)
        self._plan()

    def on_bootstrap(self, message: Bootstrap) -> None:
        """Bootstrap the cluster, and campaign at once if it is new, since it has no leader yet."""
        is_new = self.core.membership.latest_index == NO_INDEX
        super().on_bootstrap(message)
        if is_new:
            self._campaign_at = self.core.runtime.monotonic()
            self._plan()

    def on_newer_term(self, message: NewerTermSeen) -> None:
        """Adopt a newer term that this node saw in a response while it was the leader (§5.1).

        Otherwise a non-voter in that term would depose one leader after another, until their terms
        caught up with its own.
        """
        if message.seen > self.core.state.term:
            self.core.become_follower(message.seen)


def run_follower(core: Core, snapshots: SnapshotReceiver) -> None:
    """Follow until the role changes or the node stops."""
    Follower(core, snapshots).run()
