"""Test that every type of inbox message is handled by some role."""

from raft.engine.inbox_messages import ClientMessage, ControlMessage
from raft.engine.roles.candidate import Candidate
from raft.engine.roles.follower import Follower
from raft.engine.roles.leader import Leader
from raft.testing.script import ScriptedNode, servers


def taken_by(role):
    node = ScriptedNode(configuration=servers("n1", "n2", "n3"))
    return set(role(node.core, node.receiver).handlers)


def test_every_message_has_a_role_that_takes_it():
    """A role drops what it does not know, so a message that none knows would vanish."""
    taken = set().union(*map(taken_by, (Follower, Candidate, Leader)))

    assert {*ClientMessage.__args__, *ControlMessage.__args__} <= taken
