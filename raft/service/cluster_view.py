"""The one view of a cluster that `raft status`, `raft watch`, `raft doctor` and the page show.

It joins the report of a host's node with that of the leader. None stands for "unknown": the
leader may be out of reach.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from raft.client import RaftClient
from raft.encoding.health import MAX_LAG_ENTRIES, Health
from raft.errors import RaftError
from raft.service.operations import parse_releases
from raft.status.findings import Finding, Kind
from raft.status.merged_findings import MAX_LISTED, MergedFinding, list_ids, merge_findings
from raft.status.release_state import ReleaseState
from raft.types import Configuration, Peer, Server, ServerID, ServerSuffrage

_OF_THE_CLUSTER = (Kind.BACKUP_OVERDUE, Kind.MIGRATION_FAILED)  # all servers report these alike


class Report(NamedTuple):
    """The status of one node and its peers, as that node reports it."""

    id: ServerID
    stats: dict[str, str]
    peers: list[Peer]
    findings: list[Finding]
    health: Health


def fetch_report(client: RaftClient, *, of_leader: bool = False) -> Report:
    """Return the report of the client's node, or that of its leader."""
    stats, peers = client._request_status("stats", of_leader), client.peers(of_leader=of_leader)
    server_id, health = stats["server_id"], client._request_status("health", of_leader)
    findings = [Finding.from_fields(each).reported_by(server_id) for each in health["findings"]]
    return Report(server_id, stats, peers, findings, health)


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
    is_ready: bool | None = None
    version: str | None = None  # of the library
    uptime: float | None = None  # seconds
    clock_offset: float | None = None  # seconds by which its clock is ahead of the leader's
    unapplied: int | None = None  # committed entries in its log that it has not applied

    @property
    def total_lag(self) -> int | None:
        """The entries that it lacks or has not applied."""
        return None if self.lag is None else self.lag + (self.unapplied or 0)


