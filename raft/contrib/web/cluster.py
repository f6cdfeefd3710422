"""What the web page says of the cluster: whether it is up, and how each server is."""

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
from raft.errors import DiskFullError, RaftError
from raft.runtime import start_thread
from raft.service.operations import check_rest
from raft.types import Configuration, LeadershipEvent, Peer, Server, ServerSuffrage

T = TypeVar("T")

PATIENCE = 1.0
"""Seconds that the page waits for an answer that it wants to show."""

_MOST_EVENTS = 10
_LATE = 1000  # entries by which a server that keeps up may be behind


class _Report(NamedTuple):
    """What only the leader knows."""

    peers: list[Peer]
    troubles: list[str]
    versions: str


class _Write(NamedTuple):
    """What has become of a write. Both are empty if none can be timed from this host."""

    seconds: float | None = None
    fault: str = ""


_SLOW = _Write(fault="a write takes more than a second")


class ServerView(NamedTuple):
    """A member, and the actions on it that can work now."""

    server: Server
    peer: Peer | None
    health: str
    actions: list[str]


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The cluster, as the node of this host and the leader know it."""

    stats: dict[str, str]
    leader: str
    verdict: str
    """Whether it is up, in a sentence."""
    mood: str
    """`well`, `poor` or `bad`."""
    troubles: list[str]
    servers: list[ServerView]
    has_report: bool
    """Whether the leader has answered. If not, no change of the members would reach it."""
    too_old: str
    """The voters for whose upgrade durable functions wait."""
    write_seconds: float | None
    room: int | None
    events: list[LeadershipEvent]

    @property
    def now(self) -> float:
        """The time of the node, in seconds since 1970."""
        return float(self.stats["wall_clock"])


class _Inquiry(Generic[T]):
    """A question that may get no answer for long. Visitors share it, so that none pile up."""

    def __init__(self, ask: Callable[[], T]) -> None:
        self._ask = ask
        self._lock = threading.Lock()  # guards the next
        self._latest: dict[int, Future[T]] = {}  # by process: a forked child asks for itself

    def begin(self) -> Future[T]:
        """Return what will have the answer: that of the question under way, or of a new one."""
        with self._lock:
            future = self._latest.get(os.getpid())
            if future is not None and not future.done():
                return future
            new = self._latest[os.getpid()] = Future()
        start_thread("raft-page-asks", lambda: self._answer(new))
        return new

    def _answer(self, future: Future[T]) -> None:
        try:
            future.set_result(self._ask())
        except Exception as error:  # noqa: BLE001 - it is for all who wait
            future.set_exception(error)


class Watch:
    """Looks at a cluster, and never waits long for its leader. Any thread calls."""

    def __init__(self, client: RaftClient) -> None:
        self._client = client
        self._report = _Inquiry(self._ask_leader)
        self._write = _Inquiry(self._time_write)

    def look(self) -> ClusterView:
        """Return how the cluster is; `RaftError` if the node of this host does not answer."""
        client = self._client
        is_ready = client.is_ready(PATIENCE)  # first: the other calls wait much longer for a node
        report, write = self._hear() if client.leader_with_id()[1] else (None, _Write())
        stats, leader = client.stats(), client.leader_with_id()[1]
        own, troubles, members = stats["server_id"], client.explain(), client.get_configuration()
        if leader == own:
            report = _Report(client.peers(), [], stats.get("fsm_versions", ""))
        elif not leader:
            report = None
        if report is not None:
            others = [each for each in report.troubles if not each.startswith(f"{own} says: ")]
            troubles += [f"{leader} reports: {each}" for each in others]  # it says "this server"
        peers = {peer.id: peer for peer in (client.peers() if report is None else report.peers)}
        verdict, mood = _judge(leader, write, is_ready, troubles)
        held_back = voters_without("raft.shared", 3, report.versions if report else "")
        return ClusterView(
            stats=stats,
            leader=leader,
            verdict=verdict,
            mood=mood,
            troubles=troubles,
            servers=[
                ServerView(
                    server,
                    peer := peers.get(server.id),
                    "leads" if server.id == leader else _health(peer),
                    _actions(members, peers, server) if report and server.id != leader else [],
                )
                for server in members.servers
            ],
            has_report=report is not None,
            too_old=held_back,
            write_seconds=write.seconds,
            room=client.store_stats().get("room_bytes"),
            events=client.history()[: -_MOST_EVENTS - 1 : -1],
        )

    def _hear(self) -> tuple[_Report | None, _Write]:
        report, write = self._report.begin(), self._write.begin()
        wait(list[Future[Any]]((report, write)), PATIENCE)
        return report.result() if report.done() else None, write.result() if write.done() else _SLOW

    def _ask_leader(self) -> _Report | None:
        """Return None if the leader is of an early release, is silent, or this host has no vote."""
        client = self._client
        with suppress(RaftError, TimeoutError):
            versions = client._look("stats", of_leader=True).get("fsm_versions", "")
            return _Report(client.peers(of_leader=True), client.explain(of_leader=True), versions)
        return None

    def _time_write(self) -> _Write:
        try:
            return _Write(self._client.time_write(PATIENCE).applied)
        except TimeoutError:
            return _SLOW
        except DiskFullError:
            return _Write(fault="its disk is too full for writes")
        except RaftError:  # only the leader's host can time one, or leadership changes just now
            return _Write()


def _judge(leader: str, write: _Write, is_ready: bool, troubles: list[str]) -> tuple[str, str]:
    """Return whether the cluster is up, and how bad that is."""
    if not leader:
        return "The cluster is down, as seen from this host: there is no leader.", "bad"
    if write.fault:
        return f"The cluster has a leader, but {write.fault}.", "bad"
    if not is_ready:
        return "The cluster is up, but this host cannot serve requests.", "bad"
    if troubles:
        return "The cluster is up, but needs attention.", "poor"
    return "The cluster is up.", "well"


def _health(peer: Peer | None) -> str:
    """Return in a word how a follower is, as its leader knows it; nothing if that is not known."""
    if peer is None:
        return ""
    if peer.failures:
        return "silent"
    if peer.match_index is None:
        return ""
    if peer.counts is False and peer.suffrage is ServerSuffrage.VOTER:
        return "does not count"
    return "late" if (peer.lag or 0) > _LATE else "keeps up"


def _actions(members: Configuration, peers: Mapping[str, Peer], server: Server) -> list[str]:
    """Return what can be done with a follower now."""
    has_vote = server.suffrage is ServerSuffrage.VOTER
    is_sound = _health(peers.get(server.id)) not in ("silent", "does not count")
    actions = ["transfer" if has_vote else "add"] if is_sound else []
    with suppress(RaftError):
        check_rest(members, peers, server.id)
        actions += ["demote", "remove"] if has_vote else ["remove"]
    return actions
