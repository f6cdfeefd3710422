"""Test the membership changes that the leader holds back until a server responds."""

import pytest

from raft.engine.diagnostics.explain import explain
from raft.errors import (
    CatchUpError,
    ConfigurationChangedError,
    EnqueueTimeoutError,
    NotAppliedError,
    NotLeaderError,
)
from raft.testing.script import servers
from raft.types import ChangeKind, ServerSuffrage
from tests.unit.roles.fixtures import TERM, THREE, LeaderHarness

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
    return next(peer.counts for peer in leader.leader.peer_states() if peer.id == server_id)


def members(leader):
    return leader.core.membership.latest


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
    monkeypatch.setattr("raft.engine.roles.leadership.held_changes._DEFAULT_HOLD_SECONDS", 1.0)
    leader = alone()

    future = leader.change(ADD, "n2", "typo:1", timeout=timeout)
    leader.runtime.advance(1.01)

    with pytest.raises(EnqueueTimeoutError, match="n2 does not answer at typo:1"):
        future.result(0)
    assert members(leader) == servers("n1")


def test_a_server_that_has_not_started_is_added_at_once_while_the_others_are_a_majority():
    leader = of_three()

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


def test_a_running_voter_is_not_replaced_by_an_empty_server_with_its_id():
    leader = of_three()
    leader.incarnations["n3"] = "old"
    leader.runtime.advance(0.1)

    leader.incarnations["n3"] = "new"  # only the request to the new address sees it in time
    future = leader.change(ADD, "n3", "other:1")

    with pytest.raises(NotAppliedError, match="n3 is running at n3:1"):
        future.result(0)


def test_with_catch_up_a_voter_must_respond():
    leader = of_three()
    leader.beating.remove("n3")

    plain, careful = (leader.change(ADD, "n3", "n3:1", catch_up=each) for each in (False, True))
    leader.runtime.advance(2.5)

    assert plain.result(0) is None
    assert isinstance(careful.error(0), CatchUpError)
