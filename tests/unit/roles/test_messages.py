"""Test that every type of inbox message is handled by some role."""

from raft.consensus import inbox_messages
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
    classes = [each for each in vars(inbox_messages).values() if isinstance(each, type)]
    control = {each for each in classes if ControlMessage in each.__bases__}

    assert inbox_messages.CommitAdvanced in control
    assert {*ClientMessage.__args__, *control} <= taken