class ClusterView:
    """The cluster as one host sees it."""

    def __init__(self, client: RaftClient, of_leader: Report | None) -> None:
        """Ask the client's node. `of_leader` is the result of `ask_leader`."""
        self.own = fetch_report(client)
        self.members: Configuration = client.get_configuration()
        servers = self.members.servers if len(self.members.servers) > MAX_LISTED else ()
        # The non-voters that a display may sum up. A small cluster is shown in full.
        self._crowd = {each.id for each in servers if each.suffrage is ServerSuffrage.NONVOTER}
        self.leader_address, self.leader = client.leader_with_id()
        self.is_ready = client.is_ready()
        reports = (each for each in (self.own, of_leader) if each and each.id == self.leader)
        self.of_leader = next(reports, None)
        best = self.of_leader or self.own
        self.health = best.health
        self.peers = {peer.id: peer for peer in best.peers}
        self.releases = parse_releases(best.stats.get("releases", ""))
        self.is_deploying = any(each.kind == Kind.DEPLOYMENT for each in best.findings)
        self.last_restore = self.own.stats.get("last_restore") or best.stats.get("last_restore")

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

    def headline(self, findings: Sequence[MergedFinding]) -> str:
        """Answer both questions, and name a divergence or a deployment."""
        kinds = {each.kind for each in self.own.findings}
        is_outside = self.members.server(self.own.id) is None or Kind.NOT_A_MEMBER in kinds
        if not self.leader and is_outside:
            return "This host takes no writes, because its server is not in a cluster."
        if not self.leader and Kind.DISK_FAILED in kinds:  # it could not follow any leader
            return "This host takes no writes, because its disk has failed. Ask the other hosts."
        if not self.leader:
            return "The cluster is down, as seen from this host: there is no leader to take writes."
        if self.takes_writes is None and Kind.CONNECTION in kinds:
            return f"This host takes no writes, because it cannot call the leader {self.leader}."
        if self.takes_writes is None:
            return f"{self.leader} leads, but it is unknown here whether the cluster takes writes."
        if not self.takes_writes:
            return f"The cluster takes no writes, because {self.health['obstacle']}."
        remark = ""
        if self.health.get("diverged"):
            remark = ", but its servers have different data"
        elif not self.is_ready:
            remark = ", but this host is not ready"
        elif any(each.is_fault for each in findings):
            remark = ", but needs attention"
        elif self.is_deploying:
            remark = ", while a deployment is in progress"
        count = self.failure_tolerance or 0
        servers = "one server" if count == 1 else f"{count} servers"
        margin = f"can tolerate the loss of {servers}" if count else "has no server to spare"
        return f"The cluster is up and takes writes{remark}. It {margin}."

    # ---- findings ----

    def _reported(self, others: Sequence[Report]) -> list[tuple[ServerID, Finding]]:
        """Return each finding after the node that has sent it. A node's own word is the latest."""
        reports = {each.id: each.findings for each in (self.own, *others)}
        heard = map(Finding.from_fields, self.own.health.get("leader_findings", ()))
        reports.setdefault(self.leader, self.of_leader.findings if self.of_leader else list(heard))
        return [
            (sender, each)
            for sender, findings in reports.items()
            for each in findings
            if each.reporter == sender or each.reporter not in reports
        ]

    def troubles(self, others: Sequence[Report] = ()) -> list[tuple[ServerID, str]]:
        """Return each problem's text after its sender. `others` are further nodes' reports."""
        found = [
            ("" if each.kind in _OF_THE_CLUSTER else sender, str(each))
            for sender, each in self._reported(others)
            if each.kind != Kind.FORECAST
        ]
        return list(dict.fromkeys(found))

    def findings(
        self, others: Sequence[Report] = (), of_tool: Sequence[Finding] = ()
    ) -> list[MergedFinding]:
        """Merge the findings of the nodes and of a tool for display. Forecasts come last."""
        found = [
            each
            for _, each in self._reported(others)
            # The headline or the leader's finding says the same as these.
            if not (each.kind == Kind.NO_SPARE and self.takes_writes is not None)
            and not (each.kind == Kind.STANDBY and self.is_deploying)
        ]
        return sorted(merge_findings([*found, *of_tool]), key=lambda each: each.is_forecast)

    def brief_findings(self, findings: Sequence[MergedFinding]) -> list[MergedFinding]:
        """Put the findings about non-voters last, and show only the first of each kind in full."""
        shown, by_kind = [], dict[str, list[MergedFinding]]()
        for each in findings:
            if each.servers and self._crowd.issuperset(each.servers):
                by_kind.setdefault(each.kind, []).append(each)
            else:
                shown.append(each)
        for kind, (first, *rest) in by_kind.items():
            if len(rest) > 1:
                ids = list(dict.fromkeys(i for each in rest for i in each.servers))
                line = f"{len(rest)} more findings of the kind {kind} concern {list_ids(ids)}."
                rest = [first._replace(lines=[line, "`raft doctor --json` has all."], steps=[])]
            shown += [first, *rest]
        return sorted(shown, key=lambda each: each.is_forecast)

    # ---- servers ----

    def brief_rows(self) -> tuple[list[ServerRow], str]:
        """Return the rows to display, and a sentence that sums up the others, if there are any.

        Voters come first, then this host, and then non-voters with problems, the rarest first.
        """
        rows = self.rows()
        shown = [each for each in rows if each.id not in self._crowd]
        shown += [each for each in rows if each.id in self._crowd and each.id == self.own.id]
        rest = [each for each in rows if each not in shown]
        counts = Counter(each.problem for each in rest)
        troubled = sorted((i for i in rest if i.problem), key=lambda i: counts[i.problem])
        shown += troubled[:MAX_LISTED]
        counts -= Counter(each.problem for each in troubled[:MAX_LISTED])
        standby = {i for i, each in self.releases.items() if each["state"] == ReleaseState.STANDBY}
        idle = sum(i.problem == "" and i.id in standby for i in rest)
        counts = counts - Counter({"": idle}) + Counter({"standing by": idle})
        labels = {None: "unknown", "": "healthy"}
        parts = ", ".join(f"{count} {labels.get(i, i)}" for i, count in counts.items())
        return shown, parts and f"Other non-voters: {parts}. `raft status --json` lists all."

    def rows(self) -> list[ServerRow]:
        """Return a row for each member."""
        troubled = {i for each in self.findings() if each.is_fault for i in each.servers}
        return [self._row(each, each.id in troubled) for each in self.members.servers]

    def _row(self, server: Server, has_finding: bool) -> ServerRow:
        peer = self.peers.get(server.id) or Peer(server.id, server.address, server.suffrage)
        if peer.failures and not peer.match_index:  # this leader has not seen its log yet
            peer = replace(peer, lag=None)
        is_own, is_leader = server.id == self.own.id, server.id == self.leader
        is_silent = server.id in self.health.get("silent", ())
        is_listed = is_leader or server.id in self.peers  # a shortened report leaves peers out
        is_known = is_own or (self.of_leader is not None and is_listed and not is_silent)
        role = "leader" if is_leader else "follower" if is_known else None
        release = self.releases.get(server.id, {})
        state = release.get("state", ReleaseState.ACTIVE)
        name = release.get("release", "") + ("" if state == ReleaseState.ACTIVE else f" ({state})")
        problem = self._problem(server, peer, is_silent=is_silent, has_finding=has_finding)
        servers = self.own.health.get("servers", {}) | self.health.get("servers", {})
        facts = servers.get(server.id, {})
        return ServerRow(
            id=server.id,
            address=server.address,
            role=self.own.stats["state"].lower() if is_own else role,
            has_vote=server.suffrage is ServerSuffrage.VOTER,
            last_contact=0.0 if is_leader and is_known else peer.last_contact,
            lag=0 if is_leader and is_known else peer.lag,
            release=name if is_known else None,
            problem=problem or ("" if is_known else None),
            is_ready=self.is_ready if is_own else facts.get("is_ready"),
            version=facts.get("version"),
            uptime=facts.get("uptime"),
            clock_offset=facts.get("clock_offset"),
            unapplied=facts.get("unapplied"),
        )

    def _problem(self, server: Server, peer: Peer, *, is_silent: bool, has_finding: bool) -> str:
        """Return the label of a server's most serious problem, or "" if none is known."""
        if is_silent:
            return "unreachable"
        if server.suffrage is not ServerSuffrage.NONVOTER and peer.counts is False:
            return "excluded from quorum"
        if server.id in self.health.get("diverged", ()):
            return "diverged"
        if (peer.lag or 0) > MAX_LAG_ENTRIES:
            return "lagging"
        return "needs attention" if has_finding else ""
