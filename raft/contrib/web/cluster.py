"""Collects the health of the cluster and of each server for the admin web page."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from raft.client import RaftClient
from raft.compat.texts import voters_without
from raft.engine.diagnostics.explain import BACKUP_OVERDUE
from raft.errors import RaftError
from raft.runtime import THREADS, start_thread
from raft.service.operations import check_remaining_quorum, parse_releases
from raft.types import Configuration, LeadershipEvent, Peer, Server, ServerSuffrage

T = TypeVar("T")

QUERY_TIMEOUT = 1.0
"""How many seconds the page waits for a response from the local node or the leader."""

# The maximum number of leadership changes that the page lists.
_MAX_LEADERSHIP_EVENTS = 10
_MAX_HEALTHY_LAG = 1000  # a follower that is more than this many entries behind is shown as lagging


class _LeaderReport(NamedTuple):
    """Status that only the leader has: follower progress, problems, versions and releases."""

    peers: list[Peer]
    problems: list[str]
    stats: dict[str, str]


class _ProbeResult(NamedTuple):
    """The latency of a test read, or a description of why requests fail.

    Both fields keep their defaults if this host cannot measure read latency.
    """

    seconds: float | None = None
    failure: str = ""


_READ_TIMED_OUT = _ProbeResult(failure="a read takes more than a second")


class ServerView(NamedTuple):
    """A cluster member as the page shows it, with the actions that are currently possible."""

    server: Server
    peer: Peer | None
    health: str
    actions: list[str]


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The state of the cluster, combined from the local node and the leader for display."""

    stats: dict[str, str]
    leader: str
    health_summary: str
    """A one-sentence summary of the cluster's health, shown as the page's heading."""
    severity: str
    """The CSS class for the health summary: `well` (healthy), `poor` (degraded) or `bad`."""
    problems: list[str]
    servers: list[ServerView]
    has_leader_report: bool
    """True if the leader sent its status. Otherwise this host cannot submit membership changes."""
    outdated_voters: str
    """Names the voters that must be upgraded before durable functions can run; empty if none."""
    releases: dict[str, dict[str, str]]
    read_seconds: float | None
    free_disk_bytes: int | None
    events: list[LeadershipEvent]

    @property
    def now(self) -> float:
        """The local node's wall-clock time, as a Unix timestamp."""
        return float(self.stats["wall_clock"])

    @property
    def recent_failures(self) -> list[tuple[str, str]]:
        """The index and the error class of the application's latest commands that raised."""
        listed = filter(None, self.stats.get("fsm_recent_failures", "").split("; "))
        return [each.partition(" ")[::2] for each in listed]


class _SingleFlightQuery(Generic[T]):
    """Runs a potentially slow query on a background thread, at most once at a time.

    Concurrent page requests share the query in flight, so threads do not pile up when it hangs.
    """

    def __init__(self, query: Callable[[], T]) -> None:
        self._query = query
        self._lock = threading.Lock()  # guards `_future_by_pid`
        # The most recent query, keyed by process id. A forked child must start its own query,
        # because the thread that would complete the parent's future does not exist in the child.
        self._future_by_pid: dict[int, Future[T]] = {}

    def start_or_join(self) -> Future[T]:
        """Return the future of the query in flight, starting a new query if there is none."""
        with self._lock:
            future = self._future_by_pid.get(os.getpid())
            if future is not None and not future.done():
                return future
            new = self._future_by_pid[os.getpid()] = Future()
        start_thread("raft-page-asks", lambda: self._run_query(new))
        return new

    def _run_query(self, future: Future[T]) -> None:
        try:
            future.set_result(self._query())
        except Exception as error:  # noqa: BLE001 - the future passes the error to all waiters
            future.set_exception(error)


