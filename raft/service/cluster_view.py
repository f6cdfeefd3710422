"""The one view of a cluster that `raft status`, `raft doctor` and the web page show.

It joins the report of a host's node with that of the leader. None stands for "unknown": a
non-voter cannot ask the leader, and a leader of 0.4.0 does not assess the cluster's health.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from raft.client import RaftClient
from raft.compat.texts import BARE_QUORUM, DEPLOYING, STANDS_BY
from raft.encoding.sql_control import MIGRATION_FAILURE
from raft.engine.diagnostics.explain import BACKUP_OVERDUE, MAX_LAG_ENTRIES
from raft.engine.diagnostics.health import Health
from raft.engine.diagnostics.network_hints import is_unreachable
from raft.errors import RaftError
from raft.service.findings import Finding, merge_findings
from raft.service.operations import parse_releases
from raft.types import Configuration, Peer, Server, ServerID, ServerSuffrage
from raft.util.release_state import ReleaseState

_OF_THE_CLUSTER = (BACKUP_OVERDUE, MIGRATION_FAILURE)  # findings that all servers report alike


class Report(NamedTuple):
    """The status of one node and its peers, as that node reports it."""

    id: ServerID
    stats: dict[str, str]
    peers: list[Peer]
    troubles: list[str]
    health: Health


def fetch_report(client: RaftClient, *, of_leader: bool = False) -> Report:
    """Return the report of the client's node, or that of its leader."""
    stats, health = client._request_status("stats", of_leader), Health()
    peers, troubles = client.peers(of_leader=of_leader), client.explain(of_leader=of_leader)
    with suppress(RaftError, KeyError):  # either is the answer of a node of 0.4.0
        health = client._request_status("health", of_leader)
    return Report(stats["server_id"], stats, peers, troubles, health)


def ask_leader(client: RaftClient) -> Report | None:
    """Return the leader's report, or None if this host cannot get it. That may take seconds."""
    with suppress(RaftError, TimeoutError):
        return fetch_report(client, of_leader=True)
    return None


class ServerRow(NamedTuple):
    """One member of the cluster."""

    id: ServerID
    address: str
    role: str | None
    has_vote: bool
    last_contact: float | None  # seconds since the leader has heard from it
    lag: int | None  # entries that its log lacks
    release: str | None  # "" if it runs without a name
    problem: str | None  # a short label, or "" if there is none


