"""Test simulated clusters with slow components, or with links that drop large messages."""

import pytest

from raft.errors import OutcomeUnknownError
from tests.faults.simulation.worlds import in_led_cluster


def configure(config):
    config.heartbeat_timeout = config.election_timeout = 0.4
    config.leader_lease_timeout = 0.3
    config.commit_stall_timeout = 1.0


def serves(cluster):
    """Tell whether the leader, if there is one, commits a command."""
    leader = cluster.leader()
    if leader is None:
        return False
    has_ended, answer = leader.call(lambda node: node.apply(b"x").result(1), 2)
    return has_ended and isinstance(answer, int)


@pytest.mark.parametrize("seed", range(3))
def test_a_leader_whose_entries_vanish_is_succeeded_by_one_that_can_commit(seed):
    def story(cluster, leader):
        cluster.network.links.dropping_large[leader.address] = None
        _, answer = leader.call(lambda node: node.apply(b"lost").result(10), 10)
        cluster.wait_for(lambda: serves(cluster), 10, "service by another")
        return answer, cluster.leader() is leader

    answer, is_same = in_led_cluster(story, seed=seed, configure=configure)

    assert isinstance(answer, OutcomeUnknownError)
    assert "heartbeats are answered" in str(answer)
    assert not is_same


def test_where_nobody_can_commit_leadership_goes_round_slowly():
    def story(cluster, leader):
        for server in cluster.servers.values():
            cluster.network.links.dropping_large[server.address] = None
        leader.call(lambda node: node.apply(b"lost").result(10), 10)
        before = cluster.leader_changes
        cluster.scheduler.sleep(30.0)
        changes = cluster.leader_changes - before
        cluster.network.links.dropping_large.clear()
        cluster.wait_for(lambda: serves(cluster), 10, "service once entries pass")
        return changes

    assert 0 < in_led_cluster(story, configure=configure) <= 30 / 1.0


@pytest.mark.parametrize("seed", range(3))
def test_votes_that_take_nearly_an_election_timeout_to_store_elect_a_leader(seed):
    """A voter writes once for a vote, and its candidate waits until the round is over."""

    def story(cluster, leader):
        for server in cluster.servers.values():
            server.disk.vote_seconds = 0.35
        leader.crash()
        began = cluster.scheduler.now
        cluster.wait_for(lambda: serves(cluster), 10, "a leader of slow disks")
        return cluster.scheduler.now - began

    assert in_led_cluster(story, seed=seed, configure=configure) < 8.0


def has_committed_its_log(cluster):
    leader = cluster.leader()
    return leader is not None and leader.node.commit_index() == leader.node.last_index()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("count", "fast"), [(3, 0), (3, 1), (5, 0), (5, 1)])
@pytest.mark.full(keep=2)
def test_an_election_finishes_although_disks_need_seconds_for_each_write(count, fast, seed):
    def story(cluster, leader):
        cluster.scheduler.sleep(3.0)
        leader.crash()
        for server in cluster.live_servers()[fast:]:
            server.disk.vote_seconds, server.disk.slowness = 3.0, 400.0
        cluster.wait_for(lambda: has_committed_its_log(cluster), 40, "a leader of slow disks")

    in_led_cluster(story, count, seed=seed)


def test_a_slow_vote_does_not_delay_the_next_election():
    def story(cluster, leader):
        leader.crash()
        for server in cluster.live_servers():
            server.disk.vote_seconds = 4.0
        second = cluster.wait_for(cluster.leader, 60, "a leader of slow disks")
        for server in cluster.live_servers():
            server.disk.vote_seconds = 0.0
        cluster.scheduler.sleep(0.5)
        second.crash()
        cluster.wait_for(lambda: has_committed_its_log(cluster), 4, "a prompt election")

    in_led_cluster(story, 5)


@pytest.mark.parametrize("seed", range(3))
def test_a_transfer_waits_for_slow_disks(seed, monkeypatch):
    # The leader estimates the target's disk from its own, so all writes must take equally long.
    for bound in ("_MIN_SYNC_SECONDS", "_MAX_SYNC_SECONDS"):
        monkeypatch.setattr(f"raft.testing.simulation.disk.{bound}", 0.0025)

    def story(cluster, leader):
        for server in cluster.servers.values():
            server.disk.vote_seconds, server.disk.slowness = 1.5, 400.0
        for _ in range(20):  # the leader measures its disk
            leader.call(lambda node: node.barrier().result(10), 10)
        return leader.call(lambda node: node.leadership_transfer().result(20), 20)

    assert in_led_cluster(story, seed=seed) == (True, None)
