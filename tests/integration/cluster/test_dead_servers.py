"""Test the optional automatic removal of servers that are permanently down."""

from types import SimpleNamespace

import pytest

from raft import Config
from raft.folder import _FolderNode
from raft.service.dead_servers import remove_dead_server
from raft.testing.cluster import SCALE, Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = pytest.mark.slow

AFTER = 0.5 * SCALE


def silence(cluster: Cluster, gone: str) -> None:
    """Wait until the leader has not heard a server for long."""

    def seconds() -> float:
        peers = {peer.id: peer for peer in cluster.leader().node.peers()}
        return peers[gone].last_contact or 0.0

    cluster.wait_for(lambda: seconds() > AFTER, what="a silence")


def patient(config: Config) -> None:
    """Let a leader with one follower survive a moment in which a busy machine runs neither."""
    config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = AFTER


def test_the_lost_one_of_three_stays_until_another_takes_its_place() -> None:
    with Cluster(3, configure=patient) as cluster:
        leader, lost = cluster.leader(), cluster.followers()[0]
        cluster.stop(lost)
        silence(cluster, lost.id)
        assert remove_dead_server(leader.node, AFTER) == ""

        new = cluster.add()
        leader.node.add_voter(new.id, new.address, catch_up=True).result(WAIT_TIMEOUT)

        assert remove_dead_server(leader.node, AFTER) == lost.id
        assert remove_dead_server(leader.node, AFTER) == ""
        servers = leader.node.get_configuration().result(WAIT_TIMEOUT).servers
        assert lost.id not in {server.id for server in servers}


def test_a_server_without_a_vote_may_always_go_and_only_the_leader_decides() -> None:
    with Cluster(3) as cluster:
        leader, lost = cluster.leader(), cluster.add()
        leader.node.add_nonvoter(lost.id, lost.address).result(WAIT_TIMEOUT)
        cluster.stop(lost)
        silence(cluster, lost.id)
        follower = next(m for m in cluster.running() if not m.is_leader())

        assert remove_dead_server(follower.node, AFTER) == ""
        assert remove_dead_server(leader.node, 3600.0) == ""
        assert remove_dead_server(leader.node, AFTER) == lost.id


def test_a_removal_that_fails_is_said_and_tried_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Cluster(4) as cluster:
        leader, (lost, *others) = cluster.leader(), cluster.followers()
        cluster.stop(lost)
        silence(cluster, lost.id)
        for other in others:
            cluster.stop(other)

        assert remove_dead_server(leader.node, AFTER) == ""

    assert "failed to remove dead server" in caplog.text


def test_one_check_removes_every_server_that_is_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(1) as cluster:
        node = cluster.leader().node
        for name in ("gone-1", "gone-2", "gone-3"):
            node.add_nonvoter(name, f"{name}:1").result(WAIT_TIMEOUT)
            silence(cluster, name)
        has_stopped = iter([False, True])
        event = SimpleNamespace(wait=lambda _: next(has_stopped))
        monkeypatch.setattr(
            "raft.folder.remove_dead_server", lambda _, s: remove_dead_server(node, s)
        )

        _FolderNode._remove_dead_servers(SimpleNamespace(_shutdown_event=event), AFTER)

        assert not node.peers()
