"""`raft doctor`: diagnose failed elections and stalled commands, and suggest fixes.

Each node reports the problems that it can detect itself (`Raft.explain`). This module adds the
checks that need two samples from one node or a comparison of several nodes, and those of schedules
and runs.
"""

import argparse
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from raft.cli.admin import (
    EXIT_FAILED,
    EXIT_NO_LEADER,
    EXIT_OK,
    EXIT_UNHEALTHY,
    CommandResult,
    check_node_reachable,
    format_write_latency,
)
from raft.cli.cluster_output import format_findings, view_as_json, wrap
from raft.client import RaftClient
from raft.encoding.health import MAX_CLOCK_SKEW
from raft.errors import AnswerLostError, RaftError
from raft.service.cluster_view import ClusterView, Report, fetch_report
from raft.service.operations import diagnose_socket, wait_for
from raft.shared.client.connection import SharedConnection
from raft.shared.inspection import diagnose_functions
from raft.status.findings import Finding, Kind
from raft.status.merged_findings import MergedFinding, merge_findings
from raft.types import Peer, ServerID, ServerSuffrage, one_line
from raft.util.network_errors import EXPIRED_ADVICE

_SAMPLE_INTERVAL = 1.0  # seconds between the two samples of a node's stats
_WRITE_TIMEOUT = 3.0  # seconds to wait for the test write
_QUERY_TIMEOUT = 1.0  # seconds to wait for each query about durable functions
# Report a write that takes more seconds than this. A round trip alone may take 0.35 s.
_SLOW_WRITE_THRESHOLD = 0.5
_MIN_FAULT_TOLERANT_VOTERS = 3  # the fewest voters that can tolerate one failure


class NodeReport(NamedTuple):
    """Diagnostics collected from one node. Empty `stats` means that the node did not respond."""

    id: str
    troubles: list[Finding]  # those that the node does not report itself
    stats: dict[str, str] = {}  # noqa: RUF012 - never mutated
    leader: ServerID = ""
    peers: Sequence[Peer] = ()
    clock_offset: float = 0.0  # seconds by which the node's wall clock is ahead of the local clock
    timeouts: tuple[float, float] = (0.0, 0.0)  # heartbeat_timeout and election_timeout
    view: ClusterView | None = None
    function_problems: Sequence[Finding] = ()  # from replicated state, so the same on all nodes
    leader_failure: Sequence[Finding] = ()  # why a leader that accepts requests sent no report

    def is_leader(self) -> bool:
        """Return True if this node considers itself the leader."""
        return bool(self.stats) and self.leader == self.id


