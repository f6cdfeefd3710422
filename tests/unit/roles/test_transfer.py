"""Test leadership transfer (thesis 3.10) with scripted peers."""

import pytest

from raft.engine.inbox_messages import Apply, NewerTermSeen
from raft.engine.roles.leader import Leader
from raft.engine.roles.leadership.transfer import most_up_to_date_voter
from raft.errors import (
    LeadershipLostError,
    LeadershipTransferError,
    LeadershipTransferInProgressError,
    RPCTimeoutError,
)
from raft.futures import IndexFuture
from raft.messages import AppendEntriesRequest, TimeoutNowRequest, TimeoutNowResponse
from raft.testing.script import header, servers
from raft.types import ChangeKind, LogType, RaftState
from tests.unit.roles.fixtures import NOOP, TERM, Bench

FOUR = servers("l", "a", "b", "c")


@pytest.mark.parametrize(
    ("next_indexes", "picked"),
    [
        ({}, None),
        ({"a": 9}, "a"),
        ({"a": 9, "b": 8}, "a"),
        ({"c": 9, "b": 8, "a": 8}, "c"),
        ({"a": 7, "b": 11, "c": 8}, "b"),
        ({"b": 8, "a": 8}, "a"),
    ],
)
def test_the_voter_with_most_of_the_log_is_picked(next_indexes, picked):
    """XFR-02, XFR-03, XFR-04, XFR-05, XFR-06"""
    target = most_up_to_date_voter(FOUR, next_indexes, "abc")

    assert (target and target.id) == picked


def test_nonvoters_are_not_picked():
    """XFR-17"""
    configuration = servers("l", "a", nonvoters=["b"])

    assert most_up_to_date_voter(configuration, {"a": 3, "b": 9}, "ab").id == "a"
    assert most_up_to_date_voter(servers("l", nonvoters=["b"]), {"b": 9}, "b") is None


def test_a_server_that_does_not_answer_is_not_picked():
    """After a quiet time it needs as few entries as one that is well."""
    assert most_up_to_date_voter(FOUR, {"a": 9, "b": 9, "c": 8}, "bc").id == "b"


def ready():
    """A leader whose two followers have the whole log."""
    return Bench(storing=["n2", "n3"], election_timeout=0.2, heartbeat_timeout=0.2)


def timeout_now(bench):
    return bench.transport.open_calls(TimeoutNowRequest)


def settle(bench):
    """Let the followers answer what tells the leader that they have the whole log."""
    bench.runtime.advance(0.01)


def test_the_target_is_told_to_campaign_once_it_has_the_whole_log():
    """XFR-13, ETC-82: it is caught up first."""
    bench = ready()
    bench.storing.clear()
    bench.node.apply(b"x")

    future = bench.transfer("n2", "n2:1")
    settle(bench)
    assert timeout_now(bench) == []
    bench.store("n2")
    settle(bench)

    assert [(call.server_id, call.request.ended_term) for call in timeout_now(bench)] == [
        ("n2", TERM)
    ]
    assert not future.done()


def test_a_transfer_succeeds_when_this_node_leads_no_longer():
    """ETC-80: not already when the target says that it campaigns."""
    bench = ready()
    future = bench.transfer("n2", "n2:1")
    settle(bench)

    timeout_now(bench)[0].answer(TimeoutNowResponse(header("n2")))
    bench.runtime.run()
    assert not future.done()
    bench.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    bench.runtime.run()

    assert future.error(0) is None
    assert bench.state.role is RaftState.FOLLOWER


@pytest.mark.parametrize(("silent", "target"), [("", "n2"), ("n2", "n3")])
def test_without_a_name_any_up_to_date_voter_that_answers_takes_over(silent, target):
    """XFR-07"""
    bench = ready()
    for answering in (bench.beating, bench.storing):
        answering.discard(silent)
    bench.runtime.advance(0.3)

    bench.transfer()
    settle(bench)

    assert [call.server_id for call in timeout_now(bench)] == [target]


def test_a_transfer_needs_another_voter():
    """XFR-08, XFR-17"""
    for configuration in (servers("n1"), servers("n1", nonvoters=["n2"])):
        error = Bench(configuration).transfer().error(0)

        assert isinstance(error, LeadershipTransferError)
        assert "cannot find peer" in str(error)


@pytest.mark.parametrize(
    ("server_id", "text"),
    [
        ("n9", "cannot find replication state"),
        ("n1", "cannot transfer leadership to itself"),
        ("n4", "has no vote"),
    ],
)
def test_a_target_that_cannot_lead_is_refused_at_once(server_id, text):
    """XFR-11, XFR-14, ETC-84; and trap T15: a non-voter would depose us without being electable."""
    bench = Bench(servers("n1", "n2", "n3", nonvoters=["n4"]), storing=["n2"])

    error = bench.transfer(server_id, "x:1").error(0)

    assert isinstance(error, LeadershipTransferError)
    assert text in str(error)
    assert bench.node.apply(b"x").result(0) == 2


def test_a_target_that_cannot_be_asked_ends_the_transfer():
    """XFR-12: and it was asked at the address given."""
    bench = ready()
    future = bench.transfer("n2", "nowhere:1")
    settle(bench)
    (call,) = timeout_now(bench)

    call.answer(RPCTimeoutError("no answer in time"))
    bench.runtime.run()

    assert call.address == "nowhere:1"
    assert "failed to make TimeoutNow RPC" in str(future.error(0))
    assert bench.node.apply(b"x").result(0) == 2


