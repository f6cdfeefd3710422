"""Test the early retry of a lost round, and the cases in which it would do harm."""

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.state import HardState
from raft.messages import RequestPreVoteResponse
from raft.testing.script import ScriptedNode, entries, header
from tests.unit.roles.elections import FIVE, REFUSED, TERM, answers, pre, rival

SOON, ALMOST_A_TIMEOUT = 0.05, 0.9
GRANTED = {"n2": True, "n3": True, "n4": True, "n5": REFUSED}
SPLIT = {"n2": True, "n3": False, "n4": False}


def candidate(**config):
    """Start one of five voters, which has lost its leader n5."""
    config |= {"heartbeat_timeout": 1.0, "election_timeout": 1.0}
    node = ScriptedNode(FIVE, entries(2, terms=(1, 2)), HardState(TERM), config)
    node.core.state.leader_header = header("n5")
    node.start(Candidate)
    return node


def rounds_within(node, seconds):
    before = node.core.elections.rounds
    node.runtime.advance(seconds)
    return node.core.elections.rounds - before


@pytest.mark.parametrize("leader", [{"n5": REFUSED}, {}], ids=["killed", "silent"])
def test_a_split_vote_is_repeated_at_once_with_a_pre_vote(leader, caplog):
    node = candidate()
    pre(node, **GRANTED)()
    answers(node, **SPLIT, **leader)()
    assert rounds_within(node, SOON) == 1
    assert node.core.state.term == TERM + 1
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


def test_a_pre_vote_that_came_before_the_others_lost_the_leader_is_repeated_at_once():
    node = candidate()
    pre(node, n2=False, n3=False, n4=False)()
    assert rounds_within(node, SOON) == 1


@pytest.mark.parametrize(
    "votes",
    [
        pytest.param(SPLIT | {"n2": False}, id="a rival may have won"),
        pytest.param({"n2": True, "n3": False}, id="a distant voter may decide"),
        pytest.param({"n2": True, "n3": REFUSED, "n4": REFUSED}, id="a minority"),
    ],
)
def test_any_other_election_lasts_for_its_timeout(votes):
    node = candidate()
    pre(node, n2=True, n3=True)()
    answers(node, **votes)()
    assert rounds_within(node, ALMOST_A_TIMEOUT) == 0


def test_without_pre_vote_a_split_vote_lasts_for_its_timeout():
    node = candidate(pre_vote_disabled=True)
    answers(node, **SPLIT)()
    assert rounds_within(node, ALMOST_A_TIMEOUT) == 0


@pytest.mark.parametrize(("round_trip", "write"), [(0.2, 0.0), (0.0, 0.2)])
def test_the_wait_grows_with_round_trips_and_disk_writes(round_trip, write):
    node = candidate()
    node.core.disk.average_write_seconds = write
    node.runtime.advance(round_trip)
    pre(node, **SPLIT)()
    assert rounds_within(node, 0.19) == 0
    assert rounds_within(node, 0.26) == 1


def test_a_server_that_is_always_refused_returns_to_the_election_timeout():
    node = candidate()
    node.transport.respond = lambda call: RequestPreVoteResponse(header(call.server_id), TERM)
    pre(node, **SPLIT)()
    assert rounds_within(node, 1.5) <= 6
    assert rounds_within(node, 5.0) <= 5
    assert node.core.state.term == TERM


def test_a_candidate_that_yields_leaves_the_retry_to_its_rival():
    node = candidate()
    pre(node, **SPLIT)()
    node.deliver(rival("n3", 9).rpc.command)
    assert rounds_within(node, ALMOST_A_TIMEOUT) == 0


def test_a_candidate_yields_in_a_repeated_round_too():
    node = candidate()
    pre(node, **SPLIT)()
    assert rounds_within(node, SOON) == 1
    node.deliver(rival("n3", 9).rpc.command)
    pre(node, **GRANTED)()
    assert node.core.state.term == TERM
