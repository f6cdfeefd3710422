"""Test when a leader transfers leadership to a server with a higher priority."""

import pytest

from raft.engine.autopilot.handover import PriorityHandover
from raft.testing.script import ScriptedNode
from raft.types import Peer, ServerSuffrage
from tests.unit.fake_leadership import FakeLeadership

WHILE = 10.0  # seconds, with the election timeout of one second


def peer(server_id="n2", priority=5, **more):
    known = {"counts": True, "lag": 0, "last_contact": 0.1} | more
    return Peer(server_id, f"{server_id}:1", ServerSuffrage.VOTER, priority=priority, **known)


@pytest.fixture
def core():
    node = ScriptedNode(config={"priority": 2, "election_timeout": 1.0, "heartbeat_timeout": 1.0})
    node.core.leadership = FakeLeadership((peer(),))
    return node.core


def handed_over_after(core, preference, began, within=10_000):
    """How long it takes until the preferred server is to lead."""
    for tenth in range(1, 10 * within):
        if preference.select_target(began + tenth / 10):
            return tenth / 10
    return None


def test_the_best_one_leads_once_it_has_been_well_for_a_while(core):
    core.leadership = FakeLeadership((peer("n3", 3), peer(), peer("n4", 4)))
    preference = PriorityHandover(core)

    assert preference.select_target(100.0) is None
    assert preference.select_target(100.0 + WHILE - 0.1) is None
    assert preference.select_target(100.0 + WHILE).id == "n2"


def test_the_best_one_leads_only_after_its_replay(core):
    preference = PriorityHandover(core)
    core.leadership.hear("n2", priority=5, replay_seconds=30.0)
    assert [preference.select_target(now) for now in (100.0, 100.0 + WHILE)] == [None, None]

    core.leadership.hear("n2", priority=5)

    assert preference.select_target(101.0 + WHILE).id == "n2"


@pytest.mark.slow
@pytest.mark.parametrize(
    "other",
    [
        peer(priority=2),
        peer(priority=1),
        peer(counts=False),
        peer(failures=1),
        peer(last_contact=1.5),
        peer(lag=100_000),
        Peer("n2", "n2:1", ServerSuffrage.NONVOTER, counts=False, priority=5),
    ],
)
def test_leadership_is_not_transferred_to_an_unhealthy_or_no_better_voter(core, other):
    core.leadership = FakeLeadership((other,))

    assert handed_over_after(core, PriorityHandover(core), 100.0, within=100) is None


def test_a_moment_of_weakness_begins_the_while_anew(core):
    preference = PriorityHandover(core)
    preference.select_target(100.0)
    core.leadership = FakeLeadership((peer(failures=1),))
    preference.select_target(105.0)
    core.leadership = FakeLeadership((peer(),))
    preference.select_target(106.0)

    assert preference.select_target(106.0 + WHILE - 0.1) is None
    assert preference.select_target(106.0 + WHILE) is not None


def test_one_that_loses_leadership_again_and_again_gets_it_less_and_less(core):
    """It does not take the cluster along; and once it has led for long, that is forgotten."""
    now, pauses = 100.0, []
    for _ in range(4):
        pauses.append(round(handed_over_after(core, PriorityHandover(core), now)))
        now += pauses[-1] + 1.0

    assert pauses == [10, 20, 40, 80]
    assert round(handed_over_after(core, PriorityHandover(core), now + 10_000.0)) == 10
