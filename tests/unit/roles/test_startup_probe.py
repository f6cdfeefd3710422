"""Test that a sole voter probes the other members before leading, in case its data is stale."""

import pytest

from raft.consensus.candidate import Candidate
from raft.errors import ClusterMismatchError, PeerUnreachableError
from raft.messages import RequestPreVoteResponse
from raft.testing.script import ScriptedNode, header, servers
from raft.types import RaftState
from tests.unit.engine.cores import explain

OFF = PeerUnreachableError("Connection refused")


def knows(members_index):
    return RequestPreVoteResponse(header("n2"), 5, committed=members_index)


def alone(answers, **config):
    """Return the only voter, whose members answer as the dict says by then."""
    node = ScriptedNode(servers("n1"), config=config)
    node.core.seed_addresses = {name: f"{name}:1" for name in ("n1", *answers)}
    node.transport.respond = lambda call: answers[call.server_id]
    return node


@pytest.mark.parametrize("answer", [knows(0), knows(1), ClusterMismatchError("another cluster")])
def test_it_leads_at_once_when_all_have_answered_and_know_no_later_members(answer):
    node = alone({"n2": answer, "n3": answer})

    node.start(Candidate)

    assert (node.core.state.role, node.core.state.term) == (RaftState.LEADER, 2)


@pytest.mark.parametrize("pre_vote_disabled", [False, True])
def test_it_does_not_lead_beside_a_cluster_that_starts_later_nor_after_a_restart(pre_vote_disabled):
    answers = {"n2": OFF, "n3": OFF}
    node = alone(answers, pre_vote_disabled=pre_vote_disabled)
    node.start(Candidate)
    node.runtime.advance(0.8)

    answers["n2"] = knows(7)
    node.runtime.advance(1.0)

    assert (node.core.state.role, node.core.state.term) == (RaftState.FOLLOWER, 1)
    again = node.restarted()
    again.start(Candidate)
    assert again.core.state.role is RaftState.FOLLOWER


@pytest.mark.parametrize("silence", [OFF, None])
def test_a_sole_voter_waits_ten_election_timeouts_for_absent_servers_and_says_so(silence):
    node = alone({"n2": knows(0), "n3": silence})
    node.start(Candidate)

    node.runtime.advance(0.95)
    assert "waits up to 1 s after a start for n3 of MEMBERS" in explain(node.core)[1]
    node.runtime.advance(0.1)

    assert node.core.state.role is RaftState.LEADER


def test_a_node_that_has_had_a_leader_skips_the_startup_probe():
    """That one has removed itself, and may have shut down."""
    node = alone({"n2": OFF})
    node.core.state.last_contact = node.runtime.now

    node.start(Candidate)

    assert node.core.state.role is RaftState.LEADER
