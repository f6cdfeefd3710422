"""Test membership changes that wait for other servers, such as a new voter catching up.

The other membership changes are tested in `test_leader.py`.
"""

import pytest

import raft.consensus.membership_changes
from raft.codec import loads
from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.inbox_messages import NewerTermSeen, PeerIncarnationSeen
from raft.errors import (
    CatchUpError,
    CatchUpInProgressError,
    EnqueueTimeoutError,
    InvalidConfigurationError,
    LeadershipLostError,
    LeadershipTransferInProgressError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
)
from raft.messages import IncarnationRecord
from raft.testing.script import servers
from raft.types import ChangeKind, ServerSuffrage
from tests.unit.roles.fixtures import NOOP, TERM, THREE, LeaderHarness

ADD, REMOVE = ChangeKind.ADD_VOTER, ChangeKind.REMOVE_SERVER
ADD_NONVOTER = ChangeKind.ADD_NONVOTER
ENTERED = servers("n1", "n2", "n3", nonvoters=["n4"])


def make_leader(**config):
    made = LeaderHarness(storing=["n2", "n3"], **{"election_timeout": 0.1} | config)
    assert made.core.membership.is_stable()
    return made


def add(leader, **options):
    return leader.change(ADD, "n4", "n4:1", catch_up=True, **options)


def test_a_new_voter_enters_without_a_vote():
    """It cannot hold up commits before it has the log."""
    leader = make_leader()

    future = add(leader)

    assert leader.core.membership.latest == ENTERED
    assert not future.done()
    assert leader.node.apply(b"x").result(0) == 2


def test_it_gets_its_vote_when_it_has_caught_up():
    """The previous index is looked at when it enters only."""
    leader = make_leader()
    future = add(leader, prev_index=1)

    leader.store("n4")
    leader.runtime.advance(0.01)

    assert future.error(0) is None
    assert leader.core.membership.committed.has_vote("n4")
    assert future.index() == NOOP + 2


def test_a_round_longer_than_an_election_timeout_is_followed_by_another():
    """What came meanwhile must be shown to arrive faster than that."""
    leader = make_leader()
    future = add(leader)
    leader.node.apply(b"x")
    leader.runtime.advance(0.3)

    leader.storing = {"n2", "n3"}
    leader.leader.commitment.match("n4", NOOP + 2)
    leader.runtime.run()
    assert not leader.core.membership.latest.has_vote("n4")
    leader.store("n4")
    leader.runtime.advance(0.05)

    assert future.error(0) is None


def test_one_that_stays_too_slow_gets_no_vote():
    leader = make_leader()
    future = add(leader)

    for _ in range(10):
        assert not future.done()
        leader.runtime.advance(0.2)
        leader.leader.commitment.match("n4", leader.core.raft_log.last_index())
        leader.runtime.run()

    assert isinstance(future.error(0), CatchUpError)
    assert leader.core.membership.latest == ENTERED


def test_one_that_does_not_answer_is_given_up():
    leader = make_leader()
    leader.beating.discard("n4")

    future = add(leader)
    leader.refuse_connections("n4")
    leader.runtime.advance(0.9)
    assert not future.done()
    leader.runtime.advance(0.2)

    said = str(future.error(0))
    assert "n4 does not answer (last error: " in said
    assert leader.leader.peers.last_error("n4") in said
    assert "stays as a non-voter" in said
    assert leader.core.membership.latest == ENTERED


def test_the_callers_timeout_covers_catching_up():
    leader = make_leader()

    future = add(leader, timeout=0.3)
    leader.runtime.advance(0.35)

    assert isinstance(future.error(0), CatchUpError)
    assert "in time" in str(future.error(0))
    assert leader.core.membership.latest == ENTERED


def test_one_that_is_removed_meanwhile_is_given_up():
    leader = make_leader()
    future = add(leader)

    leader.change(REMOVE, "n4").result(0)

    assert "removed" in str(future.error(0))
    assert leader.core.membership.latest == THREE


def test_a_non_voter_of_long_standing_is_promoted_alike():
    leader = LeaderHarness(ENTERED, storing=["n2", "n3", "n4"])

    future = add(leader)
    leader.runtime.advance(0.01)

    assert future.error(0) is None
    assert leader.core.membership.latest.server("n4").suffrage is ServerSuffrage.VOTER


