"""Test the commit floor: entries that a server knows are committed but does not have in its log.

The commit floor is part of disk-loss detection.
"""

import pytest

from raft.consensus.disk_loss.incarnations import (
    COMMIT_FLOOR_KEY,
    CommitFloor,
    reset_after_recovery,
)
from raft.consensus.request_vote import reason_not_to_lead
from raft.engine.diagnostics.explain import find_problems
from raft.errors import StorageFailedError
from raft.messages import AppendEntriesRequest
from raft.testing.script import ScriptedNode, configuration_entry, entries, header, servers
from raft.types import EntryID
from tests.unit.roles.fixtures import failing
from tests.votes import pre_vote, vote


def told(node, prev, commit, logs=()):
    """Have a leader send a request that follows an entry, which is given as (term, index)."""
    request = AppendEntriesRequest(header("n2"), 5, prev[1], prev[0], tuple(logs), commit)
    return node.ask(request).response


def answers(node, *last, term=6):
    """Return what candidates are told whose logs end with these (term, index)."""
    asked = [node.ask(pre_vote(term, "n3", EntryID(*each))).response for each in last]
    return [(answer.granted, answer.reason) for answer in asked]


def without_leader(node):
    node.core.set_leader("", "")
    return node


REFUSED = (False, "log ends before what is committed at index 60")


def test_an_emptied_server_helps_nobody_who_lacks_what_is_committed():
    """Seed 262: an old member that never heard of its removal counted on it, and led."""
    node = ScriptedNode(configuration=servers())
    assert not told(node, (4, 60), 60).success

    got = answers(without_leader(node), (1, 1), (4, 59), (3, 70), (4, 60), (5, 61))

    assert got == [REFUSED, REFUSED, REFUSED, (True, ""), (True, "")]
    assert not node.ask(vote(6, "n3", EntryID(1, 1))).response.granted
    assert node.ask(vote(7, "n3", EntryID(4, 60))).response.granted


@pytest.mark.parametrize(
    ("prev", "commit", "logs", "last"),
    [
        ((4, 60), 50, (), [(1, 49), (1, 50)]),
        ((0, 0), 60, entries(1, terms=[4, 4]), [(4, 2), (4, 60)]),
    ],
    ids=["an entry that may not be committed tells its index alone", "while the log catches up"],
)
def test_a_candidate_must_reach_the_commit_floor_to_get_a_vote(prev, commit, logs, last):
    node = ScriptedNode(configuration=servers())
    told(node, prev, commit, logs)

    got = answers(without_leader(node), *last)

    assert [granted for granted, _ in got] == [False, True]


def test_an_emptied_server_says_why_it_does_not_lead():
    node = ScriptedNode(configuration=servers())
    told(node, (0, 0), 3, [configuration_entry(1, 4, servers("n1", "n2"))])

    said = " ".join(map(str, find_problems(without_leader(node).core)))

    assert "n1 cannot lead, because it lacks entries that may be committed" in said


def test_an_emptied_server_does_not_lead_while_it_catches_up():
    """An old configuration may give it a vote, and a majority with a blank server."""
    node = ScriptedNode(configuration=servers())
    early = [configuration_entry(1, 4, servers("n1", "n3")), *entries(2, terms=[4])]

    told(node, (0, 0), 3, early)
    assert reason_not_to_lead(node.core) == "it has yet to get entries that are committed"

    told(node, (4, 2), 3, entries(3, terms=[4]))
    assert reason_not_to_lead(node.core) is None


def wiped_founder():
    """Return a server that has only the entries from when it was the sole voter, in term 2."""
    node = ScriptedNode(configuration=servers())
    early = [configuration_entry(1, 1, servers("n1")), *entries(2, terms=[2])]
    assert told(node, (0, 0), 0, early).success  # a new leader reports no commit index
    return node