class ClusterView:
    """The cluster as one host sees it."""

    def __init__(self, client: RaftClient, of_leader: Report | None) -> None:
        """Ask the client's node. `of_leader` is the result of `ask_leader`."""
        self.own = fetch_report(client)
        self.members: Configuration = client.get_configuration()
        self.leader_address, self.leader = client.leader_with_id()
        self.is_ready = client.is_ready()
        reports = (each for each in (self.own, of_leader) if each and each.id == self.leader)
        self.of_leader = next(reports, None)
        best = self.of_leader or self.own
        self.health = best.health
        self.peers = {peer.id: peer for peer in best.peers}
        self.releases = parse_releases(best.stats.get("releases", ""))
        self.is_deploying = any(each.startswith(DEPLOYING) for each in best.troubles)

    # ---- the first two questions ----

    @property
    def takes_writes(self) -> bool | None:
        """Whether the leader would commit a command now. False if this host knows no leader."""
        if not self.leader:
            return False
        return not self.health["obstacle"] if "obstacle" in self.health else None

    @property
    def failure_tolerance(self) -> int | None:
        """How many more servers may fail before the cluster stops taking writes."""
        return self.health.get("failure_tolerance")

    def headline(self, findings: Sequence[Finding]) -> str:
        """Answer both questions, and name a divergence or a deployment."""
        if not self.leader and self.members.server(self.own.id) is None:
            return "This host takes no writes, because its server is not in a cluster."
        if not self.leader:
            return "The cluster is down, as seen from this host: there is no leader to take writes."
        if self.takes_writes is None:
            return f"{self.leader} leads, but it is unknown here whether the cluster takes writes."
        if not self.takes_writes:
            return f"The cluster takes no writes, because {self.health['obstacle']}."
        remark = ""
        if self.health.get("diverged"):
            remark = ", but its servers have different data"
        elif not self.is_ready:
            remark = ", but this host is not ready"
        elif any(map(is_fault, findings)):
            remark = ", but needs attention"
        elif self.is_deploying:
            remark = ", while a deployment is in progress"
        count = self.failure_tolerance or 0
        servers = "one server" if count == 1 else f"{count} servers"
        margin = f"can tolerate the loss of {servers}" if count else "has no server to spare"
        return f"The cluster is up and takes writes{remark}. It {margin}."

    # ---- findings ----

    def troubles(self, others: Sequence[Report] = ()) -> list[tuple[ServerID, str]]:
        """Return each problem after its reporter. `others` are further nodes that were asked."""
        asked = {each.id: each for each in (self.own, *others)}
        reports = [self.own, *others]
        if self.of_leader and self.leader not in asked:
            reports.append(self.of_leader)
        repeated = tuple(f"{server_id} says: " for server_id in asked)
        found = [
            ("" if text.startswith(_OF_THE_CLUSTER) else report.id, text)
            for report in reports
            for text in report.troubles
            if not text.startswith(repeated)
        ]
        return list(dict.fromkeys(found))

    def findings(self, troubles: Sequence[tuple[ServerID, str]]) -> list[Finding]:
        """Merge problems for display, and add the forecasts."""
        texts = [
            *troubles,
            *self.own.health.get("forecasts", ()),
            *self.health.get("forecasts", ()),
        ]
        return [
            each
            for each in merge_findings(texts, [server.id for server in self.members.servers])
            # The headline or the leader's finding says the same as these.
            if not (each.summary == BARE_QUORUM and self.takes_writes)
            and not (STANDS_BY in each.summary and self.is_deploying)
        ]

    # ---- servers ----

    def rows(self) -> list[ServerRow]:
        """Return a row for each member."""
        troubled = {
            i for each in self.findings(self.troubles()) if is_fault(each) for i in each.servers
        }
        return [self._row(each, each.id in troubled) for each in self.members.servers]

    def _row(self, server: Server, has_finding: bool) -> ServerRow:
        peer = self.peers.get(server.id) or Peer(server.id, server.address, server.suffrage)
        is_own, is_leader = server.id == self.own.id, server.id == self.leader
        is_silent = server.id in self.health.get("silent", ()) or bool(peer.failures)
        is_known = is_own or (self.of_leader is not None and not is_silent)
        role = "leader" if is_leader else "follower" if is_known else None
        release = self.releases.get(server.id, {})
        state = release.get("state", ReleaseState.ACTIVE)
        name = release.get("release", "") + ("" if state == ReleaseState.ACTIVE else f" ({state})")
        problem = self._problem(server, peer, is_silent=is_silent, has_finding=has_finding)
        return ServerRow(
            id=server.id,
            address=server.address,
            role=self.own.stats["state"].lower() if is_own else role,
            has_vote=server.suffrage is ServerSuffrage.VOTER,
            last_contact=0.0 if is_leader and is_known else peer.last_contact,
            lag=0 if is_leader and is_known else peer.lag,
            release=name if is_known else None,
            problem=problem or ("" if is_known else None),
        )

    def _problem(self, server: Server, peer: Peer, *, is_silent: bool, has_finding: bool) -> str:
        """Return the label of a server's most serious problem, or "" if none is known."""
        if is_silent or (not self.leader and is_unreachable(peer.last_error)):
            return "unreachable"
        if server.suffrage is not ServerSuffrage.NONVOTER and peer.counts is False:
            return "excluded from quorum"
        if server.id in self.health.get("diverged", ()):
            return "diverged"
        if (peer.lag or 0) > MAX_LAG_ENTRIES:
            return "lagging"
        return "needs attention" if has_finding else ""


def is_fault(finding: Finding) -> bool:
    """Return False for a forecast, and for the finding of a normal deployment."""
    return not (finding.is_forecast or finding.summary.startswith(DEPLOYING))
