"""Test the receivers of RequestVote, RequestPreVote and TimeoutNow."""

from dataclasses import replace
from functools import partial

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.request_vote import reason_not_to_lead
from raft.consensus.state import UNKNOWN_CANDIDATE, HardState
from raft.encoding.refusals import Cause
from raft.errors import NotLeaderError, RemoteError, StorageFailedError, UnsupportedProtocolError
from raft.messages import (
    AppendEntriesRequest,
    KnownVoters,
    RequestVoteRequest,
    RPCHeader,
    TimeoutNowRequest,
)
from raft.observer import LeaderObservation
from raft.testing.script import Asked, ScriptedNode, entries, header, servers
from raft.types import EntryID, RaftState
from tests.unit.roles.fixtures import failing
from tests.votes import pre_vote, vote


def node_with(*terms, **more):
    """A node whose log has these terms from index 2 on, behind a configuration of term 1."""
    return ScriptedNode(log=entries(2, terms=terms), **more)


def led_by(leader, **more):
    """A node that has just heard of a leader of term 1."""
    node = node_with(1, **more)
    node.ask(AppendEntriesRequest(header(leader), 1))
    node.store.writes.clear()
    return node


def test_a_leader_of_a_later_term_that_lacks_committed_entries_is_rejected():
    """A false leader gave one server entries of a new term; that one must not win by them."""
    node = node_with(1, 1, 1)
    node.core.apply_committed(4)

    for request in (vote(9, last=EntryID(8, 3)), pre_vote(9, last=EntryID(8, 3))):
        answer = node.ask(request).response
        assert not answer.granted
        assert "before index 4, which is committed" in answer.reason
    assert node.ask(vote(9, last=EntryID(8, 5))).response.granted


# ---- one vote a term (5.2) ----


def test_a_vote_is_granted_and_durable():
    """In one write: two would double the slowest disk that an election stands."""
    node = node_with(1)

    for _ in range(2):  # the second time nothing is written
        asked = node.ask(vote(2))
        assert (asked.response.granted, asked.response.term) == (True, 2)

    assert HardState.load(node.store) == HardState(2, "n2", "n2:1")
    assert node.store.writes == ["set HardState"]


def test_a_slow_write_of_a_vote_is_warned_of(caplog):
    node = node_with(1)

    def take_long(_):
        node.runtime.event().wait(0.05)

    node.store.before_write = take_long
    node.start(Follower)
    node.deliver(vote(2))
    node.runtime.advance(0.06)

    (warning,) = [r.getMessage() for r in caplog.records if r.levelname == "WARNING"]
    assert " slow disk: " in warning
    assert "seconds=0.050" in warning


def test_a_vote_is_durable_before_it_is_given():
    """Section 5.2"""
    node = node_with(1)
    door = node.runtime.event()
    node.start(Follower)
    node.store.before_write = lambda _: door.wait()

    asked = node.deliver(vote(2))
    assert not asked.is_answered
    door.set()
    node.runtime.run()

    assert asked.response.granted


def test_a_vote_that_cannot_be_stored_is_not_given():
    """Covers atomic vote record."""
    node = node_with(1)

    node.store.before_write = failing
    asked = node.ask(vote(2))

    assert isinstance(asked.error, StorageFailedError)
    assert (node.core.hard_state, node.core.state.term) == (HardState(1), 1)
    assert isinstance(node.core.storage_error, OSError)


@pytest.mark.parametrize(
    ("voted_for", "candidate", "granted"),
    [
        ("", "n2", True),
        ("", "n3", True),
        ("n2", "n2", True),
        ("n3", "n3", True),
        ("n2", "n3", False),
        ("n3", "n2", False),
        ("n1", "n2", False),
        (UNKNOWN_CANDIDATE, "n2", False),
    ],
)
def test_a_term_has_one_vote(voted_for, candidate, granted):
    """Covers PAP-12 of tests/scenarios.md. See section 5.2."""
    node = node_with(1, hard_state=HardState(2, voted_for, voted_for and f"{voted_for}:1"))

    asked = node.ask(vote(2, candidate))

    assert (asked.response.granted, asked.response.term) == (granted, 2)
    assert node.core.hard_state.voted_for == (candidate if granted else voted_for)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_vote_belongs_to_a_server_and_not_to_its_address(restarts):
    """T10, section 5.2: and it survives a restart."""
    node = node_with(1)
    node.ask(vote(2))
    node = node.restarted() if restarts else node

    moved = RequestVoteRequest(RPCHeader("n2", "elsewhere:1"), 2, 99, 99)
    taken_over = RequestVoteRequest(RPCHeader("n3", "n2:1"), 2, 99, 99)

    assert node.ask(moved).response.granted
    assert not node.ask(taken_over).response.granted


