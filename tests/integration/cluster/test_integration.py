"""Run hashicorp/raft's integration tests (INT-01 to INT-04) over loopback TCP."""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import Config, Configuration, Raft, RaftState, Server
from raft.messages import (
    RPC,
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RPCHeader,
)
from raft.observer import LeaderObservation, Observation, Observer
from raft.snapshots import FileSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, fast_config, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.integration.cluster.helpers import HEARTBEAT, WAIT_TIMEOUT, compact

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

Configure = Callable[[Config], None]


class TCPServer:
    """One server: its store, snapshots and address outlive its node."""

    def __init__(self, server_id: str, folder: Path) -> None:
        self.id = server_id
        self.folder = folder / server_id
        self.store = InmemStore()
        self.address = free_address()  # no other process takes it while the server is down
        self.is_up = False
        self.is_member = False

    def start(self, configure: Configure) -> None:
        """Start a node on the server's address."""
        config = fast_config(self.id)
        config.snapshot_threshold, config.trailing_logs = 100, 10
        configure(config)
        self.fsm = RecordingFSM()
        self.transport = TCPTransport(self.address, max_pool=2, timeout=1.0 * SCALE)
        snapshots = FileSnapshotStore(self.folder, retain=3)
        self.node = Raft(config, self.fsm, self.store, self.store, snapshots, self.transport)
        self.is_up = True

    def stop(self) -> None:
        """Shut the node down; store, snapshots and address stay."""
        if self.is_up:
            self.is_up = False
            self.node.shutdown().result(WAIT_TIMEOUT)

    def server(self) -> Server:
        """Return the server as a voter."""
        return Server(self.id, self.address)


class Servers:
    """All servers of a test, numbered n1, n2, ..."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.all: list[TCPServer] = []

    def start(self, count: int, configure: Configure = lambda _: None) -> list[TCPServer]:
        """Start blank servers."""
        made = []
        for _ in range(count):
            server = TCPServer(f"n{len(self.all) + 1}", self.folder)
            self.all.append(server)
            server.start(configure)
            made.append(server)
        return made

    def bootstrap(self, servers: list[TCPServer]) -> None:
        """Make servers one cluster."""
        everybody = Configuration([server.server() for server in servers])
        servers[0].node.bootstrap_cluster(everybody).result(WAIT_TIMEOUT)
        for server in servers:
            server.is_member = True
        self.leader()

    def add(self, configure: Configure) -> None:
        """Start a blank server and have it added as a voter."""
        added = self.start(1, configure)[0]
        self.leader().node.add_voter(added.id, added.address).result(WAIT_TIMEOUT)
        added.is_member = True

    def agreed(self) -> TCPServer | None:
        """Return the leader once all members that are up name it."""
        up = [server for server in self.all if server.is_up and server.is_member]
        leaders = [server for server in up if server.node.state() is RaftState.LEADER]
        named = {server.node.leader_with_id()[1] for server in up}
        return leaders[0] if len(leaders) == 1 and named == {leaders[0].id} else None

    def leader(self) -> TCPServer:
        """Wait for a leader that all know."""
        found: TCPServer = wait_for(self.agreed, what="an agreed leader")
        return found

    def followers(self) -> list[TCPServer]:
        """Return who is up and does not lead."""
        leader = self.leader()
        return [server for server in self.all if server.is_up and server is not leader]


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Servers]:
    made = Servers(tmp_path)
    yield made
    for server in made.all:
        server.stop()


def passes(seconds: float) -> Callable[[], bool]:
    """Return a predicate that becomes true after so long."""
    until = time.monotonic() + seconds
    return lambda: time.monotonic() >= until


def test_a_cluster_grows_shrinks_and_gets_a_restarted_server_back(servers: Servers) -> None:
    """INT-01, with a second instead of five for the leader's pauses to grow."""
    sent: list[bytes] = []

    def configure(config: Config) -> None:
        # Seven servers share one interpreter, which can stall for longer than the timeouts of
        # `fast_config`. The election that follows would fail the commands in flight.
        config.heartbeat_timeout = config.election_timeout = 1.0 * SCALE
        config.leader_lease_timeout = 1.0 * SCALE

    def apply(size: int = 0) -> None:
        batch = [b"test %d " % number for number in range(len(sent), len(sent) + 100)]
        batch = [command.ljust(size, b"x") for command in batch]
        node = servers.leader().node
        for future in [node.apply(command) for command in batch]:
            future.result(WAIT_TIMEOUT)
        sent.extend(batch)

    def check() -> None:
        for server in [s for s in servers.all if s.is_up]:
            wait_for(lambda s=server: s.fsm.commands() == sent, what=f"commands at {server.id}")

    first = servers.start(1, configure)[0]
    servers.bootstrap([first])
    apply()
    first.node.snapshot().result(WAIT_TIMEOUT)
    for _ in range(4):
        servers.add(configure)
    apply()
    check()

    servers.leader().node.snapshot().result(WAIT_TIMEOUT)
    away = next(server for server in servers.followers() if server is not first)
    away.stop()
    apply(size=10_000)
    compact(servers.leader().node, servers.leader().store, without=[away.id])
    wait_for(passes(1.0 * SCALE))
    behind = away.store.last_index()
    assert servers.leader().store.first_index() > behind + 1
    away.start(configure)
    check()
    assert away.fsm.restores > 0

    dead = [server for server in servers.followers() if server not in (first, away)][:2]
    for server in dead:
        server.stop()
    apply()
    for _ in range(2):
        servers.add(configure)
    for server in dead:
        servers.leader().node.remove_server(server.id).result(WAIT_TIMEOUT)
    check()
    first.stop()
    apply()
    check()
    assert len(sent) == 500
    assert len(servers.followers()) == 3