def diagnose(_: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Check the cluster's health, diagnose problems and suggest fixes."""
    with ThreadPoolExecutor(len(options.sockets)) as threads:
        reports = list(threads.map(_collect_report, options.sockets))
    views = [each.view for each in reports if each.view]
    view = max(views, key=lambda i: (i.of_leader is not None, bool(i.leader)), default=None)
    others, found = [each.own for each in views if each is not view], _own_findings(reports)
    findings = view.findings(others, found) if view else merge_findings(found)
    problems = [*(view.troubles(others) if view else ()), *((i.reporter, str(i)) for i in found)]
    shown = view.brief_findings(findings) if view else findings
    lines = [*(_summarize(view, findings) if view else ()), *format_findings(shown)]
    data = {
        "leader": (view and view.leader) or None,
        "troubles": [{"server": who or None, "text": text} for who, text in problems],
        **view_as_json(view, findings),
    }
    status = _exit_status(view, bool(problems))
    return CommandResult(wrap("\n".join(lines).strip()), data, status)


def _own_findings(reports: list[NodeReport]) -> list[Finding]:
    """Return the problems that this command has found, and no node reports."""
    has_leaders_report = any(each.view and each.view.of_leader for each in reports)
    return [
        *(finding for each in reports for finding in each.leader_failure if not has_leaders_report),
        *(finding.reported_by(each.id) for each in reports for finding in each.troubles),
        *compare([each for each in reports if each.stats]),
        *next((each.function_problems for each in reports if each.function_problems), ()),
    ]


def _summarize(view: ClusterView, findings: list[MergedFinding]) -> Iterator[str]:
    yield one_line(view.headline(findings))
    if view.leader:
        yield f"{view.leader} leads in term {view.own.stats['term']}."
        if all(each.is_forecast for each in findings) and view.takes_writes is not False:
            if view.of_leader is not None and not view.health.get("slow"):
                yield "Nothing is wrong, as far as is known here."
            if len(view.members.voters()) < _MIN_FAULT_TOLERANT_VOTERS:
                yield "But if one server fails, no command works. Three servers are safe."
        if view.of_leader is None:
            yield "The leader could not be asked, so this check is incomplete."
            yield f"The leader knows more: run this on the host of {view.leader}, too."


def _exit_status(view: ClusterView | None, has_problems: bool) -> int:
    if view is None:
        return EXIT_FAILED
    if not view.leader:
        return EXIT_NO_LEADER
    return EXIT_UNHEALTHY if has_problems or view.takes_writes is False else EXIT_OK


def _is_voter(peer: Peer) -> bool:
    return peer.suffrage is ServerSuffrage.VOTER


def _collect_report(address: str) -> NodeReport:
    try:
        with RaftClient(address) as client:
            client._allow_reserve()
            check_node_reachable(client)
            before = client.stats()
            # Stop sampling early if the term advances twice, which shows repeated elections.
            # Otherwise wait the full interval, so that a lack of progress indicates a stall.
            wait_for(
                lambda: int(client.stats()["term"]) > int(before["term"]) + 1, _SAMPLE_INTERVAL
            )
            stats, clock = client.stats(), time.time()
            of_leader, failure = _ask_leader(client)
            view, settings = ClusterView(client, of_leader), client.reloadable_config()
            peers, leader = view.own.peers, view.leader
            troubles = list(_check_progress(before, stats, peers))
            if leader == view.own.id:
                troubles += _check_write_latency(client)
            of_functions = _check_functions(client, stats) if leader else []
    except (RaftError, TimeoutError) as error:
        return NodeReport(address, [diagnose_socket(error)])
    ahead = float(stats["wall_clock"]) - clock
    timeouts = settings.heartbeat_timeout, settings.election_timeout
    return NodeReport(
        view.own.id, troubles, stats, leader, peers, ahead, timeouts, view, of_functions, failure
    )


def _ask_leader(client: RaftClient) -> tuple[Report | None, list[Finding]]:
    """Return the leader's report, or else the problem that has kept it back.

    A refusal is no problem, because a leader in Go or without a socket can never be asked.
    """
    try:
        return fetch_report(client, of_leader=True), []
    except (AnswerLostError, TimeoutError) as error:
        return None, [Finding(Kind.OTHER, f"The leader sent no report: {error}.", servers=[])]
    except RaftError:
        return None, []


def _check_functions(client: RaftClient, stats: dict[str, str]) -> list[Finding]:
    """Return the problems of schedules and runs, if the node has the shared primitives."""
    if "shared" in stats:
        with suppress(RaftError, TimeoutError):  # other checks explain why queries fail
            connection = SharedConnection(client, _QUERY_TIMEOUT)
            return list(diagnose_functions(connection, float(stats["wall_clock"])))
    return []


def _check_write_latency(client: RaftClient) -> Iterator[Finding]:
    """Time a test write, and yield its latency breakdown if it is slow."""
    with suppress(RaftError, TimeoutError):  # other checks explain why writes fail
        times = client.time_write(_WRITE_TIMEOUT)
        if times.applied > _SLOW_WRITE_THRESHOLD:
            yield Finding(Kind.SLOW_COMMITS, format_write_latency(times), servers=[])


def _check_progress(
    before: dict[str, str], after: dict[str, str], peers: Sequence[Peer]
) -> Iterator[Finding]:
    """Yield problems found by comparing two samples: repeated elections or a stalled commit."""
    if int(after["term"]) > int(before["term"]) + 1:  # a single election is normal
        yield Finding(
            Kind.ELECTIONS,
            f"The term has grown from {before['term']} to {after['term']} within a second: servers"
            " keep starting elections.",
            steps=["Look for a slow disk, or a bad network."],
            servers=[],
        )
    elif before["state"] == after["state"] == "Leader":
        committed = int(after["commit_index"])
        lacking = [
            peer.id for peer in peers if _is_voter(peer) and (peer.match_index or 0) <= committed
        ]
        if int(before["last_log_index"]) > committed and lacking:
            yield Finding(
                Kind.SLOW_COMMITS,
                f"Entry {committed + 1} has waited for a majority for more than a second, with all"
                f" that came after it. It is not stored by {', '.join(lacking)}.",
                servers=lacking,
            )


def compare(nodes: Sequence[NodeReport]) -> Iterator[Finding]:
    """Yield problems found by comparing nodes, such as two leaders or clock skew."""
    leaders = sorted(
        (node for node in nodes if node.is_leader()), key=lambda v: int(v.stats["term"])
    )
    for old, new in pairwise(leaders):
        if old.stats["cluster_id"] == new.stats["cluster_id"]:
            yield Finding(
                Kind.ELECTIONS,
                f"{old.id} and {new.id} both claim to lead. {new.id} has the later term. {old.id}"
                " cannot commit, and will step down when it detects that it has no quorum.",
                servers=[old.id],
            )
    running = {node.id for node in nodes}
    for node in nodes:
        for peer in node.peers:
            is_silent = node.view is None or peer.id in node.view.own.health.get("silent", ())
            if peer.failures and is_silent and peer.id in running:
                step = "Look at the network between them, firewalls included."
                yield Finding(
                    Kind.UNREACHABLE,
                    f"{peer.id} runs, but {node.id} does not reach it at {peer.address}.",
                    steps=[EXPIRED_ADVICE if "expired" in peer.last_error else step],
                    servers=[peer.id],
                    cause=f"failure of {peer.id}",
                )
    for one, other in pairwise(sorted(nodes, key=lambda node: node.clock_offset)):
        if other.clock_offset - one.clock_offset > MAX_CLOCK_SKEW:
            yield Finding(
                Kind.CLOCK,
                f"The clock of {other.id} is {other.clock_offset - one.clock_offset:.0f} s ahead"
                f" of that of {one.id}.",
                steps=["Correct it: certificates and sessions depend on it."],
                servers=[],
                cause="clocks",
            )
    yield from _compare_timeouts(nodes)
    clusters = {node.stats["cluster_id"]: node.id for node in nodes if node.stats["cluster_id"]}
    if len(clusters) > 1:
        yield Finding(
            Kind.SECOND_CLUSTER,
            f"{' and '.join(clusters.values())} belong to different clusters. One of them has a"
            " wrong folder or address, or was once started alone.",
            servers=list(clusters.values()),
        )


def _compare_timeouts(nodes: Sequence[NodeReport]) -> Iterator[Finding]:
    if len({node.timeouts for node in nodes}) > 1:
        found = "; ".join(f"{v.id}: {v.timeouts[0]:g} and {v.timeouts[1]:g} s" for v in nodes)
        # Every server accepts the longest ones, whatever its `leader_lease_timeout`.
        heartbeat, election = map(max, zip(*(node.timeouts for node in nodes), strict=True))
        yield Finding(
            Kind.SETTINGS,
            f"heartbeat_timeout and election_timeout differ ({found}), so the servers do not agree"
            " on when a leader is missing.",
            steps=[
                f"Use the same on all: `raft config set-all heartbeat_timeout={heartbeat}"
                f" election_timeout={election}` changes them until the next restart; to make that"
                " permanent, set them in RAFT_CONFIG, or in your own Config."
            ],
            servers=[],
        )