@pytest.mark.parametrize("storing", [["n2", "n3"], ["n2"]], ids=["up to date", "behind"])
def test_a_voter_has_nothing_to_catch_up(storing):
    leader = LeaderHarness(storing=storing)
    leader.runtime.advance(0.03)  # a heartbeat shows that both addresses lead to one server

    future = leader.change(ADD, "n3", "elsewhere:1", catch_up=True)

    assert future.error(0) is None
    assert leader.core.membership.latest.server("n3").address == "elsewhere:1"


def test_asking_twice_is_refused_while_it_catches_up():
    leader = make_leader()
    first = add(leader)

    second = add(leader)

    assert isinstance(second.error(0), CatchUpInProgressError)
    assert not first.done()


def test_the_end_of_the_leadership_is_the_end_of_catching_up():
    leader = make_leader()
    future = add(leader)

    leader.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    leader.runtime.run()

    assert isinstance(future.error(0), LeadershipLostError)


def test_other_changes_do_not_wait_for_it():
    leader = make_leader()
    add(leader)

    assert leader.change(REMOVE, "n3").error(0) is None


def test_a_further_round_goes_to_where_the_log_ended_when_it_began():
    leader = make_leader()
    add(leader)
    goal = leader.core.raft_log.last_index()
    leader.node.apply(b"x")
    leader.runtime.advance(0.3)

    for _ in range(2):
        leader.leader.commitment.match("n4", goal)
        leader.runtime.run()

    assert not leader.core.membership.latest.has_vote("n4")


def caught_up_while_another_change_is_under_way(leader, **options):
    """`n4` has caught up, but the change before its promotion is not committed yet."""
    promoted = add(leader, **options)
    leader.storing = set()
    leader.change(ChangeKind.ADD_NONVOTER, "n5", "n5:1")
    last = leader.change(ChangeKind.ADD_NONVOTER, "n6", "n6:1")
    leader.leader.commitment.match("n4", NOOP + 1)
    leader.runtime.advance(0.01)  # a heartbeat shows that n4 has no restore pending
    assert not promoted.done()
    return promoted, last


def test_a_promotion_comes_before_the_changes_that_wait():
    leader = make_leader()
    promoted, last = caught_up_while_another_change_is_under_way(leader)

    leader.store("n2", "n3", "n4")
    leader.runtime.advance(0.05)

    assert promoted.index() < last.index()


def test_a_promotion_is_not_given_up_for_the_callers_timeout():
    """The timeout covers catching up, and that is done."""
    leader = make_leader()
    promoted, _ = caught_up_while_another_change_is_under_way(leader, timeout=0.3)
    leader.runtime.advance(0.4)

    leader.store("n2", "n3", "n4")
    leader.runtime.advance(0.05)

    assert promoted.error(0) is None


def test_a_change_that_waited_and_breaks_the_node_is_answered(monkeypatch):
    leader = make_leader()
    leader.storing = set()
    leader.change(ChangeKind.ADD_NONVOTER, "n5", "n5:1")
    waiting = leader.change(ChangeKind.ADD_NONVOTER, "n6", "n6:1")

    def out_of_memory(_):
        raise MemoryError

    monkeypatch.setattr(raft.consensus.membership_changes, "encode_configuration", out_of_memory)
    leader.store("n2", "n3")

    assert isinstance(waiting.error(0), OutcomeUnknownError)


def test_a_promotion_that_waits_is_no_change_without_effect_when_leadership_ends():
    """Its server is in the configuration already, as a non-voter."""
    leader = make_leader()
    promoted, last = caught_up_while_another_change_is_under_way(leader)

    leader.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    leader.runtime.run()

    assert isinstance(promoted.error(0), LeadershipLostError)
    assert isinstance(last.error(0), NotLeaderError)


def test_a_promotion_outlives_a_transfer_that_fails():
    leader = make_leader()
    promoted, last = caught_up_while_another_change_is_under_way(leader)

    leader.transfer("n2", "n2:1")
    assert isinstance(last.error(0), LeadershipTransferInProgressError)
    leader.runtime.advance(0.1)  # an election timeout
    leader.store("n2", "n3", "n4")
    leader.runtime.advance(0.05)

    assert promoted.error(0) is None


