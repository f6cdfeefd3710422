"""Collects the health of the cluster and of each server for the admin web page."""

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from raft.client import RaftClient
from raft.errors import RaftError
from raft.runtime import THREADS, start_thread
from raft.service.cluster_view import ClusterView, Report, ServerRow, ask_leader
from raft.service.operations import check_remaining_quorum
from raft.status.findings import Finding, Kind
from raft.status.merged_findings import MergedFinding
from raft.status.release_state import ReleaseState
from raft.types import DEVELOPMENT_ADDRESS, LeadershipEvent, Peer

QUERY_TIMEOUT = 1.0
"""How many seconds the page waits for a response from the local node or the leader."""

# The maximum number of leadership changes that the page lists.
_MAX_LEADERSHIP_EVENTS = 10


class _ProbeResult(NamedTuple):
    """The latency of a test read, or a description of why requests fail.

    Both fields keep their defaults if this host cannot measure read latency.
    """

    seconds: float | None = None
    failure: str = ""


_READ_TIMED_OUT = _ProbeResult(failure="a read takes more than a second")


class ServerView(NamedTuple):
    """A cluster member as the page shows it, with the actions that are currently possible."""

    server: ServerRow
    peer: Peer | None
    actions: list[str]


@dataclass(frozen=True, slots=True)
class PageStatus:
    """The state of the cluster, combined from the local node and the leader for display."""

    stats: dict[str, str]
    leader: str
    leader_seconds: int | None
    """How long the leader has led, by its own account. None if this host cannot ask it."""
    health_summary: str
    """A summary of the cluster's health, shown as the page's heading."""
    severity: str
    """The CSS class of the summary: `well`, `running` (a deployment), `poor` or `bad`."""
    findings: list[MergedFinding]
    can_write: bool
    """False if a command would certainly fail."""
    can_snapshot: bool
    can_grow: bool
    servers: list[ServerView]
    other_servers: str
    """Sums up the non-voters that `servers` leaves out; empty if none."""
    can_change_members: bool
    read_seconds: float | None
    free_disk_bytes: int | None
    events: list[LeadershipEvent]

    @property
    def now(self) -> float:
        """The local node's wall-clock time, as a Unix timestamp."""
        return float(self.stats["wall_clock"])

    @property
    def uses_shared(self) -> bool:
        """False if the node lacks `raft.shared`, or if its application has never used that."""
        return "shared" in self.stats and "shared_unused" not in self.stats

    @property
    def recent_failures(self) -> list[tuple[str, str, str]]:
        """The index, the error class and the name of the latest commands that raised."""
        errors, names = (
            dict(each.partition(" ")[::2] for each in self.stats.get(key, "").split("; ") if each)
            for key in ("fsm_recent_failures", "fsm_recent_failure_names")
        )
        return [(index, error, names.get(index, "")) for index, error in errors.items()]


class _SingleFlightQuery[T]:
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
        self._leader_query = _SingleFlightQuery(lambda: ask_leader(client))
        self._store_query = _SingleFlightQuery(lambda: client.store_stats())
        self._read_probe = _SingleFlightQuery(self._time_read)

    def get_status(self) -> PageStatus:
        """Return the cluster's current status. Raise `RaftError` if the local node is down."""
        client = self._client
        # Ask this first, so that an unreachable node fails fast. The other calls have much
        # longer timeouts.
        client._ask_if_ready(QUERY_TIMEOUT)
        report, read = (
            self._probe_leader() if client.leader_with_id()[1] else (None, _ProbeResult())
        )
        view = ClusterView(client, report)
        stats, leaders = view.own.stats, view.of_leader.stats if view.of_leader else {}
        findings = view.findings(of_tool=list(_compare_applications(stats, leaders)))
        summary, severity = _summarize_health(view, read, findings)
        has_news = int(stats["applied_index"]) > int(stats["last_snapshot_index"])
        rows, other_servers = view.brief_rows()
        return PageStatus(
            stats=stats,
            leader=view.leader,
            leader_seconds=int(leaders["leader_seconds"])
            if leaders.get("leader_seconds")
            else None,
            health_summary=summary,
            severity=severity,
            findings=view.brief_findings(findings),
            can_write=view.takes_writes is not False,
            can_snapshot=has_news
            and not read.failure
            and stats.get("release_state")
            not in (ReleaseState.STANDBY, ReleaseState.FAILED, ReleaseState.OUTVOTED),
            can_grow=_can_change_members(view) and view.leader_address != DEVELOPMENT_ADDRESS,
            servers=[
                ServerView(row, view.peers.get(row.id), _available_actions(view, row))
                for row in rows
            ],
            other_servers=other_servers,
            can_change_members=_can_change_members(view),
            read_seconds=read.seconds,
            free_disk_bytes=self._free_disk_bytes(),
            events=client.history()[: -_MAX_LEADERSHIP_EVENTS - 1 : -1],
        )

    def _free_disk_bytes(self) -> int | None:
        """Return the free space, or None if the disk has failed or does not answer in time."""
        query = self._store_query.start_or_join()
        if wait([query], QUERY_TIMEOUT).done and query.exception() is None:
            return query.result().get("room_bytes")
        return None

    def _probe_leader(self) -> tuple[Report | None, _ProbeResult]:
        # Query the leader and time a test read concurrently, with one timeout for both.
        report, read = self._leader_query.start_or_join(), self._read_probe.start_or_join()
        wait(list[Future[Any]]((report, read)), QUERY_TIMEOUT)
        return (
            report.result() if report.done() else None,
            read.result() if read.done() else _READ_TIMED_OUT,
        )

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


def _compare_applications(own: dict[str, str], leaders: dict[str, str]) -> Iterator[Finding]:
    ours, theirs = own.get("fsm_application"), leaders.get("fsm_application")
    if ours and theirs and ours != theirs:
        yield Finding(
            Kind.WRONG_CODE,
            f"{own['server_id']} runs the state machine {ours}, but the leader"
            f" {leaders['server_id']} runs {theirs}.",
            steps=["Unless you are renaming the class, correct RAFT_APP on one of them."],
            servers=[own["server_id"], leaders["server_id"]],
        )


def _summarize_health(
    view: ClusterView, read: _ProbeResult, findings: list[MergedFinding]
) -> tuple[str, str]:
    """Return the page's heading, and the CSS class for its severity."""
    if read.failure and view.is_ready and view.takes_writes is not False:
        return f"The cluster has a leader, but {read.failure}.", "bad"
    if view.takes_writes is False or view.health.get("diverged") or not view.is_ready:
        return view.headline(findings), "bad"
    if view.takes_writes is None or any(each.is_fault for each in findings):
        return view.headline(findings), "poor"
    return view.headline(findings), "running" if view.is_deploying else "well"


def _can_change_members(view: ClusterView) -> bool:
    return view.of_leader is not None and view.members.has_vote(view.own.id)


def _available_actions(view: ClusterView, server: ServerRow) -> list[str]:
    """Return the names of the actions on a server that can succeed now."""
    if not _can_change_members(view) or view.takes_writes is False or server.id == view.leader:
        return []
    actions = []
    if server.problem not in ("unreachable", "excluded from quorum", "diverged"):
        if not server.has_vote:
            actions.append("promote")
        elif server.id in view.health.get("successors", [server.id]):
            actions.append("transfer")
    with suppress(RaftError):
        check_remaining_quorum(view.members, view.peers, server.id)
        actions += ["demote", "remove"] if server.has_vote else ["remove"]
    return actions