def test_a_wiped_founder_does_not_lead_alone_before_it_has_an_entry_of_its_leaders_term():
    node = wiped_founder()

    for same in (node, node.restarted()):
        assert reason_not_to_lead(same.core) == "it has yet to get entries that are committed"

    told(node, (2, 2), 0, entries(3, terms=[5]))
    assert reason_not_to_lead(node.core) is None


def test_a_recovery_lets_a_wiped_founder_lead_alone():
    node = wiped_founder()

    reset_after_recovery(node.store)

    assert reason_not_to_lead(node.restarted().core) is None


def test_a_new_server_may_campaign_among_other_voters_without_an_entry_of_its_leaders_term():
    node = ScriptedNode(configuration=servers())

    told(node, (0, 0), 0, [configuration_entry(1, 1, servers("n1", "n2", "n3"))])

    assert reason_not_to_lead(node.core) is None


def test_it_outlives_a_restart_of_a_blank_server_and_costs_others_no_write():
    node = ScriptedNode(configuration=servers())
    told(node, (4, 60), 60)
    again = CommitFloor(node.store, node.core.raft_log)
    again.load()
    assert again.floor == EntryID(4, 60)

    told(node, (0, 0), 61, entries(1, terms=[4, 4]))
    node.store.writes.clear()
    told(node, (4, 2), 70, entries(3, terms=[4]))

    assert node.core.commit_floor.floor.index == 70
    assert not any(COMMIT_FLOOR_KEY in str(write).encode() for write in node.store.writes)


@pytest.mark.parametrize("commit", [0, 1, 3])
def test_a_follower_that_keeps_up_takes_no_note(commit):
    node = ScriptedNode(log=entries(2, terms=[1, 1]))
    told(node, (1, 3), commit, entries(4, terms=[5]))

    assert node.core.commit_floor.floor == EntryID(0, 0)


def test_a_recovery_by_hand_forgets_it():
    node = ScriptedNode(configuration=servers())
    told(node, (4, 60), 60)

    reset_after_recovery(node.store)

    again = CommitFloor(node.store, node.core.raft_log)
    again.load()
    assert again.floor == EntryID(0, 0)


def test_once_the_log_reaches_as_far_it_speaks_for_itself():
    """A leader that lied would else keep this server from ever electing anybody."""
    node = ScriptedNode(configuration=servers())
    told(node, (9, 10**6), 10**6)
    log = entries(1, terms=[4, 5])

    assert told(node, (0, 0), 1, log).success
    assert answers(without_leader(node), (5, 2)) == [
        (False, "log ends before what is committed at index 1000000")
    ]
    assert told(node, (5, 2), 2).success  # an entry of its own term is committed

    for same in (node, node.restarted()):
        assert answers(without_leader(same), (5, 2)) == [(True, "")]


def test_the_floor_stays_while_the_log_lacks_committed_entries_of_the_leaders_own_term():
    node = ScriptedNode(configuration=servers())
    told(node, (5, 60), 60)

    assert told(node, (0, 0), 60, entries(1, terms=[4, 5])).success

    assert answers(without_leader(node), (5, 2), (5, 60)) == [REFUSED, (True, "")]


def test_nothing_is_acknowledged_if_the_disk_fails_when_that_is_forgotten():
    node = ScriptedNode(configuration=servers())
    told(node, (9, 60), 60)
    told(node, (0, 0), 1, entries(1, terms=[4, 5]))

    node.store.before_write = failing
    asked = node.ask(AppendEntriesRequest(header("n2"), 5, 2, 5, (), 2))

    assert isinstance(asked.error, StorageFailedError)


def test_a_server_that_restarts_during_its_catch_up_still_does_not_lead():
    node = ScriptedNode(configuration=servers())
    told(node, (0, 0), 60, [configuration_entry(1, 4, servers("n1", "n3"))])

    assert reason_not_to_lead(node.restarted().core) is not None


def test_a_server_that_has_kept_its_log_may_lead_although_it_lags():
    node = ScriptedNode(log=entries(2, terms=[1, 1]))

    told(node, (4, 60), 60)

    assert reason_not_to_lead(node.core) is None
