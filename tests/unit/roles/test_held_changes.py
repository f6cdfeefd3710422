"""Test the membership changes that the leader holds back until a server responds."""

from dataclasses import replace

import pytest

from raft.errors import (
    CatchUpError,
    ConfigurationChangedError,
    EnqueueTimeoutError,
    NotAppliedError,
    NotLeaderError,
    PeerUnreachableError,
    RemoteError,
    WrongServerError,
)
from raft.messages import AppendEntriesRequest, AppendEntriesResponse, RequestPreVoteResponse
from raft.testing.script import header, servers
from raft.types import ChangeKind, ServerSuffrage
from tests.unit.engine.cores import explain
from tests.unit.roles.fixtures import TERM, THREE, LeaderHarness

pytestmark = pytest.mark.slow

ADD, ADD_NONVOTER = ChangeKind.ADD_VOTER, ChangeKind.ADD_NONVOTER
TIMEOUTS = {"heartbeat_timeout": 0.2, "election_timeout": 0.2, "leader_lease_timeout": 0.2}


def alone():
    leader = LeaderHarness(servers("n1"), storing=["n2", "n3"], **TIMEOUTS)
    leader.beating.clear()
    return leader


def of_three():
    leader = LeaderHarness(storing=["n2", "n3", "n4"], **TIMEOUTS)
    leader.runtime.advance(0.05)
    return leader


def wiped():
    leader = of_three()
    leader.empty("n3")
    leader.runtime.advance(0.1)
    assert not counts(leader, "n3")
    return leader


def counts(leader, server_id):
    return next(peer.counts for peer in leader.leader.peers.states() if peer.id == server_id)


def members(leader):
    return leader.core.membership.latest


def answer_at(leader, address, outcome):
    """Let requests to `address` fail with an exception, succeed with a header, or hang (None)."""
    respond = leader.transport.respond

    def respond_by_address(call):
        if call.address != address:
            return respond(call)
        if outcome is None or isinstance(outcome, Exception):
            return outcome
        if isinstance(call.request, AppendEntriesRequest):
            return AppendEntriesResponse(outcome, TERM, 0, success=True)
        return RequestPreVoteResponse(outcome, TERM, False)

    leader.transport.respond = respond_by_address


# ---- a majority that needs the new server ----


@pytest.mark.parametrize("timeout", [None, 0, 30])
def test_a_sole_voter_keeps_working_until_the_second_one_responds(timeout):
    leader = alone()

    future = leader.change(ADD, "n2", "n2:1", timeout=timeout)
    leader.runtime.advance(3.0)

    assert (future.done(), members(leader)) == (False, servers("n1"))
    assert leader.node.apply(b"x").result(0)
    assert "held back, because n2 does not answer at n2:1" in explain(leader.core)[0]
    leader.beating.add("n2")
    leader.runtime.advance(0.3)
    assert (future.result(0), members(leader)) == (None, servers("n1", "n2"))
    assert "held back" not in " ".join(explain(leader.core))


@pytest.mark.parametrize("timeout", [None, 1.0])
def test_a_held_change_fails_at_its_deadline_and_names_the_address(timeout, monkeypatch):
    monkeypatch.setattr("raft.consensus.held_changes._DEFAULT_HOLD_SECONDS", 1.0)
    leader = alone()

    future = leader.change(ADD, "n2", "typo:1", timeout=timeout)
    leader.runtime.advance(1.01)

    with pytest.raises(EnqueueTimeoutError, match="n2 does not answer at typo:1"):
        future.result(0)
    assert members(leader) == servers("n1")


def test_a_server_that_has_not_started_is_added_at_once_while_the_others_are_a_majority():
    leader = of_three()
    answer_at(leader, "n9:1", PeerUnreachableError("refused"))

    assert leader.change(ADD, "n9", "n9:1").result(0) is None


