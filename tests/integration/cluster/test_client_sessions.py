"""Test client sessions that have been dropped, and more clients than the session limit allows."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.sessions import ExactlyOnce
from raft.testing.cluster import Cluster, Member
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = pytest.mark.real_time


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Member]:
    with Cluster(1, make_fsm=lambda: ExactlyOnce(RecordingFSM())) as cluster:
        leader = cluster.leader()
        with Endpoint(leader.node, f"unix://{tmp_path}/s"):
            yield leader


def entries(host: Member, clients: list[RaftClient]) -> int:
    """Return how many entries a command of each client takes."""
    before = host.node.last_index()
    for client in clients:
        client.call(b"x", WAIT_TIMEOUT)
    return host.node.last_index() - before


def test_a_client_whose_session_is_forgotten_opens_another(host: Member, tmp_path: Path) -> None:
    """Else each of its later commands is refused once, and its locks are not free when it ends."""
    with RaftClient(f"unix://{tmp_path}/s") as client:
        assert client.call(b"x", WAIT_TIMEOUT) == 1
        host.fsm._sessions.clear()  # as after an hour without a command

        assert entries(host, [client]) == 3  # refused, another session, and the command
        assert entries(host, [client]) == 1
    assert host.fsm.fsm.commands() == [b"x"] * 3


@pytest.mark.slow
def test_more_clients_than_there_is_room_for_push_nobody_out(host: Member, tmp_path: Path) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(RaftClient(f"unix://{tmp_path}/s")) for _ in range(80)]
        entries(host, clients)  # opens sessions

        assert entries(host, clients) == 80


@pytest.fixture
def small_host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Member]:
    """A node that keeps eight sessions."""
    monkeypatch.setattr(ExactlyOnce, "_max_sessions", 8)
    with Cluster(1, make_fsm=lambda: ExactlyOnce(RecordingFSM())) as cluster:
        yield cluster.leader()


def test_clients_that_had_sessions_elsewhere_do_not_exceed_the_limit(
    small_host: Member, tmp_path: Path
) -> None:
    with Endpoint(small_host.node, tmp_path / "s"), ExitStack() as stack:
        clients = [stack.enter_context(RaftClient(tmp_path / "s")) for _ in range(10)]
        for number, client in enumerate(clients):
            client._sessions.add_name(f"other/{number}-ab")
        entries(small_host, clients)

        assert entries(small_host, clients) == 10


def test_the_clients_of_two_endpoints_do_not_evict_each_other(
    small_host: Member, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        clients = []
        for path in (tmp_path / "a", tmp_path / "b"):
            stack.enter_context(Endpoint(small_host.node, path))
            clients += [stack.enter_context(RaftClient(path)) for _ in range(5)]
        entries(small_host, clients)

        assert entries(small_host, clients) == 10
