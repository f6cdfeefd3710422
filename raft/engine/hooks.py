"""`NodeHooks`: the calls from `raft.consensus` into the additions that any role may make.

The leader's are in `leader_hooks.py`. A hook changes neither the term, the vote, the log nor the
commit index. It runs on the main thread, unless its section says otherwise.
"""

from collections.abc import Iterator
from dataclasses import replace

from raft.consensus.leader import Leader
from raft.consensus.role import Role
from raft.engine.diagnostics.entry_types import scan_with_types
from raft.engine.diagnostics.explain import update_advertised_health
from raft.engine.leader_hooks import LeaderHooks
from raft.engine.releases import elections
from raft.engine.releases.labels import SEALED, OtherReleaseError, OutvotedError
from raft.engine.requests import receive_request
from raft.engine.services import Services
from raft.messages import RPC, Request, ServerReport
from raft.status.machine_status import explain_stall
from raft.types import NO_INDEX, Log, LogType, Server, ServerAddress, ServerID, SnapshotMeta

# Advice to add to `NotLeaderError`, by entry type. Retrying on the same follower cannot help, so
# the advice names the method that does work on a follower.
_FOLLOWER_ADVICE = {
    LogType.COMMAND: "`apply` works only on the leader: use `call`, which forwards the command",
    LogType.BARRIER: "`barrier` works only on the leader: use `read_barrier` before a read",
}


class NodeHooks:
    """The value of `Core.hooks`."""

    def __init__(self, core: Services) -> None:
        self._core = core

    # ---- messages and events ----

    def for_leader(self, leader: Leader) -> LeaderHooks:
        return LeaderHooks(self._core, leader)

    def update_report(self) -> None:
        """Bring `Core.report` up to date, at each tick of a follower and after certain events."""
        update_advertised_health(self._core)
        self._core.relay_server.expire()

    def on_request(self, role: Role, rpc: RPC, request: Request) -> None:
        receive_request(self._core, role, rpc, request)

    def on_leader_known(self) -> None:
        self._core.forwarder.wake()
        self._core.follower_reads.wake()

    def on_leader_commit(self, index: int) -> None:
        self._core.startup_replay.observe(index)
        self._core.standby_check.on_leader_commit(index)

    def on_new_incarnation(self, incarnation: str) -> None:
        client = self._core.leader_client
        client.header = replace(client.header, incarnation=incarnation)

    def report_fsm_failure(self, error: BaseException) -> bool:
        """Log that the FSM cannot apply entries, and tell the peers. Return False if it can."""
        core = self._core
        if isinstance(error, OtherReleaseError) and core.fsm.restores.failure is None:
            return False  # this server has taken the release over, or has got the state since
        if isinstance(error, OtherReleaseError) and error.label:
            core.logger.info("standing by release=%s state_of=%s", core.config.release, error.label)
        elif not isinstance(error, OutvotedError):  # the verdict has been logged
            core.logger.error("state machine cannot apply entries error=%s", error)
        update_advertised_health(core)
        core.follower_reads.wake()  # for `StandbyCheck`
        return True

    def explain_pause(self, seconds: float) -> str:
        """Return the likely cause of a pause of this process that has just ended."""
        if method := self._core.fsm.timings.blame(seconds):
            return explain_stall(self._core.fsm_layers[-1], method)
        return "the interpreter was held, or the machine paused or is overloaded"

    # ---- elections ----

    def expects_new_leader(self) -> bool:
        """Return True if a follower should keep its election timeout short without a leader."""
        # The new leader of a switch of releases may die before it is heard.
        return self._core.features.release.label == SEALED or self.is_standby()

    def reason_to_campaign(self) -> str:
        """Return why a follower that has answered a pre-vote should campaign itself, or ""."""
        return elections.reason_to_campaign(self._core)

    def may_campaign_without_fsm(self, leaderless_seconds: float) -> bool:
        return elections.may_campaign(self._core, leaderless_seconds)

    def may_succeed_without_fsm(self, leader: ServerReport) -> bool:
        """Return True if both this server and `leader` stand by, and this one has come further."""
        return NO_INDEX < leader.release.needs < self._core.release_report().needs

    # ---- snapshots from the leader ----

    def on_snapshot_offered(self, index: int) -> None:
        self._core.startup_replay.on_snapshot_offered(index)

    def wants_snapshot(self, index: int) -> bool:
        """Return True to install a snapshot although the log may have its entries."""
        core = self._core
        is_needed = NO_INDEX < (core.release_report().needs or core.fsm.missed_abort()) <= index
        return is_needed or self.skips_replay(index)

    def skips_replay(self, index: int) -> bool:
        """Return True if the snapshot is only quicker than applying the entries."""
        return self._core.startup_replay.is_replaced_by(index)

    def on_snapshot_ended(self) -> None:
        """Note that an offered snapshot is no longer on its way, whatever the outcome."""
        self._core.startup_replay.end_transfer()

    # ---- questions and notices from any thread ----

    def exchange_reports(self, of_leader: ServerReport | None) -> ServerReport:
        """Read the leader's report, and return this follower's."""
        core, of_leader = self._core, of_leader or ServerReport()
        core.last_backup.merge(of_leader.backed_up_at)
        core.silences.learn(of_leader.silences)
        core.has_news = False  # before the report is read, so that no change goes unannounced
        replay_seconds, wants_snapshot = core.startup_replay.report()
        return core.report._replace(
            status=core.status.for_leader(core.fsm.pending()),
            backed_up_at=core.last_backup.time(),
            replay_seconds=replay_seconds,
            wants_snapshot=wants_snapshot,
        )

    def is_standby(self) -> bool:
        """Return True if the state machine applies nothing for now, although it has not failed."""
        return bool(self._core.fsm.standby())

    def explain_refusal(self, refused: LogType | None) -> tuple[str, str]:
        """Return why no leader could serve a command either, and advice for the type of entry."""
        can_forward = self._core.leader_client.supports_forwarding()
        advice = _FOLLOWER_ADVICE.get(refused, "") if can_forward and refused is not None else ""
        return self._core.describe_missing_release(), advice

    def locate_leader(self, leader_id: ServerID, advertised: ServerAddress) -> Server:
        return self._core.leader_client.locate(leader_id, advertised)

    def last_invalid_snapshot(self) -> int:
        """Return the index up to which no snapshot may be sent, because its state was outvoted."""
        return self._core.features.release.outvoted_at

    def on_snapshot_stored(self, meta: SnapshotMeta, snapshot_id: str) -> None:
        if self._core.fsm.is_following() and not meta.unsettled:  # it gets one each second
            self._core.snapshotter.mark_received(snapshot_id, meta.index)

    def scan_lost_entries(self, first: int) -> Iterator[tuple[Log, str, str]]:
        return scan_with_types(self._core, first)