def test_a_held_change_begins_when_the_others_become_a_majority():
    leader = of_three()
    leader.beating.remove("n3")
    leader.storing.remove("n3")
    leader.runtime.advance(0.5)

    future = leader.change(ADD, "n9", "n9:1")
    leader.runtime.advance(0.5)
    assert members(leader) == THREE
    leader.beating.add("n3")
    leader.store("n3")
    leader.runtime.advance(0.5)

    assert future.result(0) is None


def test_a_held_change_blocks_no_later_one():
    leader = alone()
    held = leader.change(ADD, "n2", "n2:1")

    later = leader.change(ADD_NONVOTER, "n3", "n3:1")
    leader.runtime.advance(0.21)

    assert (held.done(), later.result(0)) == (False, None)


def test_changes_keep_their_order_if_the_server_responds():
    leader = alone()
    first, second = leader.change(ADD, "n2", "n2:1"), leader.change(ADD_NONVOTER, "n3", "n3:1")

    leader.beating.add("n2")
    leader.store()

    assert (first.result(0), second.result(0), first.index() + 1) == (None, None, second.index())


@pytest.mark.parametrize(("kind", "address"), [(ChangeKind.REMOVE_SERVER, ""), (ADD, "n2:2")])
def test_a_later_change_of_the_same_server_replaces_the_held_one(kind, address):
    leader = alone()
    held = leader.change(ADD, "n2", "n2:1")

    leader.change(kind, "n2", address)
    leader.runtime.advance(0.21)

    with pytest.raises(NotAppliedError, match="a later change of n2"):
        held.result(0)


def count_attempts(leader, address):
    """Return how often the leader dials a refusing `address` in one second."""
    respond, calls = leader.transport.respond, []
    leader.transport.respond = lambda call: calls.append(call.address) or respond(call)
    leader.runtime.advance(1.0)
    leader.transport.respond = respond
    return calls.count(address)


@pytest.mark.parametrize("timeouts", [(30, 30, 30), (0.5, 30, 30), (30, 30, 0.5), (0.5, 0.5, 0.5)])
def test_equal_held_changes_share_their_attempts_and_keep_their_own_deadlines(timeouts):
    leader = alone()
    respond = leader.transport.respond
    answer_at(leader, "n2:1", PeerUnreachableError("refused"))

    futures = [leader.change(ADD, "n2", "n2:1", timeout=each) for each in timeouts]
    assert " ".join(explain(leader.core)).count("held back") == 1
    leader.runtime.advance(0.6)

    assert count_attempts(leader, "n2:1") == pytest.approx(50 if 30 in timeouts else 0, abs=1)
    leader.transport.respond = respond
    leader.beating.add("n2")
    leader.runtime.advance(0.3)
    expected = [type(None) if each == 30 else EnqueueTimeoutError for each in timeouts]
    assert [type(each.exception(0)) for each in futures] == expected


def test_a_repeated_change_asks_anew_and_the_answer_counts_for_the_held_one():
    leader = alone()
    answer_at(leader, "n2:1", PeerUnreachableError("refused"))
    first = leader.change(ADD, "n2", "n2:1")

    answer_at(leader, "n2:1", WrongServerError("this is n7"))
    second = leader.change(ADD, "n2", "n2:1")

    for future in first, second:
        with pytest.raises(NotAppliedError, match="this is n7"):
            future.result(0)


def test_the_previous_index_is_checked_before_and_after_the_hold():
    leader = alone()
    stale, held = (leader.change(ADD, "n2", "n2:1", prev_index=each) for each in (7, 1))
    assert isinstance(stale.error(0), ConfigurationChangedError)

    leader.change(ADD_NONVOTER, "n3", "n3:1")
    leader.runtime.advance(0.21)
    leader.beating.add("n2")
    leader.runtime.advance(0.3)

    assert isinstance(held.error(0), ConfigurationChangedError)


