"""The follower's loop: answers, and campaigns when it hears nobody (§5.2)."""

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

_FIRST_PROBE = 0.1  # seconds after the disk has failed, doubling up to
_LONGEST_PROBE = 5.0


class Follower(Role):
    """Waits for a leader to be heard of; campaigns when none was for `heartbeat_timeout`."""

    role = RaftState.FOLLOWER

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        super().__init__(core, snapshots)
        self.handlers[NewerTermSeen] = self.on_newer_term
        # Whether a stall of this process has put an election off, and the last contact before it,
        # None if there was none. Until the next contact no other stall does.
        self._has_excused_stall = False
        self._contact_before_stall: float | None = None
        self._campaign_at = 0.0
        self._probe_at: float | None = None  # while the disk is not fit
        self._probes = 0  # in a row that did not make it fit
        self._warned = False  # one warning a stay that this node does not campaign, and why

    def enter(self) -> None:
        """Give a leader the time to be heard."""
        count(self.core.metrics, "raft.state.follower")
        self._arm(self.core.runtime.monotonic())
        self._hurry_if_alone()

    def _hurry_if_alone(self) -> None:
        """Campaign at once if nobody else may lead: no leader could be heard, or be disturbed.

        Only once after a start: a server that leads and fails must not try without a pause.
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
        """Wait for what is due first. An unfit disk is probed soon, and later each time.

        With or without a leader: until then this node can acknowledge nothing.
        """
        if self.core.fault is None and self.core.disk.is_fit():
            self._probe_at, self._probes = None, 0
        elif self._probe_at is None:
            pause = backoff(_FIRST_PROBE, self._probes + 1, _LONGEST_PROBE)
            self._probe_at = self.core.runtime.monotonic() + pause
        self.deadline = min(self._campaign_at, self._probe_at or self._campaign_at)

    def handle(self, message: Message) -> None:
        """Answer as any role does; then see whether the disk has failed by that."""
        super().handle(message)
        self._plan()

    def on_deadline(self) -> None:
        """Probe a disk that is not fit; campaign if nothing was heard for long, and if we may."""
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
            # The process did not run (a held GIL, a pause of the machine): what the leader sent
            # meanwhile has yet to be read. The gap alone costs no election, once until then.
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
            return self._warn("promised a leader not to campaign yet, aborting election")
        if core.runtime.monotonic() < core.elections.rest_until:
            return self._warn("committed nothing as the leader, leaving the election to others")
        return True

    def _warn(self, reason: str) -> bool:
        if not self._warned:
            self._warned = True
            self.core.logger.warning(reason)
        return False

    def on_reload(self, message: ConfigReloaded) -> None:
        """Count the new timeout from the last contact."""
        super().on_reload(message)
        now = self.core.runtime.monotonic()
        self._arm(self.core.state.last_contact or now)
        self._campaign_at = max(now, self._campaign_at)
        self._plan()

    def on_bootstrap(self, message: Bootstrap) -> None:
        """Begin a cluster, and campaign: nobody can lead it yet."""
        is_new = self.core.membership.latest_index == NO_INDEX
        super().on_bootstrap(message)
        if is_new:
            self._campaign_at = self.core.runtime.monotonic()
            self._plan()

    def on_newer_term(self, message: NewerTermSeen) -> None:
        """Take over a term that an answer to us as the leader has shown (§5.1).

        Otherwise a server without a vote that lives in that term would depose one leader after the
        other, until their terms got there.
        """
        if message.seen > self.core.state.term:
            self.core.become_follower(message.seen)


def run_follower(core: Core, snapshots: SnapshotReceiver) -> None:
    """Follow until the role changes or the node stops."""
    Follower(core, snapshots).run()
