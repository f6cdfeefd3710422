"""Test that a server whose state machine has failed passes the longest log on, and no more."""

from dataclasses import replace

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import FSMRestoreFailed
from raft.engine.releases.labels import SEALED, OtherReleaseError
from raft.errors import LeadershipTransferInProgressError, NotLeaderError, TooOldError
from raft.messages import (
    AppendEntriesRequest,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    TimeoutNowRequest,
)
from raft.testing.script import ScriptedNode, entries, header, servers
from raft.types import ChangeKind, RaftState
from tests.unit.roles.fixtures import NOOP, THREE, LeaderHarness

TOO_OLD = TooOldError("this server's software is too old")
SHORTER = RequestPreVoteRequest(header("n2"), 2, last_log_index=1, last_log_term=1)
WAIT = 0.5  # five election timeouts


def follower(failure=TOO_OLD, **config):
    node = ScriptedNode(log=entries(2, terms=(1,)), config=config)
    node.core.fsm.restores.failure = failure
    node.start(Follower)
    return node


def keep_asking(node, request, seconds):
    """Deliver `request` once per election timeout, and return the node's role afterwards."""
    for _ in range(round(seconds / 0.1)):
        if node.core.state.role is RaftState.FOLLOWER:
            node.deliver(request)
            node.runtime.advance(0.099)
    return node.core.state.role


# ---- campaigning ----


@pytest.mark.parametrize("failure", [TOO_OLD, OSError("cannot restore")])
@pytest.mark.parametrize("shorter", [SHORTER, RequestVoteRequest(header("n2"), 2, 1, 1)])
def test_it_campaigns_once_it_has_refused_shorter_logs_for_five_timeouts(failure, shorter):
    node = follower(failure)

    assert keep_asking(node, shorter, WAIT) is RaftState.FOLLOWER
    assert keep_asking(node, shorter, 0.3) is RaftState.CANDIDATE


def test_it_does_not_campaign_while_it_is_in_nobodys_way():
    node = follower()

    assert keep_asking(node, replace(SHORTER, last_log_index=2), 3.0) is RaftState.FOLLOWER


def test_the_wait_begins_anew_after_a_leader_was_known():
    node = follower()
    keep_asking(node, SHORTER, WAIT - 0.1)

    node.deliver(AppendEntriesRequest(header("n3"), 2))
    node.runtime.advance(0.25)

    assert keep_asking(node, SHORTER, WAIT) is RaftState.FOLLOWER


def test_a_rolled_back_server_never_campaigns():
    node = follower()
    node.core.epochs.is_rolled_back = True

    assert keep_asking(node, SHORTER, 3.0) is RaftState.FOLLOWER


@pytest.mark.slow
def test_it_raises_no_term_in_vain_and_gives_up_when_the_candidate_is_gone():
    node = follower(pre_vote_disabled=True)
    keep_asking(node, SHORTER, 2 * WAIT)

    node.start(Candidate)
    node.runtime.advance(1.3)

    assert {type(call.request) for call in node.transport.calls} == {RequestPreVoteRequest}
    assert (node.core.state.role, node.core.state.term) == (RaftState.FOLLOWER, 1)


def test_it_wins_with_the_vote_of_the_server_that_it_refused():
    node = follower()
    keep_asking(node, SHORTER, 2 * WAIT)
    kinds = {RequestPreVoteRequest: RequestPreVoteResponse, RequestVoteRequest: RequestVoteResponse}
    node.transport.respond = lambda call: (
        kinds[type(call.request)](header("n2"), 2, True) if call.server_id == "n2" else None
    )

    node.start(Candidate)

    assert node.core.state.role is RaftState.LEADER


@pytest.mark.parametrize(
    ("requests", "role"),
    [
        ([SHORTER], RaftState.CANDIDATE),
        ([replace(SHORTER, last_log_index=2)], RaftState.FOLLOWER),
        ([AppendEntriesRequest(header("n2"), 1), SHORTER], RaftState.FOLLOWER),
        ([RequestVoteRequest(header("n3"), 2, 2, 1), SHORTER], RaftState.FOLLOWER),
    ],
    ids=["shorter log", "equal log", "a leader is known", "it has just voted"],
)
def test_a_standby_node_campaigns_at_once_only_if_it_obstructs_the_election(requests, role):
    node = follower(OtherReleaseError("another release"))

    for request in requests:
        node.deliver(request)

    assert node.core.state.role is role


# ---- leading ----


def caretaker(configuration=THREE, **more):
    return LeaderHarness(configuration, fsm_failure=TOO_OLD, **more)


def asked(harness):
    return [
        c.server_id for c in harness.transport.calls if isinstance(c.request, TimeoutNowRequest)
    ]


def test_it_appends_nothing_but_its_noop():
    harness = caretaker()

    for refused in (harness.node.apply(b"x"), harness.change(ChangeKind.REMOVE_SERVER, "n3")):
        assert isinstance(refused.error(0), LeadershipTransferInProgressError)
    assert harness.core.raft_log.last_index() == NOOP


def test_it_hands_over_to_the_first_voter_that_catches_up():
    harness = caretaker(servers("n1", "n2", "n3", nonvoters=["n4"]), storing=["n4"])
    harness.core.inbox.post(FSMRestoreFailed(TOO_OLD))
    harness.runtime.advance(0.05)
    assert asked(harness) == []

    harness.store("n3")
    harness.runtime.advance(0.05)

    assert asked(harness) == ["n3"]


@pytest.mark.parametrize(("lagging", "order"), [({"n2"}, "n3 n2"), ({"n2", "n3"}, "n2 n3")])
def test_it_asks_healthy_voters_first_and_then_the_others_in_turn(lagging, order):
    harness = caretaker()
    harness.lagging = lagging
    harness.store("n2", "n3")

    for _ in range(8):
        harness.runtime.advance(0.02)
        for call in harness.transport.open_calls(TimeoutNowRequest):
            call.answer(NotLeaderError("its program is too old"))

    assert asked(harness) == order.split() * 2


def test_it_steps_down_when_its_state_machine_has_recovered():
    harness = caretaker()

    harness.core.fsm.restores.failure = None
    harness.runtime.advance(0.03)

    assert not harness.is_leading()


def test_a_leader_that_meets_the_opening_of_another_release_names_a_successor():
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.lagging = {"n2"}
    harness.runtime.advance(0.03)

    harness.core.fsm.restores.failure = error = OtherReleaseError("another release")
    harness.core.inbox.post(FSMRestoreFailed(error))
    harness.runtime.run()

    assert (harness.is_leading(), asked(harness)) == (False, ["n3"])


@pytest.mark.parametrize("has_pre_vote", [True, False])
@pytest.mark.parametrize("state", ["active", "sealed", "standby"])
def test_the_election_timer_is_short_in_a_switch_if_a_pre_vote_settles_ties(state, has_pre_vote):
    node = ScriptedNode(config={"pre_vote_disabled": not has_pre_vote})
    node.runtime.random = lambda: 0.9
    node.core.features.release.label = SEALED if state == "sealed" else "a"
    node.core.fsm.restores.failure = OtherReleaseError("b") if state == "standby" else None

    seconds = node.start(Follower).deadline - node.runtime.now

    assert (seconds < 0.11) == (has_pre_vote and state != "active")
