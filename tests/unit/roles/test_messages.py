"""Test that every type of inbox message is handled by some role."""

from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import ClientMessage, ControlMessage
from raft.consensus.leader import Leader
from raft.testing.script import ScriptedNode, servers


def taken_by(role):
    node = ScriptedNode(configuration=servers("n1", "n2", "n3"))
    return set(role(node.core, node.receiver).handlers)


def test_every_message_has_a_role_that_takes_it():
    """A role drops what it does not know, so a message that none knows would vanish."""
    taken = set().union(*map(taken_by, (Follower, Candidate, Leader)))

    assert {*ClientMessage.__args__, *ControlMessage.__args__} <= taken