def test_a_server_that_moves_during_catch_up_is_promoted_at_its_new_address():
    leader = make_leader()
    future = add(leader)
    leader.runtime.advance(0.03)  # a heartbeat shows that both addresses lead to one server
    leader.change(ChangeKind.ADD_NONVOTER, "n4", "n4:2").result(0)

    leader.store("n4")
    leader.runtime.advance(0.01)

    assert future.error(0) is None
    assert leader.core.membership.latest.server("n4").address == "n4:2"


# ---- no thread to be had ----


@pytest.mark.parametrize("name", ["repl", "beat"])
def test_a_server_added_when_there_is_no_thread_is_served_as_soon_as_there_is_one(name):
    """The change stands: it is in the log, and its caller hears what became of it."""
    leader = LeaderHarness(storing=["n2", "n3", "n4"])
    leader.runtime.no_thread_for = f"{name}-n4"

    future = leader.change(ADD_NONVOTER, "n4", "n4:1")
    assert future.error(0) is None
    leader.runtime.advance(0.2)
    assert leader.sent_to("n4") == set()
    leader.runtime.no_thread_for = ""
    leader.runtime.advance(0.2)
    leader.node.apply(b"x")
    leader.runtime.advance(0.1)  # a non-voter gets its entries in batches

    assert leader.is_leading()
    assert leader.sent_to("n4") == {(NOOP + 2, TERM)}


def test_a_change_made_later_when_there_is_no_thread_halts_nobody():
    leader = LeaderHarness()
    leader.runtime.no_thread_for = "-n5"
    door = leader.shut_disk()

    futures = [leader.change(ADD_NONVOTER, name, f"{name}:1") for name in ("n4", "n5")]
    assert not futures[1].done()  # it waits for the change before
    door.set()
    leader.store("n2")
    leader.runtime.advance(0.05)

    assert leader.node.crashes == []
    assert [future.error(0) for future in futures] == [None, None]
    assert leader.is_leading()


def test_a_change_that_need_not_wait_is_made_though_nobody_would_wait():
    leader = make_leader()
    leader.storing.clear()

    made = leader.change(ADD, "n4", "n4:1", timeout=0)
    refused = leader.change(ADD, "n5", "n5:1", timeout=0)
    leader.store("n2", "n3")
    leader.runtime.advance(0.01)

    assert made.error(0) is None
    assert isinstance(refused.error(0), EnqueueTimeoutError)


def test_a_change_whose_time_passed_while_the_main_thread_was_busy_is_not_made():
    leader = LeaderHarness()
    first = leader.change(ADD, "n4", "n4:1")
    late = leader.change(ADD, "n5", "n5:1", timeout=0.2)

    leader.runtime.now += 0.3  # nobody runs meanwhile
    leader.store("n2", "n3")

    assert first.error(0) is None
    assert isinstance(late.error(0), EnqueueTimeoutError)
    assert leader.core.membership.latest.server("n5") is None


@pytest.mark.parametrize("kind", [ChangeKind.DEMOTE_VOTER, REMOVE])
def test_demoting_or_removing_a_nonvoter_forgets_its_incarnation(kind):
    """Its old one must not be what the next vote is for (disk-loss detection)."""
    leader = make_leader()
    leader.change(ADD_NONVOTER, "n4", "n4:1")
    leader.core.inbox.post(PeerIncarnationSeen(TERM, "n4", "old"))
    leader.store("n4")
    leader.runtime.advance(0.01)

    leader.change(kind, "n4")
    leader.change(ADD, "n4", "n4:1")
    leader.runtime.advance(0.01)

    assert leader.core.membership.latest.has_vote("n4")
    assert leader.core.incarnations.verdict("n4", "new") is IncarnationVerdict.NEW


# ---- a third voter ----


def test_a_third_server_gets_its_vote_only_once_both_others_have_the_entry():
    """One that lacks it would count the other one at once, should that come back empty."""
    leader = LeaderHarness(servers("n1", "n2", nonvoters=["n3"]), storing=["n2", "n3"])
    leader.storing.remove("n2")

    written, added = leader.node.apply(b"x"), leader.change(ADD, "n3", "n3:1")
    assert not added.done()
    assert not written.done()
    leader.store("n2")

    assert (added.result(0), written.result(0)) == (None, 2)
    leader.storing.remove("n2")
    assert leader.node.apply(b"y").result(0) == 3, "from then on any two are a majority"