def test_a_held_change_fails_without_an_effect_when_leadership_ends():
    leader = of_three()
    leader.beating.remove("n3")
    future = leader.change(ADD, "n3", "n3:1", catch_up=True)

    leader.term = TERM + 1
    leader.runtime.advance(0.1)

    assert isinstance(future.error(0), NotLeaderError)


# ---- a vote that would be ignored ----


@pytest.mark.parametrize("catch_up", [False, True])
def test_a_wiped_voter_catches_up_without_a_vote_and_then_counts(catch_up):
    leader = wiped()
    leader.storing.remove("n3")

    future = leader.change(ADD, "n3", "n3:1", timeout=0.5 * catch_up, catch_up=catch_up)

    assert (future.done(), members(leader).server("n3").suffrage) == (False, ServerSuffrage.STAGING)
    leader.store("n3")
    leader.runtime.advance(0.01)  # a heartbeat shows that n3 has no restore pending
    assert (future.result(0), members(leader), counts(leader, "n3")) == (None, THREE, True)


def test_a_nonvoter_that_is_wiped_just_before_its_promotion_counts():
    leader = LeaderHarness(
        servers("n1", "n2", "n3", nonvoters=["n4"]), ["n2", "n3", "n4"], **TIMEOUTS
    )
    leader.incarnations["n4"] = "old"
    leader.runtime.advance(0.1)
    leader.incarnations["n4"] = "new"

    leader.change(ADD, "n4", "n4:1")
    leader.runtime.advance(0.1)

    assert counts(leader, "n4")


def test_a_wipe_that_no_heartbeat_has_shown_yet_is_noticed():
    leader = of_three()
    leader.incarnations["n3"] = "old"
    leader.runtime.advance(0.1)

    leader.incarnations["n3"] = "new"
    future = leader.change(ADD, "n3", "n3:1")
    leader.runtime.advance(0.1)

    assert (future.result(0), counts(leader, "n3")) == (None, True)


def test_a_wiped_voter_may_return_at_another_address():
    leader = wiped()

    future = leader.change(ADD, "n3", "new:1")
    leader.runtime.advance(0.1)

    assert (future.result(0), counts(leader, "n3")) == (None, True)
    assert members(leader).server("n3").address == "new:1"


def test_a_wiped_voter_that_is_down_is_not_reported_as_added():
    leader = wiped()
    leader.beating.remove("n3")
    leader.storing.remove("n3")

    future = leader.change(ADD, "n3", "n3:1")
    leader.runtime.advance(2.1)

    with pytest.raises(CatchUpError, match="Start it or correct the address"):
        future.result(0)


@pytest.mark.parametrize("is_added", [True, False])
def test_a_voter_that_was_added_while_it_was_down_counts_when_it_returns_wiped(is_added):
    leader = of_three()
    leader.incarnations["n3"] = "old"
    leader.runtime.advance(0.1)
    leader.beating.remove("n3")
    leader.storing.remove("n3")
    if is_added:
        future = leader.change(ADD, "n3", "n3:1")
        leader.runtime.advance(0.3)
        assert future.result(0) is None

    leader.incarnations["n3"] = "new"
    leader.beating.add("n3")
    leader.store("n3")
    leader.runtime.advance(1.0)

    assert (members(leader), counts(leader, "n3")) == (THREE, is_added)


def test_with_catch_up_a_voter_must_respond():
    leader = of_three()
    leader.beating.remove("n3")

    plain, careful = (leader.change(ADD, "n3", "n3:1", catch_up=each) for each in (False, True))
    leader.runtime.advance(2.5)

    assert plain.result(0) is None
    assert isinstance(careful.error(0), CatchUpError)


# ---- the id of a running member ----

EACH_CALL = pytest.mark.parametrize(
    ("kind", "catch_up"), [(ADD, False), (ADD, True), (ADD_NONVOTER, False)]
)
EACH_MEMBER = pytest.mark.parametrize("member", ["n1", "n3", "n4"])
WITH_NONVOTER = servers("n1", "n2", "n3", nonvoters=["n4"])