@pytest.mark.parametrize("members", [servers("n1", "n2", "n3"), servers()])
def test_a_candidate_without_a_name_gets_no_vote(members):
    """A vote that cannot be written down could be given twice."""
    node = ScriptedNode(configuration=members)

    nameless = node.ask(RequestVoteRequest(RPCHeader("", "n2:1"), 2, 99, 99))
    named = node.ask(vote(2, "n3"))

    assert (nameless.response.granted, named.response.granted) == (False, True)


def test_an_older_term_is_refused():
    """Figure 3.1, RequestVote 1."""
    node = node_with(1, hard_state=HardState(5))

    asked = node.ask(vote(4))

    assert (asked.response.granted, asked.response.term) == (False, 5)
    assert node.store.writes == []


def test_a_vote_given_counts_as_contact_and_one_refused_does_not():
    node = node_with(1)

    node.ask(vote(2, last=EntryID(0, 0)))
    assert node.core.state.last_contact is None
    node.ask(vote(3))

    assert node.core.state.last_contact == node.runtime.now


@pytest.mark.parametrize("term", [2, 3])
def test_a_candidate_follows_a_newer_term_and_keeps_its_own_vote(term):
    node = node_with(1, hard_state=HardState(2, "n1", "n1:1"))
    asked = Asked(vote(term))

    node.play(Candidate, asked)

    assert asked.response.granted is (term == 3)
    assert node.core.state.role is (RaftState.FOLLOWER if term == 3 else RaftState.CANDIDATE)


def test_vote_requests_are_observed():
    node = node_with(1)
    requests = [vote(2), pre_vote(2)]

    for request in requests:
        node.ask(request)

    assert [event for event in node.events if event in requests] == requests


# ---- the election restriction (5.4.1) ----


@pytest.mark.parametrize(
    ("own", "last", "granted"),
    [
        ((1, 1), EntryID(1, 2), False),
        ((1, 1), EntryID(1, 3), True),
        ((1, 1), EntryID(1, 4), True),
        ((1, 1), EntryID(2, 2), True),
        ((1, 1), EntryID(2, 1), True),
        ((1, 2), EntryID(1, 9), False),
        ((1, 2), EntryID(2, 3), True),
        ((1, 2), EntryID(2, 2), False),
        ((2, 2), EntryID(1, 9), False),
        ((2, 2), EntryID(3, 2), True),
    ],
)
@pytest.mark.parametrize("ask", [vote, pre_vote])
def test_a_candidate_whose_log_is_less_up_to_date_gets_no_vote(own, last, granted, ask):
    """Covers PAP-28 of tests/scenarios.md. See section 5.4.1."""
    node = node_with(*own, hard_state=HardState(5))

    assert node.ask(ask(6, last=last)).response.granted is granted


@pytest.mark.parametrize(
    "last",
    [EntryID(1, 2), EntryID(1, 9), EntryID(2, 2), EntryID(2, 3), EntryID(2, 4), EntryID(3, 1)],
)
@pytest.mark.parametrize("voted_for", ["", "n1", "n2", "n3"])
@pytest.mark.parametrize("ask", [vote, pre_vote])
def test_a_vote_needs_both_an_unused_vote_and_an_up_to_date_log(ask, voted_for, last):
    """ETC-15: a log of two entries of term 2; who voted for itself is the candidate.

    A pre-vote costs no vote: it is granted whomever this term's vote went to, and changes nothing.
    """
    role = Candidate if voted_for == "n1" else Follower
    hard_state = HardState(3, voted_for, voted_for and f"{voted_for}:1")
    node = node_with(2, 2, hard_state=hard_state)
    if role is Candidate:
        node.core.state.set_role(RaftState.CANDIDATE)
    asked = Asked(ask(3, last=last))

    role(node.core, node.receiver).handle(asked.rpc)
    node.runtime.run()

    is_long_enough = last in (EntryID(2, 3), EntryID(2, 4), EntryID(3, 1))
    is_free = ask is pre_vote or voted_for in ("", "n2")
    assert asked.response.granted is (is_long_enough and is_free)
    if ask is pre_vote:
        assert node.core.hard_state == hard_state


