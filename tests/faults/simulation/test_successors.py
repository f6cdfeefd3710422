"""Test that leadership goes to a voter that can serve at once."""

import re
from itertools import repeat

import pytest

from raft.engine.autopilot import successors
from raft.errors import LeadershipTransferError
from raft.types import RaftState
from tests.faults.simulation.combined.slow_hosts import Bottleneck
from tests.faults.simulation.programs.world import (
    FOLLOWER,
    LEADER,
    OTHER_FOLLOWER,
    Machine,
    Setup,
    query,
    random_arrivals,
    run_program,
)
from tests.faults.simulation.switch import Switch

pytestmark = pytest.mark.quick

COST = 0.05  # seconds for a command


@pytest.mark.parametrize("kind", ["processor", "link"])
@pytest.mark.parametrize("place", [0, 1])
def test_a_handover_chooses_the_voter_that_has_answered_fastest(kind, place):
    switch = Switch(seed=1)

    def story():
        switch.cluster.revive()
        leader = switch.cluster.wait_for(switch.cluster.leader, 10, "a leader")
        followers = [host for host in switch.hosts if host is not leader]
        Bottleneck(followers.pop(place), kind, severity=1.0)
        switch.scheduler.sleep(8.0)
        leader.call(lambda node: node.leadership_transfer().result(), 5)
        assert switch.cluster.wait_for(switch.cluster.leader, 5, "a successor") is followers[0]

    switch.scheduler.run(story)


@pytest.fixture
def _without_catch_up_snapshots(monkeypatch):
    monkeypatch.setattr("raft.engine.autopilot.catch_up.MAX_SNAPSHOT_SECONDS", 0.0)


def restart_with_replay(world, seconds, places):
    world.stream(LEADER, random_arrivals(0.8 / COST, seconds, seed=1), repeat(COST), 5.0)
    world.join()
    for place in places:
        world.stop(place)
    for place in places:
        world.start_again(place)


def leaders_within(world, seconds):
    """Return the place of the leader of each term."""
    leaders = {}
    for _ in range(int(seconds / 0.01)):
        for place, host in enumerate(world.hosts):
            if host.node.state() is RaftState.LEADER:
                leaders[host.node.current_term()] = place
        world.scheduler.sleep(0.01)
    return list(leaders.values())


def transfer_to(world, place):
    target = world.hosts[place].node._core.local_id
    world.spawn(LEADER, lambda node: node.leadership_transfer_to_server(target, f"{target}:1"))


@pytest.mark.usefixtures("_without_catch_up_snapshots")
@pytest.mark.parametrize(
    ("replaying", "current"), [(FOLLOWER, OTHER_FOLLOWER), (OTHER_FOLLOWER, FOLLOWER)]
)
def test_a_handover_passes_over_a_voter_that_replays(replaying, current):
    def program(world):
        restart_with_replay(world, 5.0, [replaying])
        world.scheduler.sleep(0.7)
        world.spawn(LEADER, lambda node: node.leadership_transfer())
        return leaders_within(world, 5.0)

    assert run_program(program, Setup()) == [LEADER, current]


@pytest.mark.usefixtures("_without_catch_up_snapshots")
@pytest.mark.parametrize(("seconds", "terms"), [(6.0, 3), (1.0, 2)], ids=["long", "short"])
def test_a_new_leader_hands_over_only_if_its_replay_is_long(seconds, terms, monkeypatch):
    # The transfer stands in for an election, which such a server can win.
    monkeypatch.setattr(successors, "check_backlog", lambda *_: None)

    def program(world):
        restart_with_replay(world, seconds, [FOLLOWER])
        world.scheduler.sleep(0.7)
        transfer_to(world, FOLLOWER)
        return leaders_within(world, 1.5), leaders_within(world, 5.0)

    soon, later = run_program(program, Setup())

    assert (soon[:2], len(soon), later) == ([LEADER, FOLLOWER], terms, soon[-1:])


@pytest.mark.usefixtures("_without_catch_up_snapshots")
def test_a_transfer_to_a_voter_with_a_long_replay_is_refused_until_that_has_ended():
    errors = []

    def program(world):
        restart_with_replay(world, 6.0, [FOLLOWER])
        world.scheduler.sleep(0.7)
        target = world.hosts[FOLLOWER].node._core.local_id

        def transfer(node):
            errors.append(node.leadership_transfer_to_server(target, f"{target}:1").exception())

        world.spawn(LEADER, transfer)
        during = leaders_within(world, 6.0)
        world.spawn(LEADER, transfer)
        return during, leaders_within(world, 2.0)

    assert run_program(program, Setup()) == ([LEADER], [LEADER, FOLLOWER])
    refusal, success = errors
    assert isinstance(refusal, LeadershipTransferError)
    assert re.search(r"is about [345]\.\d s behind", str(refusal))
    assert success is None


@pytest.mark.parametrize("method", ["query", "restore"])
def test_a_transfer_to_a_voter_whose_state_machine_is_blocked_is_refused(method, monkeypatch):
    errors = []
    monkeypatch.setattr(Machine, "restore", lambda machine, _: machine._spend(6.0))

    def program(world):
        follower = world.hosts[FOLLOWER].node
        if method == "query":
            world.burst(FOLLOWER, [6.0], 10.0, query)
        else:
            world.spawn(FOLLOWER, lambda node: node.snapshot().result())
            world.join()
            follower._core.fsm.restore(follower._core.snapshots.list()[0])
        world.scheduler.sleep(3.0)
        target = follower._core.local_id

        def transfer(node):
            errors.append(node.leadership_transfer_to_server(target, f"{target}:1").exception())

        world.spawn(LEADER, transfer)
        return leaders_within(world, 4.0)

    assert run_program(program, Setup()) == [LEADER]
    assert re.search(r"is about [23]\.\d s behind", str(errors[0]))


@pytest.mark.usefixtures("_without_catch_up_snapshots")
@pytest.mark.parametrize(
    "leave",
    [lambda node: node.leadership_transfer(), lambda node: node.shutdown(transfer=True)],
    ids=["transfer", "shutdown"],
)
def test_a_leader_that_names_no_successor_hands_over_although_all_others_replay(leave):
    def program(world):
        restart_with_replay(world, 6.0, [FOLLOWER, OTHER_FOLLOWER])
        world.scheduler.sleep(0.7)
        core = world.hosts[LEADER].node._core
        assert min(i.replay_seconds for i in core.peer_reports().values()) > 2
        world.spawn(LEADER, leave)
        leaders = leaders_within(world, core.config.heartbeat_timeout / 2)  # before any timeout
        world.stop(LEADER)
        world.start_again(LEADER)
        return leaders

    assert run_program(program, Setup())[1] in (FOLLOWER, OTHER_FOLLOWER)


@pytest.mark.usefixtures("_without_catch_up_snapshots")
def test_the_first_leader_stays_if_all_servers_replay():
    def program(world):
        restart_with_replay(world, 8.0, [LEADER, FOLLOWER, OTHER_FOLLOWER])
        return leaders_within(world, 12.0)

    assert len(run_program(program, Setup())) == 1


@pytest.mark.parametrize("seed", range(8))
def test_a_new_leader_stays_if_all_servers_have_the_same_backlog(seed):
    def program(world):
        world.import_rows([COST] * 80)
        world.scheduler.sleep(0.5)
        transfer_to(world, FOLLOWER)  # which first appends all rows
        return leaders_within(world, 6.0)

    assert run_program(program, Setup(), seed) == [LEADER, FOLLOWER]
