"""`Services`: the components that this library adds to a node, and their reports to peers."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from raft._deadlines import DeadlineTimer
from raft.consensus.core import Core
from raft.encoding.sql_control import SQLReport
from raft.engine.autopilot.startup_replay import StartupReplay
from raft.engine.diagnostics.apply_lag import ApplyLag
from raft.engine.diagnostics.last_backup import LastBackup
from raft.engine.diagnostics.own_status import OwnStatus
from raft.engine.forwarding.forwarder import Forwarder
from raft.engine.forwarding.leader_client import LeaderClient
from raft.engine.forwarding.peer_answers import PeerAnswers
from raft.engine.forwarding.read_index import FollowerReads
from raft.engine.forwarding.relay import RelayServer
from raft.engine.lifecycle.settings import SettingsUpdater
from raft.engine.overload.tickets import Receipts
from raft.engine.releases import labels
from raft.engine.releases.code_name import CodeName
from raft.engine.releases.standby_check import StandbyCheck
from raft.engine.versions.sql_entries import MissedAbortError
from raft.engine.versions.tracker import VersionTracker
from raft.interfaces import FSM
from raft.messages import RPC, RPCHeader, ServerReport
from raft.status.apply_marker import ApplyMarker
from raft.status.expiry import Expiry
from raft.status.findings import Finding
from raft.status.release_state import ReleaseReport, ReleaseState
from raft.types import Peer, ServerID


@dataclass(slots=True, kw_only=True)
class Services(Core):
    """A node's `Core`, with the components of the additions. The same rules for threads apply.

    `raft.consensus` sees this object only as a `Core`, so it cannot use these fields.
    """

    # The application's state machine and every state machine that it wraps. Any thread may use them
    # for their optional, thread-safe interfaces.
    fsm_layers: tuple[FSM, ...]
    features: VersionTracker  # the features that this server supports, and the versions in use
    apply_lag: ApplyLag  # measures how far the state machine lags behind the commit index
    apply_marker: ApplyMarker  # names the entry that is being applied
    startup_replay: StartupReplay
    leader_client: LeaderClient  # sends requests to the current leader
    forwarder: Forwarder  # forwards client commands to the leader
    relay_server: RelayServer  # keeps the answers for the members that stand by
    receipts: Receipts  # tell the members what has become of their waiting calls
    deadline_timer: DeadlineTimer
    peer_answers: PeerAnswers  # serves clients during a snapshot
    follower_reads: FollowerReads  # requests a read index from the leader for local reads
    standby_check: StandbyCheck
    last_backup: LastBackup
    status: OwnStatus
    settings: SettingsUpdater
    code: CodeName | None = None  # None unless the node has derived the name of its release
    # The index of the entry at which the state machine halted in the node's previous run.
    halted_index: int = 0
    # The highest `raft.shared` version that was required by a command that this leader rejected.
    required_shared_version: int = 0
    # Why this leader is rejecting commands that need a new feature, or "" if it is not.
    activation_blocker: str = ""
    sql_findings: tuple[Finding, ...] = ()  # the problems of `SQLiteFSM` that only a leader can see
    release_finding: Finding | None = None  # on a leader, what a switch of releases waits for
    result_finding: Finding | None = None  # on a leader, names the servers whose results differ
    # Handles admin requests from peers, and never blocks. It is None until the node serves clients.
    admin_request_handler: Callable[[RPC, bool], None] | None = None
    # The endpoint of each client connection that has a session of this server.
    session_holders: dict[object, object] = field(default_factory=dict)
    failed_endpoints: dict[str, str] = field(default_factory=dict)  # the error, by address
    # When the certificates of each TLS endpoint, and of each of its connections, expire.
    endpoint_expiries: dict[object, list[Expiry]] = field(default_factory=dict)
    # Why the latest reload of the TLS certificates failed, or "" if it succeeded.
    certificate_reload_error: str = ""

    def is_apply_lagging(self, fraction: float = 1.0) -> bool:
        """Return True if the apply lag exceeds `fraction` times `disk_stall_timeout`."""
        seconds = self.apply_lag.measure(self.state.commit_index, self.state.applied_index)
        return seconds > fraction * self.config.disk_stall_timeout

    # ---- the current leadership (thread-safe: each method reads the field only once) ----

    def peers(self) -> tuple[Peer, ...]:
        """Return the replication state of each peer; empty unless this server leads."""
        leadership = self.leadership
        if leadership is None:
            return ()
        peers, reports = leadership.peers.states(), leadership.peers.reports()
        priorities = {i: each.priority for i, each in reports.items() if each.priority}
        return tuple(
            replace(i, priority=priorities[i.id]) if i.id in priorities else i for i in peers
        )

    def peer_headers(self) -> list[RPCHeader]:
        """Return the header of each peer's latest response; empty unless this server leads."""
        leadership = self.leadership
        return [] if leadership is None else leadership.peers.headers()

    def peer_reports(self) -> dict[ServerID, ServerReport]:
        """Return the latest report of each peer that has responded to this leader."""
        leadership = self.leadership
        return {} if leadership is None else leadership.peers.reports()

    def peer_releases(self) -> dict[ServerID, ReleaseReport]:
        """Return the state of the release in each of the `peer_reports`."""
        return {i: r.release for i, r in self.peer_reports().items()}

    # ---- this server's report ----

    def advertise_health(self, *, is_unhealthy: bool) -> None:
        """Bring this server's report up to date. An unhealthy server has priority 0."""
        # The last results of an outvoted server show the operator which server has differed.
        has_results = self.features.release.is_outvoted or not self.fsm.standby()
        report = ServerReport(
            self.report.program,
            priority=0 if is_unhealthy else self.config.priority,
            is_unhealthy=is_unhealthy,
            results=self.fsm.checks.encoded_report() if has_results else b"",
            release=self.release_report(),
            sql=SQLReport() if self.features.sql is None else self.sql_report(),
        )
        if report != self.report:
            self.report = report
            self.has_news = True
        if self.features.release.is_neutral and self.features.release.is_used:
            # The leader checks the name in forwarded commands, and this one follows the label.
            client = self.leader_client
            client.program = client.program._replace(release=self.features.release.own)

    def release_report(self) -> ReleaseReport:
        """Return the state of this server's release. Thread-safe."""
        release, restores, standby = self.features.release, self.fsm.restores, self.fsm.standby()
        if not (release.own or release.label or standby):
            return ReleaseReport(restore=self._restore_state())
        state = {"": ReleaseState.PENDING, labels.SEALED: ReleaseState.SEALED}.get(
            release.label, ReleaseState.ACTIVE
        )
        needs, progress = 0, self.state.applied_index if state == ReleaseState.SEALED else 0
        if release.is_guest():
            state, progress = ReleaseState.GUEST, self.state.applied_index
        if standby or restores.failure is not None:
            state = ReleaseState.STANDBY if standby and not release.failure else ReleaseState.FAILED
            progress = 0 if release.reader is None else release.reader.count()
        if standby and release.is_outvoted:
            state = ReleaseState.OUTVOTED
        # A leader's snapshot must wait until the outvoted state has been saved.
        is_saving = self._needs_majority_state() and self.snapshotter.is_busy()
        if standby and restores.requested is None and not is_saving:
            needs = max(standby.index, self.state.published().last_snapshot.index)
        return ReleaseReport(
            release.own,
            state,
            needs,
            progress,
            release.is_stopping,
            release.sealed,
            release.is_neutral,
            self._restore_state(),
            self._refresh_urgency() if standby else "",
        )

    def _needs_majority_state(self) -> bool:
        release = self.features.release
        return release.is_outvoted or isinstance(self.fsm.standby(), labels.OutvotedError)

    def _refresh_urgency(self) -> str:
        """Return the value of `ReleaseReport.refresh` for a server that stands by."""
        release = self.features.release
        is_contradicted = self.state.published().last_snapshot.index <= release.outvoted_at
        if self._needs_majority_state() and is_contradicted:
            return labels.REFRESH_AWAITED  # a restart or a recovery then needs no other server
        if not self.fsm.is_following():
            return ""
        is_awaited = self.fsm.has_readers() or not self.standby_check.is_current
        return labels.REFRESH_AWAITED if is_awaited else labels.REFRESH_WANTED

    def _restore_state(self) -> str:
        """Return the value of `ReleaseReport.restore`, for which a leader delays a promotion."""
        # A failed restore sets `failure` before it clears `requested`, so read them in this order.
        is_requested, failure = self.fsm.restores.requested is not None, self.fsm.restores.failure
        if isinstance(failure, MissedAbortError):  # the leader will send a snapshot
            return labels.RESTORE_PENDING
        if failure is None or type(failure) in (labels.OtherReleaseError, labels.OutvotedError):
            return labels.RESTORE_PENDING if is_requested else ""
        return labels.RESTORE_FAILED

    def sql_report(self) -> SQLReport:
        """Return the current report of this server's `SQLiteFSM`, or an empty one. Thread-safe."""
        sql = self.features.sql
        report = SQLReport() if sql is None else sql.report()
        return report._replace(applied=self.state.applied_index, needs=self.fsm.missed_abort())

    # ---- reasons for refusing requests ----

    def describe_missing_release(self) -> str:
        """Return the problem if this server stands by, and no other applies commands."""
        standby, leader_id = self.fsm.standby(), self.state.leader[1]
        if standby is None or not standby.label:
            return ""
        if leader_id:
            is_missing = (
                leader_id == self.local_id or not self.state.leader_report.release.can_apply()
            )
        else:
            is_missing = self.state.leaderless_seconds() > 2 * self.config.election_timeout
        return f"no server that runs the cluster's code is in service: {standby}" * is_missing

    def describe_blocked_switch(self) -> str:
        """Return why a leader holds commands back for a switch of releases, or "". Any thread."""
        is_sealed = self.leadership is not None and self.features.release.label == labels.SEALED
        return str(self.release_finding or "") if is_sealed else ""
