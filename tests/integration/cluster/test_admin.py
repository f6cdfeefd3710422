"""Test that a follower forwards its clients' admin requests to the leader."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import NoSuchServerError, NotLeaderError, OutcomeUnknownError, SnapshotError
from raft.ipc.admin import _ForwardedRequest, encode_result
from raft.messages import AdminRequest, AdminResponse
from raft.testing.cluster import Cluster, Member, wait_for
from raft.transport import InmemTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, header_of

pytestmark = pytest.mark.real_time


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        apply_count(cluster.leader(), 3)
        cluster.assert_same_state()
        yield cluster


@pytest.fixture
def client(cluster: Cluster, tmp_path: Path) -> Iterator[RaftClient]:
    """A client of a follower; all three nodes are served."""
    with ExitStack() as served:
        for member in cluster.members.values():
            served.enter_context(Endpoint(member.node, f"unix://{tmp_path}/{member.id}.sock"))
        follower = cluster.followers()[0]
        yield served.enter_context(RaftClient(f"unix://{tmp_path}/{follower.id}.sock"))


@pytest.mark.slow
def test_members_change_from_any_host(cluster: Cluster, client: RaftClient) -> None:
    new = cluster.add()

    assert client.add_voter(new.id, new.address, catch_up=True) > 0
    assert cluster.leader().node.get_configuration().result().has_vote(new.id)
    assert new.id in {peer.id for peer in client.peers(of_leader=True) if peer.match_index}
    client.demote_voter(new.id)
    client.remove_server(new.id)
    with pytest.raises(NoSuchServerError, match="there is no server 'n9': the members are"):
        client.remove_server("n9")


def test_leadership_is_handed_over_from_any_host(cluster: Cluster, client: RaftClient) -> None:
    own = client.stats()["server_id"]

    assert client.leadership_transfer(own) == own  # which asks for its own election


@pytest.mark.slow
def test_a_host_that_does_not_lead_replaces_the_state_of_all(
    cluster: Cluster, client: RaftClient, tmp_path: Path
) -> None:
    index = client.save_backup(f"{tmp_path}/monday")
    apply_count(cluster.leader(), 2, b"later")

    assert client.restore_backup(f"{tmp_path}/monday") == index

    assert cluster.assert_same_state() == [b"command-%d" % n for n in range(3)]


def test_a_backup_that_is_spoiled_on_its_way_changes_nothing(
    cluster: Cluster, client: RaftClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.save_backup(f"{tmp_path}/monday")
    change = client._request_once

    def spoil(method: str, *arguments: object) -> object:
        if method == "write_restore":
            arguments = (*arguments[:2], b"?" * len(arguments[2]))  # type: ignore[arg-type]
        return change(method, *arguments)

    monkeypatch.setattr(client, "_request_once", spoil)
    with pytest.raises(SnapshotError):
        client.restore_backup(f"{tmp_path}/monday")

    assert cluster.assert_same_state() == [b"command-%d" % n for n in range(3)]


def test_a_leader_that_is_not_served_is_named(cluster: Cluster, tmp_path: Path) -> None:
    address = f"unix://{tmp_path}/raft.sock"
    with (
        Endpoint(cluster.followers()[0].node, address),
        RaftClient(address) as client,
        pytest.raises(NotLeaderError) as refused,
    ):
        client.leadership_transfer(client.stats()["server_id"])

    assert refused.value.leader_id == cluster.leader().id


def test_a_server_without_a_vote_changes_nothing(cluster: Cluster, client: RaftClient) -> None:
    """It gets the log, but could not lead: its clients have no more rights than it has."""
    client.demote_voter(client.stats()["server_id"])
    wait_for(lambda: not client.get_configuration().has_vote(client.stats()["server_id"]))

    with pytest.raises(NotLeaderError):
        client.leadership_transfer()


# ---- messages ----


def ask_leader(
    leader: Member, sender: Member, number: bytes, question: bytes = b""
) -> AdminResponse:
    transport = InmemTransport("somebody", WAIT_TIMEOUT)
    transport.connect(leader.address, leader.transport)
    request = AdminRequest(header_of(sender), number, question)
    return transport.run_errand(leader.id, leader.address, request, WAIT_TIMEOUT)


def test_a_question_that_comes_twice_runs_once(
    cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower = cluster.leader(), cluster.followers()[0]
    done: list[str] = []
    monkeypatch.setitem(
        leader.node._core.admin_request_handler.__self__._methods,  # type: ignore[union-attr]
        "snapshot",
        lambda: done.append("snapshot"),
    )
    assert ask_leader(leader, follower, b"").is_known  # this one may ask
    assert not ask_leader(leader, follower, b"1").is_known
    for _ in range(2):
        assert ask_leader(leader, follower, b"1", encode_result(["snapshot"])).is_known
    wait_for(lambda: ask_leader(leader, follower, b"1").answer)

    assert done == ["snapshot"]


def test_a_forwarded_request_whose_leader_is_lost_is_in_doubt(
    cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.ipc.admin._LEADER_RETRY_TIMEOUT", 0.2)
    monkeypatch.setattr("raft.ipc.admin._LONG_POLL_TIMEOUT", 0.01)  # so that it is asked again
    new = cluster.add()
    cluster.disconnect(new)  # so that it takes long

    leader = cluster.leader()
    add = leader.node.add_voter

    def lose(*arguments: object, **rest: object) -> object:
        cluster.disconnect(leader)
        return add(*arguments, **rest)  # type: ignore[arg-type]

    monkeypatch.setattr(leader.node, "add_voter", lose)
    with pytest.raises(OutcomeUnknownError, match="See `raft status`"):
        client.add_voter(new.id, new.address, catch_up=True)


def test_the_removal_of_a_leader_that_ends_without_an_answer_is_done(
    cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.ipc.admin._LONG_POLL_TIMEOUT", 0.01)
    leader, end = cluster.leader(), _ForwardedRequest.complete

    def end_unheard(forwarded: _ForwardedRequest, answer: object) -> None:
        cluster.disconnect(leader)
        end(forwarded, answer)

    monkeypatch.setattr(_ForwardedRequest, "complete", end_unheard)
    leader.is_running = False

    assert client.remove_server(leader.id) == cluster.leader().node.get_configuration().index()


@pytest.mark.slow
def test_a_membership_change_without_a_leader_waits_for_the_next_one(
    cluster: Cluster, client: RaftClient
) -> None:
    """Operators ask for it just then: a host is down, and is to leave."""
    leader = cluster.leader()
    leader.node.shutdown()
    leader.is_running = False

    assert client.demote_voter(leader.id) > 0
    assert client.remove_server(leader.id) > 0

    assert cluster.leader().node.get_configuration().result().server(leader.id) is None


@pytest.mark.slow
def test_a_membership_change_that_a_stopping_leader_refuses_waits_for_the_next_one(
    cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = cluster.leader()
    core = leader.node._core

    def refuse_and_stop(rpc, may_begin):
        rpc.respond(None, core.inbox.closed_error())
        leader.node.shutdown()
        leader.is_running = False

    monkeypatch.setattr(core, "admin_request_handler", refuse_and_stop)

    assert client.demote_voter(leader.id) > 0
    assert not cluster.leader().node.get_configuration().result().has_vote(leader.id)


@pytest.mark.slow
@pytest.mark.parametrize("has_asked_before", [False, True])
def test_a_membership_change_waits_for_the_next_leader_once_the_endpoint_has_closed(
    cluster: Cluster, client: RaftClient, tmp_path: Path, caplog, monkeypatch, has_asked_before
) -> None:
    """`raft serve` closes its endpoint before its node."""
    monkeypatch.setattr("raft.ipc.admin._SHUTDOWN_GRACE_PERIOD", 60.0)  # outlasts the test
    caplog.set_level("DEBUG", "raft")  # the refusal's warning may be throttled
    leader = cluster.leader()
    with Endpoint(leader.node, f"unix://{tmp_path}/leader.sock"):
        if has_asked_before:
            client.peers(of_leader=True)

    with ThreadPoolExecutor(1) as pool:
        change = pool.submit(client.demote_voter, leader.id)
        wait_for(lambda: "does not accept client requests" in caplog.text)
        cluster.stop(leader)

        assert change.result() > 0
    assert not cluster.leader().node.get_configuration().result().has_vote(leader.id)


@pytest.mark.slow
def test_a_leader_that_keeps_leading_without_its_endpoint_refuses_membership_changes(
    cluster: Cluster, client: RaftClient, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr("raft.ipc.admin._LEADER_RETRY_TIMEOUT", 3600.0)  # must not be awaited
    monkeypatch.setattr("raft.ipc.admin._SHUTDOWN_GRACE_PERIOD", 0.0)
    leader = cluster.leader()
    Endpoint(leader.node, f"unix://{tmp_path}/leader.sock").close()

    with pytest.raises(NotLeaderError):
        client.demote_voter(leader.id)


def test_to_hand_leadership_to_the_leader_is_done_already(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    address = f"unix://{tmp_path}/leader.sock"

    with Endpoint(leader.node, address), RaftClient(address) as client:
        assert client.leadership_transfer(leader.id) == leader.id
