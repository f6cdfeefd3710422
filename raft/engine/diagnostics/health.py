"""Answers an operator's first questions: does the cluster take writes, and how many may fail?

Only the leader knows. The metrics use its answers directly, and `service/cluster_view.py` fetches
them for `raft status`, `raft doctor` and the web page.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any

from raft.consensus.leader import Leader
from raft.encoding.health import Health, ServerStatus
from raft.engine.determinism.digest_comparison import compare_digests
from raft.engine.diagnostics.explain import is_ready
from raft.engine.diagnostics.peer_reports import Link, PeerReports
from raft.engine.diagnostics.slow_hosts import slow_hosts
from raft.engine.services import Services
from raft.status.findings import Finding, Kind
from raft.types import ServerID
from raft.util.version import __version__


def assess_health(core: Services, findings: Sequence[Finding] = ()) -> Health:
    """Return the verdict of this server, together with its `findings`. Thread-safe."""
    found, reports = [each.reported_by(core.local_id) for each in findings], PeerReports(core)
    health = Health(
        findings=[each.to_fields() for each in found],
        fsm_version=core.features.in_use().own,
        servers=_describe_servers(core, reports),
    )
    if (leadership := core.leadership) is not None:
        return health | _assess_cluster(core, leadership, reports)
    if not (leader := core.state.leader[1]):
        lost = core.elections.last_lost_round
        health["silent"] = list(lost.unreachable) if lost else []
    elif status := ServerStatus.decode(core.state.leader_report.status):
        health["leader_findings"] = [i.reported_by(leader).to_fields() for i in status.findings]
    return health


def _describe_servers(core: Services, reports: PeerReports) -> dict[ServerID, dict[str, Any]]:
    own = ServerStatus(
        __version__, is_ready(core), (), {}, core.status.uptime(), core.fsm.pending()
    )
    offsets = reports.clock_offsets() if core.leadership else {}
    return {
        server_id: {
            "version": status.version,
            "uptime": status.uptime,
            "clock_offset": offsets.get(server_id),
            "is_ready": status.is_ready,
            "unapplied": status.unapplied,
        }
        for server_id, status in (reports.current() | {core.local_id: own}).items()
    }


def _assess_cluster(core: Services, leadership: Leader, reports: PeerReports) -> Health:
    # In an idle cluster, no request fails because of a failed disk.
    statuses = reports.statuses.items()
    failed = [i for i, each in statuses if any(f.kind == Kind.DISK_FAILED for f in each.findings)]
    absent = {*reports.silent, *failed, *(peer.id for peer in reports.peers if peer.failures)}
    voters = [peer for peer in reports.peers if peer.counts and peer.id not in absent]
    # A server that stands by still counts toward the quorum, but some survivor must apply commands.
    unfit = {i for i, each in leadership.peers.reports().items() if each.is_unhealthy}
    successors = [peer.id for peer in voters if peer.id not in unfit]
    # A new leader knows nothing of a peer until that has acknowledged an entry.
    counted = {core.local_id, *(peer.id for peer in voters if peer.match_index)}
    votes = len(_fully_connected(counted, reports.broken_links()))
    spare_votes = votes - core.state.published().configuration.quorum()

    obstacle = leadership.hooks.write_obstacle
    if not successors and core.apply_lag.seconds > core.config.disk_stall_timeout / 2:
        obstacle = obstacle or "the state machine is stuck or far behind"
    disputing = finding.affected() if (finding := core.result_finding) else ()
    return Health(
        obstacle=obstacle,
        failure_tolerance=0 if obstacle else max(0, min(spare_votes, len(successors))),
        silent=reports.silent,
        successors=successors,
        slow=[server for each in slow_hosts(core, reports) for server in each.affected()],
        diverged=sorted({*disputing, *compare_digests(core, core.fsm.checks.compared).different}),
    )


def _fully_connected(voters: set[ServerID], broken: Collection[Link]) -> set[ServerID]:
    """Leave out the voters with the most broken links, until all others can call each other.

    One direction is not enough, because any survivor may have the longest log, and must then win.
    """
    while ends := Counter(end for link in broken if voters.issuperset(link) for end in link):
        voters = voters - {ends.most_common(1)[0][0]}
    return voters