def leader_changes(server: TCPServer) -> list[str]:
    """Return a list that grows with the leaders that a server learns of."""
    seen: list[str] = []

    def note(observation: Observation) -> bool:
        if isinstance(observation.data, LeaderObservation) and observation.data.leader_id:
            seen.append(observation.data.leader_id)
        return False

    server.node.register_observer(Observer(None, filter=note))
    return seen


@pytest.mark.parametrize("slow", [False, True])
def test_a_restarted_follower_does_not_depose_its_leader(servers: Servers, slow: bool) -> None:
    """INT-02, INT-03, ELE-13: with the same timings, and with a longer timeout that is reloaded.

    INT-02 differs from hashicorp/raft, which expects a leader change because the leader's long
    backoff makes it contact the follower too late. Here heartbeats end the backoff (peer
    reconnection), and pre-votes are rejected as long as the leader is known.
    """
    trio = servers.start(3)
    servers.bootstrap(trio)
    leader, follower = servers.leader(), servers.followers()[0]
    term, seen = leader.node.current_term(), leader_changes(leader)
    follower.stop()
    wait_for(passes(1.0 * SCALE))  # so that the leader's pauses grow

    def configure(config: Config) -> None:
        if slow:
            config.heartbeat_timeout = config.election_timeout = 1.0 * SCALE

    follower.start(configure)
    wait_for(passes(1.0 * SCALE))

    assert servers.leader() is leader
    assert leader.node.current_term() == term
    assert seen == []
    if not slow:
        return
    votes: list[float] = []
    for server in servers.followers():
        watch_votes(server, votes)
        server.node._core.transport.set_hangup_handler(lambda _: None)  # only the timer counts
        now = server.node.reloadable_config()
        timeout = 0.25 * SCALE
        server.node.reload_config(replace(now, heartbeat_timeout=timeout, election_timeout=timeout))
    wait_for(passes(0.3 * SCALE))
    assert votes == []
    stopped = time.monotonic()
    leader.stop()
    wait_for(lambda: votes, what="a vote request")
    assert min(votes) - stopped >= 0.05 * SCALE


def watch_votes(server: TCPServer, votes: list[float]) -> None:
    """Note when a server is asked for a vote."""

    def note(observation: Observation) -> bool:
        if isinstance(observation.data, RequestVoteRequest | RequestPreVoteRequest):
            votes.append(time.monotonic())
        return False

    server.node.register_observer(Observer(None, filter=note))


def test_pre_votes_are_no_contact_on_the_heartbeat_fast_path(servers: Servers) -> None:
    """INT-04: PRE-10 over TCP, whose heartbeats are answered on the connection's thread."""

    def configure(config: Config) -> None:
        config.commit_timeout = 5.0 * SCALE

    trio = servers.start(3, configure)
    servers.bootstrap(trio)
    leader, followers = servers.leader(), servers.followers()
    asking = TCPTransport("127.0.0.1:0")
    asking.identify(leader.id, leader.node.cluster_id)
    header = RPCHeader(leader.id, leader.address)

    def ask(follower: TCPServer) -> bool:
        last = leader.node.last_index()
        term = leader.node.current_term()
        request = RequestPreVoteRequest(header, term, last, term)
        return asking.request_pre_vote(follower.id, follower.address, request, WAIT_TIMEOUT).granted

    def refuse(rpc: RPC) -> None:
        if isinstance(rpc.command, AppendEntriesRequest):
            rpc.respond(AppendEntriesResponse(header, rpc.command.term))

    try:
        until = passes(1.0 * SCALE)
        wait_for(lambda: [ask(f) for f in followers] and until(), what="a while of pre-votes")
        assert servers.leader() is leader
        for follower in followers:
            follower.transport.set_heartbeat_handler(refuse)

        def has_changed() -> bool:
            for follower in followers:
                ask(follower)
            return any(f.node.state() is RaftState.LEADER for f in followers)

        wait_for(has_changed, 50 * HEARTBEAT, what="another leader")
    finally:
        asking.close()