def running(member):
    """Return a leader, and the header with which one of its members responds."""
    leader = LeaderHarness(WITH_NONVOTER, ["n2", "n3", "n4"], **TIMEOUTS)
    leader.incarnations[member] = "old"
    leader.core.advertise_incarnation("old")
    leader.runtime.advance(0.1)
    return leader, replace(header(member), incarnation="old")


def stop(leader, member):
    answer_at(leader, f"{member}:1", PeerUnreachableError("refused"))


@EACH_CALL
@EACH_MEMBER
@pytest.mark.parametrize("difference", [{"incarnation": "empty"}, {"address": "new:1"}])
def test_a_running_member_keeps_its_id(kind, catch_up, member, difference):
    """The second server may have an exact copy of the data directory."""
    leader, own = running(member)
    answer_at(leader, "new:1", replace(own, **difference))

    future = leader.change(kind, member, "new:1", catch_up=catch_up)
    leader.runtime.advance(0.3)

    with pytest.raises(NotAppliedError, match=f"{member} is running at {member}:1"):
        future.result(0)
    assert members(leader) == WITH_NONVOTER


@EACH_CALL
@EACH_MEMBER
def test_a_running_member_may_get_another_address_that_leads_to_it(kind, catch_up, member):
    leader, own = running(member)
    answer_at(leader, "alias:1", own)

    future = leader.change(kind, member, "alias:1", catch_up=catch_up)
    leader.runtime.advance(0.1)

    assert (future.result(0), members(leader).server(member).address) == (None, "alias:1")


@EACH_MEMBER
@pytest.mark.parametrize("kind", [ADD, ADD_NONVOTER])
def test_a_running_member_may_get_its_new_address_before_it_restarts_there(kind, member):
    leader, _ = running(member)
    answer_at(leader, "new:1", PeerUnreachableError("refused"))

    future = leader.change(kind, member, "new:1")
    leader.runtime.advance(0.1)

    assert (future.result(0), members(leader).server(member).address) == (None, "new:1")


def test_a_running_voter_that_the_majority_needs_is_not_moved_to_a_silent_address():
    leader, _ = running("n3")
    stop(leader, "n2")
    leader.runtime.advance(0.5)
    answer_at(leader, "new:1", PeerUnreachableError("refused"))

    future = leader.change(ADD, "n3", "new:1", timeout=1.0)
    leader.runtime.advance(1.1)

    with pytest.raises(EnqueueTimeoutError, match="the others would be no majority"):
        future.result(0)
    assert members(leader) == WITH_NONVOTER


def test_a_move_does_not_rely_on_a_voter_that_has_only_just_vanished():
    leader, _ = running("n3")
    answer_at(leader, "n2:1", None)
    answer_at(leader, "new:1", PeerUnreachableError("refused"))

    future = leader.change(ADD, "n3", "new:1", timeout=1.0)
    leader.runtime.advance(1.1)

    assert isinstance(future.error(0), EnqueueTimeoutError)
    assert members(leader) == WITH_NONVOTER


@pytest.mark.parametrize("silence", [PeerUnreachableError("refused"), None])
@pytest.mark.parametrize("change", [(ADD, "n3", "new:3"), (ChangeKind.REMOVE_SERVER, "n3")])
def test_the_change_after_a_move_does_not_rely_on_the_moved_voter(silence, change):
    leader, _ = running("n3")
    answer_at(leader, "new:2", silence)
    answer_at(leader, "new:3", PeerUnreachableError("refused"))

    first = leader.change(ADD, "n2", "new:2")
    second = leader.change(*change, timeout=1.0)
    leader.runtime.advance(1.5)

    assert first.result(0) is None
    assert isinstance(second.error(0), NotAppliedError)
    assert members(leader).server("n3").address == "n3:1"


