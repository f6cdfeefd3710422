"""Test the non-member check on incoming requests.

Requests from non-members change nothing while there is a leader. They are accepted only after a
long time without one.
"""

import pytest

from raft.consensus.follower import Follower
from raft.consensus.leader import Leader
from raft.consensus.sender_check import LEADERLESS_TRUST_TIMEOUTS
from raft.errors import RemoteError
from raft.messages import (
    AppendEntriesRequest,
    IncarnationRecord,
    InstallSnapshotRequest,
    RPCHeader,
    TimeoutNowRequest,
)
from raft.testing.script import ScriptedNode, configuration_entry, entries, header, servers
from raft.types import EntryID, RaftState
from tests.votes import pre_vote, vote

MEMBERS = servers("n1", "n2", "n3", nonvoters=["n4"])
PAUSE = 0.1  # the heartbeat timeout of a scripted node


def started(role=Follower, configuration=MEMBERS):
    log = entries(2, terms=(1,)) if configuration.servers else ()
    node = ScriptedNode(configuration, log=log)
    node.core.elections.no_campaign_until = float("inf")  # no election interferes
    node.runtime.chance = 0.5
    node.start(role)
    return node


def without_a_leader(heartbeat_timeouts=LEADERLESS_TRUST_TIMEOUTS + 0.1):
    node = started()
    node.runtime.advance(heartbeat_timeouts * PAUSE)
    return node


def entries_of(leader, term=7, commit=2, records=()):
    logs = tuple(entries(3, terms=(term,)))
    return AppendEntriesRequest(header(leader), term, 2, 1, logs, commit, records)


def snapshot_of(leader, term=7):
    return InstallSnapshotRequest(header(leader), term, 9, 1, servers(leader), 9, 0)


def follows(node, sender):
    return not isinstance(node.deliver(entries_of(sender)).error, RemoteError)


@pytest.mark.parametrize("request_of", [entries_of, snapshot_of])
@pytest.mark.parametrize("sender", ["x", "n4"])
@pytest.mark.parametrize("role", [Follower, Leader])
def test_a_server_that_cannot_lead_changes_nothing(role, sender, request_of):
    node = started(role)
    if role is Follower:
        node.deliver(AppendEntriesRequest(header("n2"), 1))
    before = node.core.state.published()

    for _ in range(3):
        assert isinstance(node.deliver(request_of(sender)).error, RemoteError)
        asked = node.deliver(vote(7, sender, EntryID(7, 99), transfer=True))
        assert not asked.response.granted

    assert node.core.state.published() == before
    assert node.core.hard_state.term == 1


def test_a_leader_believes_no_stranger_however_long_it_leads():
    node = started(Leader)
    node.core.state.set_leader("n1", "n1:1")

    node.runtime.advance(0.4 * PAUSE)

    assert node.core.state.role is RaftState.LEADER
    assert node.core.state.leaderless_seconds() == 0.0


@pytest.mark.parametrize("sender", ["x", "n4"])
@pytest.mark.parametrize(("waited", "is_believed"), [(0.9, False), (1.1, True)])
def test_after_a_long_time_without_a_leader_everybody_is_believed(sender, waited, is_believed):
    """All voters may have been replaced, and a non-voter may have become one."""
    request = pre_vote(7, sender, EntryID(7, 9))

    assert (
        without_a_leader(waited * LEADERLESS_TRUST_TIMEOUTS).deliver(request).response.granted
        is is_believed
    )
    assert follows(without_a_leader(waited * LEADERLESS_TRUST_TIMEOUTS), sender) is is_believed


def test_a_server_follows_an_unknown_leader_that_it_voted_for():
    node = without_a_leader()

    assert node.deliver(vote(7, "x", EntryID(7, 9))).response.granted

    assert follows(node, "x")


def test_one_leader_is_enough_to_end_the_belief():
    node = without_a_leader()
    assert follows(node, "x")

    assert isinstance(node.deliver(entries_of("y", term=8)).error, RemoteError)


def test_a_pause_of_this_process_is_no_time_without_a_leader():
    node = started()
    node.deliver(AppendEntriesRequest(header("n2"), 1))

    node.runtime.now += 100 * LEADERLESS_TRUST_TIMEOUTS * PAUSE

    assert not follows(node, "x")


def test_a_leader_that_is_followed_stays_the_leader_of_its_term():
    """It may not be in the configurations that the log of this server has so far."""
    node = without_a_leader()
    assert follows(node, "x")

    for _ in range(9):
        node.runtime.advance(0.9 * PAUSE)
        assert node.deliver(AppendEntriesRequest(header("x"), 7)).response.success


def test_a_stranger_that_leads_without_a_vote_is_followed_no_more():
    """Its entry is committed, and the log up to there does not have it as a voter."""
    node = without_a_leader()

    assert node.deliver(entries_of("x", commit=3)).response.success

    assert node.core.state.leader == ("", "")


def test_a_stranger_that_is_believed_cannot_take_a_vote_for_good():
    """By a note on the data directory of another."""
    node = without_a_leader()

    asked = node.deliver(entries_of("x", records=(IncarnationRecord("n3", "another", 2**63),)))

    assert asked.response.success
    assert node.core.incarnations.records == ()


def test_a_leader_without_an_id_is_known_by_its_address():
    """REP-06: older versions of the original send none."""
    node = started()

    assert node.deliver(AppendEntriesRequest(RPCHeader("", "n2:1"), 7)).response.success
    assert isinstance(
        node.deliver(AppendEntriesRequest(RPCHeader("", "x:1"), 8)).error, RemoteError
    )


def test_a_blank_server_follows_the_one_that_adds_it():
    node = started(configuration=servers())
    first = AppendEntriesRequest(header("x"), 7, 0, 0, tuple(entries(1, terms=(7,))), 1)

    assert node.deliver(first).response.success


def test_a_leader_is_followed_no_more_once_its_removal_is_committed():
    """Its certificate may be in other hands by now."""
    removal = configuration_entry(3, 1, servers("n1", "n3"))
    node = started()
    assert node.deliver(AppendEntriesRequest(header("n2"), 1, 2, 1, (removal,), 2)).response.success
    assert node.deliver(AppendEntriesRequest(header("n2"), 1, 3, 1, (), 3)).response.success

    assert node.core.state.leader == ("", "")
    assert isinstance(node.deliver(AppendEntriesRequest(header("n2"), 1)).error, RemoteError)


def test_a_restart_remembers_that_a_removal_was_committed():
    """Else the voter of before would be believed, as one whose removal may come to nothing."""
    removal = configuration_entry(2, 1, servers("n1", "n2"))
    node = ScriptedNode(MEMBERS, log=[removal])
    assert node.core.membership.may_lead("n3")
    node.core.apply_committed(2)
    node.runtime.run()

    assert not node.restarted().core.membership.may_lead("n3")


@pytest.mark.parametrize("sender", ["n3", "x"])
def test_only_the_leader_hands_leadership_over(sender):
    """Section 3.10"""
    node = started()
    node.deliver(AppendEntriesRequest(header("n2"), 1))

    assert isinstance(node.deliver(TimeoutNowRequest(header(sender))).error, RemoteError)
    assert node.core.state.role is RaftState.FOLLOWER