def test_a_snapshot_counts_as_the_end_of_an_empty_log():
    node = node_with(2)
    node.core.raft_log.drop_all(EntryID(3, 9))

    assert not node.ask(vote(4, last=EntryID(3, 8))).response.granted
    assert node.ask(vote(5, last=EntryID(3, 9))).response.granted


def test_a_higher_term_is_adopted_even_if_the_vote_is_refused():
    node = node_with(2)

    asked = node.ask(vote(9, last=EntryID(1, 1)))

    assert (asked.response.granted, asked.response.term) == (False, 9)
    assert HardState.load(node.store) == HardState(9)


# ---- a known leader (4.2.3), membership, transfer (3.10) ----


@pytest.mark.parametrize(
    ("candidate", "transfer", "granted"),
    [("n3", False, False), ("n2", False, True), ("n3", True, True)],
    ids=["another", "the leader itself, which leads no more", "by a transfer"],
)
def test_a_known_leader_is_not_disturbed(candidate, transfer, granted):
    """ELE-14, PRE, H15: sections 4.2.3 and 3.10; the term is not adopted either."""
    node = led_by("n2")

    asked = node.ask(vote(11, candidate, transfer=transfer))

    assert (asked.response.granted, asked.response.term) == (granted, 11 if granted else 1)
    assert (node.core.state.term, bool(node.store.writes)) == (asked.response.term, granted)


@pytest.mark.parametrize("candidate", ["n3", "n9"], ids=["nonvoter", "removed"])
@pytest.mark.parametrize("ask", [vote, partial(vote, transfer=True), pre_vote])
def test_a_nonvoter_gets_no_vote_and_cannot_raise_the_term(ask, candidate):
    """ELE-15, non-member check: a leader hears an honest one's term by sending entries."""
    node = node_with(1, configuration=servers("n1", "n2", nonvoters=["n3"]))

    asked = node.ask(ask(11, candidate))

    assert (asked.response.granted, asked.response.term) == (False, 1)


@pytest.mark.parametrize("ask", [vote, pre_vote])
@pytest.mark.parametrize("unfit", ["failed", "fault"])
def test_a_node_whose_disk_is_unfit_neither_votes_nor_adopts_a_term(ask, unfit):
    """Covers disk failure handling."""
    node = node_with(1)
    if unfit == "failed":
        node.core.disk.is_unhealthy = True
    else:
        node.core.storage_error = OSError("disk")

    asked = node.ask(ask(9))

    assert (asked.response.granted, asked.response.term) == (False, 1)


def test_a_node_whose_disk_stalls_does_not_vote():
    """Covers disk failure handling."""
    node = node_with(1)
    door = node.runtime.event()
    node.core.disk.submit("slow", door.wait)
    node.runtime.advance(node.core.config.disk_stall_timeout + 1.0)

    assert not node.ask(vote(2)).response.granted


# ---- pre-votes (9.6) ----


def test_a_pre_vote_changes_nothing():
    """Covers ETC-09 of tests/scenarios.md. See section 9.6."""
    node = node_with(1, hard_state=HardState(3, "n3", "n3:1"))

    asked = node.ask(pre_vote(9))

    assert (asked.response.granted, asked.response.term) == (True, 9)
    assert (node.core.hard_state, node.core.state.term) == (HardState(3, "n3", "n3:1"), 3)
    assert (node.store.writes, node.core.state.last_contact) == ([], None)


@pytest.mark.parametrize(("term", "granted"), [(2, False), (3, True)])
def test_a_pre_vote_is_granted_from_the_present_term_on(term, granted):
    """The leader of that term may ask so whether it could win again."""
    node = node_with(1, hard_state=HardState(3))

    asked = node.ask(pre_vote(term))

    assert (asked.response.granted, asked.response.term) == (granted, 3)


def test_a_pre_vote_for_a_term_with_a_fresh_vote_is_refused_but_not_for_ever():
    """If the refusal lasted, a candidate that is one term behind could never campaign."""
    node = node_with(1)
    node.ask(vote(2, "n2"))

    assert not node.ask(pre_vote(2, "n3")).response.granted
    assert node.ask(pre_vote(3, "n3")).response.granted
    node.runtime.advance(1.01 * node.core.config.election_timeout)
    assert node.ask(pre_vote(2, "n3")).response.granted


