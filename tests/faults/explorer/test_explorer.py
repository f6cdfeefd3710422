"""Test that the explorer finds a missing rule, and that the stated limits of a lost disk hold."""

import logging

import pytest

from raft.consensus.disk_loss.incarnations import CommitFloor
from tests.faults.explorer import run
from tests.faults.explorer.exploration import Case, Fault, Run
from tests.faults.explorer.stories import STORIES
from tests.faults.explorer.world import STEP_SECONDS, World
from tests.faults.simulation.campaign.operations import add_voter
from tests.faults.simulation.campaign.releases import fewer_heartbeats


@pytest.mark.parametrize("name", STORIES)
@pytest.mark.full(keep=1)
def test_a_story_passes_without_a_fault_and_has_points_to_interrupt(name, caplog):
    caplog.set_level(logging.CRITICAL, "raft")
    calm = Run(Case(name))

    assert calm.play() == ""
    assert len(calm.points) > 3


def test_a_missing_rule_prints_its_story_and_a_command_that_replays_it(monkeypatch, capsys):
    monkeypatch.setattr(CommitFloor, "is_before_first_leader", lambda _: False)
    monkeypatch.setattr("tests.faults.explorer.exploration._targets", lambda _: [("power", "n1")])

    assert run.main(["wiped_founder", "--part", "1/3"]) == 1

    report = capsys.readouterr().out
    assert "wipe n1" in report
    assert "FAULT as" in report
    arguments = report.splitlines()[-1].partition("explorer.run ")[2].split()
    assert run.main(arguments) == 1
    monkeypatch.undo()
    assert run.main(arguments) == 0


def lose_the_leader_at_once(story, caplog):
    """Return the report of a run in which n1 is cut off before anybody has caught up."""
    caplog.set_level(logging.CRITICAL, "raft")
    return Run(Case(story, faults=(Fault(1, "power", "n1"),))).play()


def test_a_wiped_voter_does_not_elect_a_server_that_has_missed_its_demotion(caplog):
    assert lose_the_leader_at_once("missed_demotion", caplog) == ""


def test_a_wiped_voter_does_not_elect_a_deposed_leader_with_a_later_configuration(caplog):
    assert lose_the_leader_at_once("deposed_leader", caplog) == ""


def voter_that_never_ran(world):
    n1, n2, n3 = hosts = world.add_hosts(3)
    world.cluster.bootstrap(hosts)
    world.start(n1, n2)
    assert world.write(world.leader())
    return n1, n2, n3


def voter_that_missed_the_third(world):
    n1, n2 = world.start_calmly(2, founders=2)
    (n3,) = world.add_hosts(1)
    world.start(n3)
    world.ask(n1, "add n3", lambda node: node.add_nonvoter(n3.id, n3.address).result(5))
    world.cut_power(n2)
    world.ask(n1, "promote n3", add_voter(n3, catch_up=False))
    world.wait(lambda: world.write(world.leader()))
    return n3, n1, n2


@pytest.mark.parametrize("prepare", [voter_that_never_ran, voter_that_missed_the_third])
def test_a_loss_before_all_voters_have_met_is_reported_when_the_survivor_returns(prepare):
    world = World(seed=0)
    world.scheduler.on_step = lambda _: None  # the invariants rightly fail

    def play():
        survivor, wiped, absent = prepare(world)
        world.sleep(STEP_SECONDS / 10)
        world.ask(survivor, "stop", lambda node: node.shutdown().result())
        world.wipe(wiped)
        world.start(wiped, absent)
        world.wait(lambda: world.write(world.leader()))
        world.start(survivor)
        world.wait(lambda: "acknowledged writes" in " ".join(survivor.node.explain()).lower())
        return world.leader() is absent

    outcome = []
    with fewer_heartbeats():
        world.scheduler.run(lambda: outcome.append(play()))

    assert outcome == [True]
