"""Test the lease promise, by which a follower agrees not to elect another leader for a time."""

import pytest

from raft.consensus.append_entries import receive_heartbeat
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import ConfigReloaded
from raft.messages import (
    AppendEntriesRequest,
    TimeoutNowRequest,
)
from raft.testing.script import DEADLINE, Asked, ScriptedNode, entries, header, servers
from raft.types import RaftState
from tests.votes import pre_vote, vote

LENGTH = 0.1  # seconds; the heartbeat timeout of a scripted node


def beat(node, leader="n2", term=1):
    """The answer to a heartbeat, off the main thread; None if it goes there."""
    asked = Asked(AppendEntriesRequest(header(leader), term))
    receive_heartbeat(node.core, asked.rpc)
    return asked.response


def following(**config):
    """A follower of n2 that makes promises."""
    node = ScriptedNode(log=entries(2, terms=(1,)), config={"lease_reads": True} | config)
    node.ask(AppendEntriesRequest(header("n2"), 1))
    return node


def promising(**config):
    """The same, bound since just now, which has forgotten who leads."""
    node = following(**config)
    assert beat(node).promise
    node.core.set_leader("", "")
    return node


def votes_for(node, candidate, term=2, *, transfer=False):
    return node.ask(vote(term, candidate, transfer=transfer)).response.granted


def would_vote_for(node, candidate):
    return node.ask(pre_vote(2, candidate)).response.granted


def reload(node, **settings):
    for name, value in settings.items():
        setattr(node.core.config, name, value)


# ---- making promises ----


def test_answers_to_heartbeats_promise_something_only_if_asked_for():
    assert beat(following()).promise == 100
    assert beat(following(lease_reads=False)).promise == 0


def test_the_longest_promise_is_durable_before_the_first_and_written_once():
    node = ScriptedNode(log=entries(2, terms=(1,)), config={"lease_reads": True})
    node.store.before_write = lambda _: (_ for _ in ()).throw(OSError("disk"))

    assert node.ask(AppendEntriesRequest(header("n2"), 1)).error is not None
    assert beat(node).promise == 0

    node = following()
    assert node.store.writes == ["set Promise"]
    for _ in range(3):
        beat(node)
        node.ask(AppendEntriesRequest(header("n2"), 1))
    assert node.store.writes == ["set Promise"]


def test_only_the_current_leader_gets_a_lease_promise():
    node = following()

    assert beat(node, "n3") is None
    assert beat(node, term=2) is None

    node.core.set_leader("", "")
    assert votes_for(node, "n3")


def test_no_promise_is_longer_than_ten_seconds():
    """After a start nobody could be elected for so long."""
    assert beat(following(heartbeat_timeout=60.0, election_timeout=60.0)).promise == 10_000


# ---- keeping them ----


def test_a_promise_forbids_to_elect_another_until_it_is_over():
    node = promising()
    node.runtime.advance(LENGTH * 0.99)

    assert not would_vote_for(node, "n3")
    assert not votes_for(node, "n3")
    assert node.core.state.term == 1
    node.runtime.advance(LENGTH * 0.02)

    assert would_vote_for(node, "n3")
    assert votes_for(node, "n3")


def test_a_promise_outlasts_a_newer_term():
    node = promising()

    node.core.become_follower(5)

    assert not votes_for(node, "n3", 6)


def test_a_suspended_machine_keeps_its_promise_no_longer_than_any():
    node = promising()

    node.runtime.suspended += LENGTH

    assert votes_for(node, "n3")


def test_the_leader_itself_may_be_elected_again():
    assert votes_for(promising(), "n2")


def test_the_leader_may_hand_its_leadership_over():
    """Section 3.10: it counts on no promise then."""
    assert votes_for(promising(), "n3", transfer=True)

    node = following()
    beat(node)
    assert node.ask(TimeoutNowRequest(header("n2"), 1)).error is None
    assert node.core.state.role is RaftState.CANDIDATE


def test_a_follower_does_not_campaign_until_its_lease_promise_expires():
    """Its timeout may have become shorter since."""
    node = following(heartbeat_timeout=0.4, election_timeout=0.4)
    beat(node)

    def shorten():
        reload(node, heartbeat_timeout=0.05, election_timeout=0.05)
        node.core.inbox.post(ConfigReloaded())

    node.play(Follower, shorten, DEADLINE)
    assert node.core.state.role is RaftState.FOLLOWER
    node.play(Follower, *[DEADLINE] * 8)
    assert node.core.state.role is RaftState.CANDIDATE


# ---- restarts and other settings ----


@pytest.mark.parametrize("now", [{}, {"lease_reads": False}, {"heartbeat_timeout": 0.05}])
def test_a_server_that_starts_waits_as_long_as_it_may_have_promised(now):
    """It has forgotten whom, so it is nobody's exception but that of a transfer."""
    node = promising()

    node = node.restarted(config=node.config | now)

    assert not votes_for(node, "n3")
    assert not votes_for(node, "n2")
    node.runtime.advance(LENGTH * 1.01)
    assert votes_for(node, "n3")


def test_a_server_that_starts_does_not_campaign_either():
    """Alone it would do so at once: the others may have been removed by an entry in its log."""
    alone = servers("n1")
    node = ScriptedNode(configuration=alone, config={"lease_reads": True})
    node.store.set(b"Promise", b"300")
    node = node.restarted()

    node.play(Follower, DEADLINE)
    assert node.core.state.role is RaftState.FOLLOWER

    fresh = ScriptedNode(configuration=alone, config={"lease_reads": True})
    fresh.play(Follower, DEADLINE)
    assert fresh.core.state.role is RaftState.CANDIDATE


def test_a_server_that_never_promised_anything_does_not_wait():
    node = following(lease_reads=False)

    assert votes_for(node.restarted(), "n3")


def test_longer_promises_are_noted_before_they_are_made():
    node = following()

    reload(node, heartbeat_timeout=0.3)
    assert beat(node).promise == 100
    node.ask(AppendEntriesRequest(header("n2"), 1))

    assert node.store.get(b"Promise") == b"300"
    assert beat(node).promise == 300


@pytest.mark.parametrize(
    ("settings", "noted"), [({"heartbeat_timeout": 0.05}, b"50"), ({"lease_reads": False}, b"0")]
)
def test_shorter_promises_are_noted_once_all_longer_ones_are_over(settings, noted):
    node = following()
    beat(node)

    reload(node, **settings)
    node.ask(AppendEntriesRequest(header("n2"), 1))
    assert beat(node).promise == int(noted)
    node.runtime.advance(LENGTH * 0.99)
    node.ask(AppendEntriesRequest(header("n2"), 1))
    assert node.store.get(b"Promise") == b"100"
    node.runtime.advance(LENGTH * 0.02)
    node.ask(AppendEntriesRequest(header("n2"), 1))

    assert node.store.get(b"Promise") == noted


def test_a_start_is_no_reason_to_note_a_shorter_promise_early():
    node = promising()
    node = node.restarted(config=node.config | {"heartbeat_timeout": 0.05})

    node.ask(AppendEntriesRequest(header("n2"), 1))

    assert node.store.get(b"Promise") == b"100"
    assert beat(node).promise == 50