def test_a_third_voter_is_told_which_directories_of_the_other_two_count():
    """As a non-voter it may have heard of one that has been emptied since."""
    leader = LeaderHarness(servers("n1", "n2", nonvoters=["n3"]), storing=["n2", "n3"])
    leader.empty("n2")

    index = leader.change(ADD, "n3", "n3:1").index()

    pins = loads(leader.node.store.get_log(index).extensions)
    assert pins == [["n1", leader.core.header.incarnation, 0], ["n2", "new", 0]]
    assert leader.core.incarnations.records == (IncarnationRecord("n2", "new", index),)


# ---- changes that nobody could undo ----


def without(silent, configuration=THREE):
    """Return a leader that was just elected, and that one voter has never answered."""
    answering = {server.id for server in configuration.voters()} - {"n1", silent}
    leader = LeaderHarness(configuration, storing=answering)
    leader.beating = answering
    return leader


@pytest.mark.parametrize("kind", [REMOVE, ChangeKind.DEMOTE_VOTER])
@pytest.mark.parametrize("leaver", ["n1", "n2"])
def test_a_change_is_refused_after_which_no_majority_answers(kind, leaver):
    leader = without("n3")

    future = leader.change(kind, leaver)
    assert not future.done(), "n3 may only not have answered yet"
    leader.runtime.advance(0.15)

    assert isinstance(future.error(0), NotAppliedError)
    assert f"without {leaver} no command would work, because n3 of" in str(future.error(0))
    assert leader.core.membership.latest == THREE


def test_a_change_that_may_not_wait_is_refused_at_once_and_for_its_reason():
    assert "because n3 of n1, n3" in str(without("n3").change(REMOVE, "n2", timeout=0).error(0))


def test_a_change_is_made_as_soon_as_enough_have_answered():
    leader = without("n3")
    future = leader.change(REMOVE, "n2")

    leader.store("n3")
    leader.runtime.advance(0.05)

    assert future.result(0) is None


def test_a_voter_that_has_lost_its_data_does_not_answer_for_this():
    leader = make_leader()
    leader.empty("n3")

    assert "because n3" in str(leader.change(REMOVE, "n2", timeout=0).error(0))
    assert leader.change(REMOVE, "n3").result(0) is None


def test_of_two_removals_that_are_right_one_by_one_the_second_is_refused():
    leader = without("n4", servers("n1", "n2", "n3", "n4"))

    first, second, third = (leader.change(REMOVE, each) for each in ("n2", "n3", "n4"))
    leader.runtime.advance(0.15)

    assert (first.result(0), third.result(0)) == (None, None)
    assert isinstance(second.error(0), NotAppliedError)
    assert leader.core.membership.latest == servers("n1", "n3")


# ---- an address that a member has ----


@pytest.mark.parametrize("kind", [ADD, ADD_NONVOTER])
@pytest.mark.parametrize("holder", ["n1", "n2", "n3"])
def test_the_refusal_of_a_used_address_advises_removing_only_a_silent_member(kind, holder):
    leader = without("n3")
    leader.runtime.advance(0.15)

    error = leader.change(kind, "n4", THREE.server(holder).address).error(0)

    assert isinstance(error, InvalidConfigurationError)
    assert "duplicate address" in str(error)
    advice = f"{holder} does not answer. If its host is gone, run `raft remove {holder}`"
    assert (advice in str(error)) == (holder == "n3")


def test_a_removed_nonvoter_soon_learns_that_its_removal_is_committed():
    """It shuts down only then, and the leader's batches for non-voters no longer include it."""
    leader = LeaderHarness(ENTERED, storing=["n2", "n3", "n4"])
    leader.runtime.advance(0.05)
    leader.storing = {"n4"}
    removal = leader.change(REMOVE, "n4")
    assert (NOOP + 1, TERM) in leader.sent_to("n4")
    assert not removal.done()

    leader.store("n2", "n3")
    leader.runtime.advance(2 * leader.core.config.commit_timeout)

    sent = [call.request for call in leader.transport.calls if call.server_id == "n4"]
    assert max(request.leader_commit for request in sent) == removal.index() == NOOP + 1