@pytest.mark.parametrize(("candidate", "granted"), [("n2", True), ("n3", False), ("n9", False)])
def test_a_pre_vote_disturbs_no_known_leader(candidate, granted):
    """PRE-08, PRE-09: only the leader's own is granted."""
    node = led_by("n2")

    assert node.ask(pre_vote(9, candidate)).response.granted is granted


def test_a_voter_says_who_the_voters_are():
    """Covers non-member check. A server without a vote may have been removed, and says nothing."""
    voter, other = node_with(1), node_with(1, configuration=servers("n2", nonvoters=["n1"]))

    answer = voter.ask(pre_vote(9, "n9")).response

    assert answer.voters == KnownVoters(1, ("n1", "n2", "n3"))
    assert other.ask(pre_vote(9, "n2")).response.voters is None


# ---- timeout-now (3.10) ----


def test_timeout_now_makes_a_follower_a_candidate():
    """Section 3.10"""
    node = led_by("n2")

    asked = node.ask(TimeoutNowRequest(header("n2")))

    assert asked.response is not None
    assert (node.core.state.role, node.core.elections.transfer_candidacy) == (
        RaftState.CANDIDATE,
        True,
    )
    assert node.core.state.leader == ("", "")
    assert node.events[-2] == LeaderObservation("", "")


@pytest.mark.parametrize("term", [1, 3])
def test_timeout_now_is_valid_only_in_its_own_term(term):
    """A late request of the same leader, from an earlier term, ends none of its later ones."""
    node = led_by("n2", hard_state=HardState(1))
    node.ask(AppendEntriesRequest(header("n2"), 2))

    late = node.ask(TimeoutNowRequest(header("n2"), term))
    assert isinstance(late.error, RemoteError)
    assert node.core.state.role is RaftState.FOLLOWER

    assert node.ask(TimeoutNowRequest(header("n2"), 2)).error is None
    assert node.core.state.role is RaftState.CANDIDATE


def test_a_nonvoter_refuses_to_campaign():
    """Covers ETC-25 and ETC-28 of tests/scenarios.md."""
    node = led_by("n2", configuration=servers("n2", "n3", nonvoters=["n1"]))

    asked = node.ask(TimeoutNowRequest(header("n2")))

    assert isinstance(asked.error, NotLeaderError)
    assert node.core.state.role is RaftState.FOLLOWER


@pytest.mark.parametrize("fault", ["disk", "fault", "fsm"])
def test_an_unhealthy_node_rejects_timeout_now(fault):
    """Covers disk failure handling and failed restores."""
    node = led_by("n2")
    if fault == "disk":
        node.core.disk.is_unhealthy = True
    elif fault == "fault":
        node.core.storage_error = OSError("disk")
    else:
        node.core.fsm.restores.failure = ValueError("half restored")

    asked = node.ask(TimeoutNowRequest(header("n2")))

    assert isinstance(asked.error, NotLeaderError)
    assert str(asked.error).endswith(reason_not_to_lead(node.core))
    assert (node.core.state.role, node.core.elections.transfer_candidacy) == (
        RaftState.FOLLOWER,
        False,
    )


# ---- protocol version ----


@pytest.mark.parametrize("version", [0, 1, 2, 4, 99])
def test_other_protocol_versions_are_refused(version):
    """Covers protocol version."""
    node = node_with(1)

    asked = node.ask(RequestVoteRequest(RPCHeader("n2", "n2:1", version), 2, 99, 99))

    assert isinstance(asked.error, UnsupportedProtocolError)
    assert node.core.state.term == 1


@pytest.mark.parametrize("ask", [vote, pre_vote])
def test_a_refusal_names_its_cause(ask):
    def refusal(node, request):
        response = node.ask(request).response
        return response.cause, response.leader

    assert refusal(led_by("n3"), ask(2)) == (Cause.KNOWN_LEADER, "n3")
    assert refusal(node_with(1), ask(0)) == (Cause.OLDER_TERM, "")
    assert refusal(node_with(1), ask(2, last=EntryID(1, 1))) == (Cause.LONGER_LOG_WITHOUT_DATA, "")
    assert refusal(node_with(1, 1), ask(2, last=EntryID(1, 1))) == (Cause.LONGER_LOG, "")
    assert refusal(node_with(1), replace(ask(2), header=header("n9"))) == (Cause.NOT_A_VOTER, "")

    voted = node_with(1)
    voted.ask(replace(vote(2), header=header("n3")))
    assert refusal(voted, ask(2)) == (Cause.ALREADY_VOTED, "")