def test_a_second_server_that_starts_during_the_hold_does_not_get_the_id():
    leader, own = running("n3")
    answer_at(leader, "new:1", PeerUnreachableError("refused"))

    future = leader.change(ADD, "n3", "new:1", catch_up=True)
    leader.runtime.advance(1.0)
    answer_at(leader, "new:1", replace(own, incarnation="empty"))
    leader.runtime.advance(0.3)

    with pytest.raises(NotAppliedError, match="n3 is running at n3:1"):
        future.result(0)
    assert members(leader) == WITH_NONVOTER


def test_a_member_may_restart_at_its_new_address_during_the_hold():
    leader, own = running("n3")
    answer_at(leader, "new:1", PeerUnreachableError("refused"))

    future = leader.change(ADD, "n3", "new:1", catch_up=True)
    leader.runtime.advance(0.3)
    stop(leader, "n3")
    answer_at(leader, "new:1", replace(own, address="new:1"))
    leader.runtime.advance(0.3)

    assert future.result(0) is None


@pytest.mark.parametrize("has_started", [False, True])
def test_a_member_that_has_only_just_stopped_can_be_replaced(has_started):
    leader, own = running("n3")
    stop(leader, "n3")
    empty = replace(own, address="new:1", incarnation="empty")
    answer_at(leader, "new:1", empty if has_started else PeerUnreachableError("refused"))

    future = leader.change(ADD, "n3", "new:1")
    leader.runtime.advance(0.5)

    assert future.result(0) is None


def test_a_sole_server_need_not_reach_its_own_new_address():
    leader = alone()
    answer_at(leader, "public:1", PeerUnreachableError("refused"))

    assert leader.change(ADD, "n1", "public:1").result(0) is None


# ---- the address of another server ----


@pytest.mark.parametrize("make_leader", [alone, of_three])
@pytest.mark.parametrize(("catch_up", "error"), [(False, NotAppliedError), (True, CatchUpError)])
def test_a_mistyped_id_is_refused_at_once(make_leader, catch_up, error):
    leader = make_leader()
    before = members(leader)
    answer_at(leader, "n4:1", WrongServerError("server n4 answers"))

    with pytest.raises(error, match="n44 was not added: server n4 answers"):
        leader.change(ADD, "n44", "n4:1", catch_up=catch_up).result(0)
    assert members(leader) == before


def test_a_held_change_ends_when_another_server_starts_at_its_address():
    leader = alone()
    held = leader.change(ADD, "n22", "n2:1")
    leader.runtime.advance(0.5)

    answer_at(leader, "n2:1", WrongServerError("server n2 answers"))
    leader.runtime.advance(0.3)

    assert isinstance(held.error(0), NotAppliedError)


def test_a_voter_can_be_added_again_while_another_server_has_its_address():
    """Some programs add all servers at every start, and addresses are reused."""
    leader = of_three()
    answer_at(leader, "n3:1", WrongServerError("server n9 answers"))

    assert leader.change(ADD, "n3", "n3:1").result(0) is None


# ---- a voter that answers heartbeats, but stores nothing ----


@pytest.mark.parametrize(
    "change",
    [(ChangeKind.REMOVE_SERVER, "n2"), (ChangeKind.DEMOTE_VOTER, "n2"), (ADD, "n9", "n9:1")],
)
def test_no_change_relies_on_a_voter_whose_disk_has_failed(change):
    leader = of_three()
    respond = leader.transport.respond

    def fail_to_store(call):
        is_failing = call.server_id == "n3" and not call.request.is_heartbeat()
        return RemoteError("the disk of n3 failed") if is_failing else respond(call)

    leader.transport.respond = fail_to_store
    leader.node.apply(b"x")
    leader.runtime.advance(0.1)

    future = leader.change(*change, timeout=1.0)
    leader.runtime.advance(1.1)

    assert members(leader) == THREE
    assert isinstance(future.error(0), NotAppliedError)
    assert leader.change(ChangeKind.REMOVE_SERVER, "n3").result(0) is None