class ClusterMonitor:
    """Collects the cluster's status, waiting only briefly for the leader. Thread-safe."""

    def __init__(self, client: RaftClient) -> None:
        self._client = client
        self._leader_query = _SingleFlightQuery(self._fetch_leader_report)
        self._read_probe = _SingleFlightQuery(self._time_read)

    def get_status(self) -> ClusterView:
        """Return the cluster's current status. Raise `RaftError` if the local node is down."""
        client = self._client
        # Call is_ready() first, so that an unreachable node fails fast. The other calls have much
        # longer timeouts.
        is_ready = client.is_ready(QUERY_TIMEOUT)
        report, read = (
            self._probe_leader() if client.leader_with_id()[1] else (None, _ProbeResult())
        )
        stats, leader = client.stats(), client.leader_with_id()[1]
        problems, members = client.explain(), client.get_configuration()
        if leader == stats["server_id"]:
            report = _LeaderReport(client.peers(), [], stats)
            if any(each.startswith("This server's disk is nearly full") for each in problems):
                read = _ProbeResult(failure="its disk is too full to accept writes")
        elif not leader:
            report = None
        if report is not None:
            problems += _problems_from_leader(leader, report, stats, problems)
        peers = {peer.id: peer for peer in (client.peers() if report is None else report.peers)}
        verdict, mood = _summarize_health(leader, read, is_ready, problems)
        versions = report.stats.get("fsm_versions", "") if report else ""
        return ClusterView(
            stats=stats,
            leader=leader,
            health_summary=verdict,
            severity=mood,
            problems=problems,
            servers=[
                ServerView(
                    server,
                    peer := peers.get(server.id),
                    "leader" if server.id == leader else _follower_health(peer),
                    _available_actions(members, peers, server)
                    if report and server.id != leader
                    else [],
                )
                for server in members.servers
            ],
            has_leader_report=report is not None,
            outdated_voters=voters_without("raft.shared", 3, versions),
            releases=parse_releases((report.stats if report else stats).get("releases", "")),
            read_seconds=read.seconds,
            free_disk_bytes=client.store_stats().get("room_bytes"),
            events=client.history()[: -_MAX_LEADERSHIP_EVENTS - 1 : -1],
        )

    def _probe_leader(self) -> tuple[_LeaderReport | None, _ProbeResult]:
        # Query the leader and time a test read concurrently, with one timeout for both.
        report, read = self._leader_query.start_or_join(), self._read_probe.start_or_join()
        wait(list[Future[Any]]((report, read)), QUERY_TIMEOUT)
        return (
            report.result() if report.done() else None,
            read.result() if read.done() else _READ_TIMED_OUT,
        )

    def _fetch_leader_report(self) -> _LeaderReport | None:
        """Fetch the leader's status, or return None if it is not available.

        That happens if the leader runs an older release or does not respond, or if the local node
        is not a voter.
        """
        client = self._client
        with suppress(RaftError, TimeoutError):
            stats = client._request_status("stats", of_leader=True)
            return _LeaderReport(
                client.peers(of_leader=True), client.explain(of_leader=True), stats
            )
        return None

    def _time_read(self) -> _ProbeResult:
        """Time a consistent read. It needs a majority and the state machine, but no log entry."""
        began = THREADS.monotonic()
        try:
            self._client.read_barrier(QUERY_TIMEOUT).result(QUERY_TIMEOUT)
        except TimeoutError:
            return _READ_TIMED_OUT
        except RaftError:  # leadership is changing, or the node's own findings give the reason
            return _ProbeResult()
        return _ProbeResult(THREADS.monotonic() - began)


def _problems_from_leader(
    leader: str, report: _LeaderReport, stats: dict[str, str], known: list[str]
) -> list[str]:
    """Return what the leader's report adds to the `known` problems of the node with `stats`."""
    local_id = stats["server_id"]
    others = [each for each in report.problems if not each.startswith(f"{local_id} says: ")]
    others = [e for e in others if not (e.startswith(BACKUP_OVERDUE) and e in known)]
    # Prefix each problem with the leader's id, because its text refers to "this server".
    problems = [f"{leader} reports: {each}" for each in others]
    own, leaders = stats.get("fsm_application"), report.stats.get("fsm_application")
    if own and leaders and own != leaders:
        problems.append(
            f"{local_id} runs the state machine {own}, but the leader {leader} runs {leaders}."
            " Unless you are renaming the class, correct RAFT_APP on one of them."
        )
    return problems


def _summarize_health(
    leader: str, read: _ProbeResult, is_ready: bool, problems: list[str]
) -> tuple[str, str]:
    """Return a one-sentence summary of the cluster's health, and the CSS class for its severity."""
    if not leader:
        return "The cluster is down, as seen from this host: there is no leader.", "bad"
    if read.failure:
        return f"The cluster has a leader, but {read.failure}.", "bad"
    if not is_ready:
        return "The cluster is up, but this host cannot serve requests.", "bad"
    if problems:
        return "The cluster is up, but needs attention.", "poor"
    return "The cluster is up.", "well"


def _follower_health(peer: Peer | None) -> str:
    """Return a short label for a follower's replication state, or "" if the state is unknown."""
    if peer is None:
        return ""
    if peer.failures:
        return "unreachable"
    if peer.match_index is None:
        return ""
    if peer.counts is False and peer.suffrage is ServerSuffrage.VOTER:
        return "excluded from quorum"
    return "lagging" if (peer.lag or 0) > _MAX_HEALTHY_LAG else "up to date"


def _available_actions(
    members: Configuration, peers: Mapping[str, Peer], server: Server
) -> list[str]:
    """Return the names of the actions that an operator can currently perform on a follower."""
    has_vote = server.suffrage is ServerSuffrage.VOTER
    is_healthy = _follower_health(peers.get(server.id)) not in (
        "unreachable",
        "excluded from quorum",
    )
    actions = ["transfer" if has_vote else "add"] if is_healthy else []
    with suppress(RaftError):
        check_remaining_quorum(members, peers, server.id)
        actions += ["demote", "remove"] if has_vote else ["remove"]
    return actions