def test_a_lack_of_threads_ends_the_transfer_and_not_the_node():
    bench = ready()
    bench.runtime.no_thread_for = "transfer"

    future = bench.transfer()
    settle(bench)

    assert isinstance(future.error(0), LeadershipTransferError)
    assert bench.is_leading()


def test_nothing_new_is_taken_in_while_leadership_is_handed_over():
    """XFR-01, XFR-15, ETC-86, ETC-88, ETC-89"""
    bench = ready()
    first = bench.transfer("n2", "n2:1")

    refused = [
        bench.node.apply(b"x"),
        bench.node.apply(b"", LogType.BARRIER),
        bench.change(ChangeKind.ADD_VOTER, "n4", "n4:1"),
        bench.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1"),
        bench.change(ChangeKind.DEMOTE_VOTER, "n3"),
        bench.change(ChangeKind.REMOVE_SERVER, "n2"),
        bench.transfer(),
        bench.transfer("n3", "n3:1"),
    ]

    assert {type(future.error(0)) for future in refused} == {LeadershipTransferInProgressError}
    assert bench.core.raft_log.last_index() == NOOP
    assert not first.done()


def test_a_server_that_leads_again_after_a_transfer_accepts_commands():
    bench = ready()
    bench.transfer("n2", "n2:1")
    bench.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))
    assert not bench.is_leading()
    bench.beating = bench.storing = set()
    bench.core.adopt_term(TERM + 2)

    bench.node.start(Leader)

    assert not bench.node.apply(b"x").done()
    assert bench.core.raft_log.last_index() == NOOP + 2


def test_changes_that_wait_are_refused_when_a_transfer_begins():
    bench = Bench()
    waiting = bench.change(ChangeKind.ADD_VOTER, "n4", "n4:1")

    bench.transfer("n2", "n2:1")

    assert isinstance(waiting.error(0), LeadershipTransferInProgressError)


def test_reads_go_on_during_a_transfer():
    bench = ready()
    bench.transfer("n2", "n2:1")

    assert bench.verify().error(0) is None
    assert bench.read().result(0) == NOOP


def test_a_target_that_does_not_catch_up_in_time_ends_the_transfer():
    """XFR-16, ETC-85: after an election timeout the leader works as before."""
    bench = ready()
    bench.storing = {"n3"}
    bench.node.apply(b"x")
    future = bench.transfer("n2", "n2:1")

    bench.runtime.advance(0.19)
    assert not future.done()
    bench.runtime.advance(0.02)

    assert "leadership transfer timeout" in str(future.error(0))
    assert bench.node.apply(b"y").result(0) == 3
    assert timeout_now(bench) == []


def test_a_target_that_campaigns_in_vain_ends_the_transfer():
    """ETC-85: one more election timeout after it said yes."""
    bench = ready()
    future = bench.transfer("n2", "n2:1")
    settle(bench)
    timeout_now(bench)[0].answer(TimeoutNowResponse(header("n2")))

    bench.runtime.advance(0.19)
    assert not future.done()
    bench.runtime.advance(0.02)

    assert "leadership transfer timeout" in str(future.error(0))
    assert bench.is_leading()


def test_a_late_answer_does_not_touch_the_next_transfer():
    """Trap T16: one object for each transfer."""
    bench = ready()
    first = bench.transfer("n2", "n2:1")
    settle(bench)
    (late,) = timeout_now(bench)
    bench.runtime.advance(0.19)
    late.answer(RPCTimeoutError("no answer in time"))
    bench.runtime.run()
    assert first.done()

    second = bench.transfer("n2", "n2:1")
    settle(bench)
    late = timeout_now(bench)[0]
    bench.runtime.advance(0.25)
    third = bench.transfer("n3", "n3:1")
    late.answer(RPCTimeoutError("no answer in time"))
    bench.runtime.run()

    assert second.done()
    assert not third.done()


def test_leadership_lost_before_the_target_was_asked_is_told():
    """XFR-18, ETC-87: nothing is sent any more, and nobody waits for ever."""
    bench = ready()
    bench.storing.clear()
    bench.node.apply(b"x")
    future = bench.transfer("n2", "n2:1")

    bench.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    bench.runtime.advance(1.0)

    assert isinstance(future.error(0), LeadershipLostError)
    assert timeout_now(bench) == []


def test_a_voter_that_does_not_count_is_not_told_to_campaign():
    """Its term would depose the leader, and nobody would vote for it."""
    bench = Bench(storing=["n2", "n3"])
    bench.empty("n2")

    error = bench.transfer("n2", "n2:1").error(0)

    assert isinstance(error, LeadershipTransferError)
    assert "n2 has lost data" in str(error)
    assert not bench.transport.open_calls(TimeoutNowRequest)


@pytest.mark.parametrize("preferred", ["n2", "n3"])
def test_a_transfer_without_a_target_goes_to_the_highest_priority(preferred):
    bench = ready()
    bench.priorities[preferred] = 1
    bench.runtime.advance(0.1)

    bench.transfer()

    assert [call.server_id for call in timeout_now(bench)] == [preferred]


def test_a_transfer_passes_over_a_preferred_voter_that_is_far_behind():
    bench = Bench(storing=["n2", "n3"], max_append_entries=1, max_inflight_appends=1)
    bench.priorities["n2"] = 1
    bench.storing.remove("n2")
    for _ in range(5):
        bench.ask(Apply(LogType.COMMAND, b"x", b"", IndexFuture(bench.node.host)))
    bench.runtime.advance(0.05)

    bench.transfer()

    assert [call.server_id for call in timeout_now(bench)] == ["n3"]
