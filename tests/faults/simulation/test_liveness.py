"""Test the simulation's liveness checks for a degraded cluster and for a busy leader."""

from functools import partial

import pytest

from raft.service.dead_servers import remove_dead_server
from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.campaign.fault_limits import can_elect_leader
from tests.faults.simulation.campaign.liveness import LivenessTrials
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.scenario import Scenario
from tests.faults.simulation.worlds import in_led_cluster, in_quick_cluster, quick


def trials(cluster):
    return LivenessTrials(cluster, Operations(cluster), lambda: None)


@pytest.mark.parametrize(("count", "down"), [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)])
def test_as_many_servers_go_down_as_the_others_can_do_without(count, down):
    def story(cluster, leader):
        assert trials(cluster).do_without_some()
        return sum(not server.is_up() for server in cluster.servers.values())

    assert in_quick_cluster(story, count) == down


def test_a_cluster_that_could_serve_and_does_not_is_found():
    def story(cluster, leader):
        cluster.network.loss = 1.0
        trials(cluster).do_without_some()

    with pytest.raises(SimulationError, match="for a leader that commits among"):
        in_quick_cluster(story)


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_server_may_take_long_to_join_only_while_it_catches_up(is_stuck):
    def one_entry_at_a_time(config):
        quick(config)
        config.max_append_entries = config.max_inflight_appends = 1

    def story(cluster, leader):
        scenario = Scenario(cluster.scheduler, 0, 1, 0.0)
        scenario.cluster, spare = cluster, cluster.add()
        spare.start()
        cluster.network.links.lag[spare.address] = 0.1
        if is_stuck:
            cluster.cut_off([spare])
        began = cluster.scheduler.now
        scenario._check_server_can_join()
        return cluster.scheduler.now - began

    join = partial(in_led_cluster, story, 1, commands=150, configure=one_entry_at_a_time)
    if is_stuck:
        with pytest.raises(SimulationError, match="12 s for n2 to get a vote"):
            join()
    else:
        assert join() > 12


def test_damage_stops_nobody_while_one_server_is_whole():
    def story(cluster, leader):
        servers, found = list(cluster.servers.values()), []
        cluster.wait_for(lambda: len({s.disk.last_entry() for s in servers}) == 1, 60, "the log")
        for server in servers:
            found.append(can_elect_leader(cluster, servers))
            server.disk.corrupt_entry(3)
        servers[0].disk.undo_corruption()
        found.append(can_elect_leader(cluster, servers))
        return [
            *found,
            can_elect_leader(cluster, servers[:2]),
            can_elect_leader(cluster, servers[1:]),
        ]

    assert in_quick_cluster(story) == [True, True, True, True, True, False]


def test_servers_that_stood_still_together_are_not_dead():
    def story(cluster, leader):
        for server in cluster.servers.values():
            server.process.pause()
        cluster.scheduler.sleep(100.0)
        for server in cluster.servers.values():
            server.process.resume()
        return leader.call(lambda node: remove_dead_server(node, 50.0), 60.0)

    assert in_quick_cluster(story, 5) == (True, "")


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("change", ["remove_server", "demote_voter"])
def test_a_leader_that_loses_its_vote_hands_over_to_the_highest_priority(change, seed):
    def configure(config):
        config.priority = int(config.local_id != "n1")

    def story(cluster, leader):
        cluster.wait_for(lambda: cluster.leader() not in (None, cluster.servers["n1"]), 30, "it")
        cluster.scheduler.sleep(1.0)
        leader = cluster.leader()
        leader.call(lambda node: getattr(node, change)(leader.id).result(5), 5)
        cluster.wait_for(lambda: cluster.leader() not in (None, leader), 0.3, "a successor")
        return cluster.leader().id

    assert in_led_cluster(story, seed=seed, configure=configure) != "n1"
