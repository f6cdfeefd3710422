"""Test leadership transfer (thesis 3.10) with scripted peers."""

import math
from dataclasses import replace

import pytest

from raft.consensus.inbox_messages import Apply, NewerTermSeen
from raft.consensus.leader import Leader
from raft.consensus.transfer import most_up_to_date_voter
from raft.engine.autopilot.successors import slowness_rank
from raft.errors import (
    LeadershipLostError,
    LeadershipTransferError,
    LeadershipTransferInProgressError,
    RPCTimeoutError,
)
from raft.futures import IndexFuture
from raft.messages import AppendEntriesRequest, ServerReport, TimeoutNowRequest, TimeoutNowResponse
from raft.testing.script import header, servers
from raft.types import ChangeKind, LogType, Peer, RaftState, ServerSuffrage
from tests.unit.engine.host_delays import QUICK, SLOW_DISK, report_of
from tests.unit.roles.fixtures import NOOP, TERM, LeaderHarness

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
    """Covers XFR-02, XFR-03, XFR-04, XFR-05 and XFR-06 of tests/scenarios.md."""
    target = most_up_to_date_voter(FOUR, next_indexes, "abc")

    assert (target and target.id) == picked


def test_nonvoters_are_not_picked():
    """Covers XFR-17 of tests/scenarios.md."""
    configuration = servers("l", "a", nonvoters=["b"])

    assert most_up_to_date_voter(configuration, {"a": 3, "b": 9}, "ab").id == "a"
    assert most_up_to_date_voter(servers("l", nonvoters=["b"]), {"b": 9}, "b") is None


def test_a_server_that_does_not_answer_is_not_picked():
    """After a quiet time it needs as few entries as one that is well."""
    assert most_up_to_date_voter(FOUR, {"a": 9, "b": 9, "c": 8}, "bc").id == "b"


def test_a_slow_disk_counts_in_the_choice_of_a_successor():
    peer = Peer("n2", "n2:1", ServerSuffrage.VOTER, round_trip=0.001)

    assert slowness_rank(peer, report_of(QUICK)) == 0 < slowness_rank(peer, report_of(SLOW_DISK))


def test_a_long_round_trip_counts_in_the_choice_of_a_successor():
    near, far = (Peer("n2", "n2:1", ServerSuffrage.VOTER, round_trip=each) for each in (0.001, 0.2))

    assert slowness_rank(near, report_of(QUICK)) < slowness_rank(far, report_of(QUICK))


def ready():
    """A leader whose two followers have the whole log."""
    return LeaderHarness(storing=["n2", "n3"], election_timeout=0.2, heartbeat_timeout=0.2)


def timeout_now(harness):
    return harness.transport.open_calls(TimeoutNowRequest)


def settle(harness):
    """Let the followers answer what tells the leader that they have the whole log."""
    harness.runtime.advance(0.01)


def test_the_target_is_told_to_campaign_once_it_has_the_whole_log():
    """XFR-13, ETC-82: it is caught up first."""
    harness = ready()
    harness.storing.clear()
    harness.node.apply(b"x")

    future = harness.transfer("n2", "n2:1")
    settle(harness)
    assert timeout_now(harness) == []
    harness.store("n2")
    settle(harness)

    assert [(call.server_id, call.request.ended_term) for call in timeout_now(harness)] == [
        ("n2", TERM)
    ]
    assert not future.done()


def test_a_transfer_succeeds_when_this_node_leads_no_longer():
    """ETC-80: not already when the target says that it campaigns."""
    harness = ready()
    future = harness.transfer("n2", "n2:1")
    settle(harness)

    timeout_now(harness)[0].answer(TimeoutNowResponse(header("n2")))
    harness.runtime.run()
    assert not future.done()
    harness.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    harness.runtime.run()

    assert future.error(0) is None
    assert harness.state.role is RaftState.FOLLOWER


@pytest.mark.parametrize(("silent", "target"), [("", "n2"), ("n2", "n3")])
def test_without_a_name_any_up_to_date_voter_that_answers_takes_over(silent, target):
    """Covers XFR-07 of tests/scenarios.md."""
    harness = ready()
    for answering in (harness.beating, harness.storing):
        answering.discard(silent)
    harness.runtime.advance(0.3)

    harness.transfer()
    settle(harness)

    assert [call.server_id for call in timeout_now(harness)] == [target]


def test_a_transfer_needs_another_voter():
    """Covers XFR-08 and XFR-17 of tests/scenarios.md."""
    for configuration in (servers("n1"), servers("n1", nonvoters=["n2"])):
        error = LeaderHarness(configuration).transfer().error(0)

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
    harness = LeaderHarness(servers("n1", "n2", "n3", nonvoters=["n4"]), storing=["n2"])

    error = harness.transfer(server_id, "x:1").error(0)

    assert isinstance(error, LeadershipTransferError)
    assert text in str(error)
    assert harness.node.apply(b"x").result(0) == 2


def test_a_target_that_cannot_be_asked_ends_the_transfer():
    """XFR-12: and it was asked at the address given."""
    harness = ready()
    future = harness.transfer("n2", "nowhere:1")
    settle(harness)
    (call,) = timeout_now(harness)

    call.answer(RPCTimeoutError("no answer in time"))
    harness.runtime.run()

    assert call.address == "nowhere:1"
    assert "failed to make TimeoutNow RPC" in str(future.error(0))
    assert harness.node.apply(b"x").result(0) == 2


def test_a_lack_of_threads_ends_the_transfer_and_not_the_node():
    harness = ready()
    harness.runtime.no_thread_for = "transfer"

    future = harness.transfer()
    settle(harness)

    assert isinstance(future.error(0), LeadershipTransferError)
    assert harness.is_leading()


def test_nothing_new_is_taken_in_while_leadership_is_handed_over():
    """Covers XFR-01, XFR-15, ETC-86, ETC-88 and ETC-89 of tests/scenarios.md."""
    harness = ready()
    first = harness.transfer("n2", "n2:1")

    refused = [
        harness.node.apply(b"x"),
        harness.node.apply(b"", LogType.BARRIER),
        harness.change(ChangeKind.ADD_VOTER, "n4", "n4:1"),
        harness.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1"),
        harness.change(ChangeKind.DEMOTE_VOTER, "n3"),
        harness.change(ChangeKind.REMOVE_SERVER, "n2"),
        harness.transfer(),
        harness.transfer("n3", "n3:1"),
    ]

    assert {type(future.error(0)) for future in refused} == {LeadershipTransferInProgressError}
    assert harness.core.raft_log.last_index() == NOOP
    assert not first.done()


def test_a_server_that_leads_again_after_a_transfer_accepts_commands():
    harness = ready()
    harness.transfer("n2", "n2:1")
    harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))
    assert not harness.is_leading()
    harness.beating = harness.storing = set()
    harness.core.adopt_term(TERM + 2)

    harness.node.start(Leader)

    assert not harness.node.apply(b"x").done()
    assert harness.core.raft_log.last_index() == NOOP + 2


def test_changes_that_wait_are_refused_when_a_transfer_begins():
    harness = LeaderHarness()
    waiting = harness.change(ChangeKind.ADD_VOTER, "n4", "n4:1")

    harness.transfer("n2", "n2:1")

    assert isinstance(waiting.error(0), LeadershipTransferInProgressError)


def test_reads_go_on_during_a_transfer():
    harness = ready()
    harness.transfer("n2", "n2:1")

    assert harness.verify().error(0) is None
    assert harness.read().result(0) == NOOP


def test_a_target_that_does_not_catch_up_in_time_ends_the_transfer():
    """XFR-16, ETC-85: after an election timeout the leader works as before."""
    harness = ready()
    harness.storing = {"n3"}
    harness.node.apply(b"x")
    future = harness.transfer("n2", "n2:1")

    harness.runtime.advance(0.19)
    assert not future.done()
    harness.runtime.advance(0.02)

    assert "leadership transfer timeout" in str(future.error(0))
    assert "entries that it lacks: 1" in str(future.error(0))
    assert harness.node.apply(b"y").result(0) == 3
    assert timeout_now(harness) == []


def test_a_target_that_campaigns_in_vain_ends_the_transfer():
    """ETC-85: one more election timeout after it said yes."""
    harness = ready()
    future = harness.transfer("n2", "n2:1")
    settle(harness)
    timeout_now(harness)[0].answer(TimeoutNowResponse(header("n2")))

    harness.runtime.advance(0.19)
    assert not future.done()
    harness.runtime.advance(0.02)

    assert "leadership transfer timeout" in str(future.error(0))
    assert harness.is_leading()


def test_a_late_answer_does_not_touch_the_next_transfer():
    """Trap T16: one object for each transfer."""
    harness = ready()
    first = harness.transfer("n2", "n2:1")
    settle(harness)
    (late,) = timeout_now(harness)
    harness.runtime.advance(0.19)
    late.answer(RPCTimeoutError("no answer in time"))
    harness.runtime.run()
    assert first.done()

    second = harness.transfer("n2", "n2:1")
    settle(harness)
    late = timeout_now(harness)[0]
    harness.runtime.advance(0.25)
    third = harness.transfer("n3", "n3:1")
    late.answer(RPCTimeoutError("no answer in time"))
    harness.runtime.run()

    assert second.done()
    assert not third.done()


def test_a_transfer_fails_if_the_leader_steps_down_before_timeout_now():
    """XFR-18, ETC-87: nothing is sent any more, and nobody waits for ever."""
    harness = ready()
    harness.storing.clear()
    harness.node.apply(b"x")
    future = harness.transfer("n2", "n2:1")

    harness.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    harness.runtime.advance(1.0)

    assert isinstance(future.error(0), LeadershipLostError)
    assert timeout_now(harness) == []


def test_a_voter_that_does_not_count_is_not_told_to_campaign():
    """Its term would depose the leader, and nobody would vote for it."""
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.empty("n2")

    error = harness.transfer("n2", "n2:1").error(0)

    assert isinstance(error, LeadershipTransferError)
    assert "n2 has lost data" in str(error)
    assert not harness.transport.open_calls(TimeoutNowRequest)


@pytest.mark.parametrize("preferred", ["n2", "n3"])
def test_a_transfer_without_a_target_goes_to_the_highest_priority(preferred):
    harness = ready()
    harness.priorities[preferred] = 1
    harness.runtime.advance(0.1)

    harness.transfer()

    assert [call.server_id for call in timeout_now(harness)] == [preferred]


def test_a_transfer_passes_over_a_preferred_voter_that_is_far_behind():
    harness = LeaderHarness(storing=["n2", "n3"], max_append_entries=1, max_inflight_appends=1)
    harness.priorities["n2"] = 1
    harness.storing.remove("n2")
    for _ in range(5):
        harness.ask(Apply(LogType.COMMAND, b"x", b"", IndexFuture(harness.node.host)))
    harness.runtime.advance(0.05)

    harness.transfer()

    assert [call.server_id for call in timeout_now(harness)] == ["n3"]


def with_backlogs(own, others):
    """Return a leader whose state machine, and those of its peers, are so many seconds behind."""
    harness = ready()
    respond = harness.transport.respond

    def report_backlog(call):
        response = respond(call)
        return response and replace(response, report=ServerReport(replay_seconds=others))

    harness.transport.respond = report_backlog
    harness.core.startup_replay.remaining_seconds = lambda: own
    harness.runtime.advance(0.05)
    return harness


def test_a_transfer_to_a_voter_that_is_far_behind_is_refused_and_holds_up_no_command():
    harness = with_backlogs(own=1.0, others=13.5)

    error = harness.transfer("n2", "n2:1").error(0)

    assert isinstance(error, LeadershipTransferError)
    assert "n2 is about 12.5 s behind" in str(error)
    assert harness.node.apply(b"x").result(0) == 2
    assert timeout_now(harness) == []


@pytest.mark.parametrize(("own", "others"), [(0.0, 1.9), (30.0, 31.0)], ids=["busy", "all behind"])
def test_a_transfer_goes_ahead_if_the_target_is_about_as_far_as_the_leader(own, others):
    harness = with_backlogs(own, others)

    harness.transfer("n2", "n2:1")
    settle(harness)

    assert [call.server_id for call in timeout_now(harness)] == ["n2"]


@pytest.mark.parametrize("seconds", [math.inf, -math.inf])
def test_an_impossible_backlog_in_a_report_does_not_halt_the_leader(seconds):
    harness = with_backlogs(own=0.0, others=seconds)

    harness.transfer()
    settle(harness)

    assert len(timeout_now(harness)) == 1


def test_the_leaders_own_choice_of_a_successor_is_never_refused_for_a_backlog():
    """A caretaker and a switch of releases cannot go on without that successor."""
    harness = with_backlogs(own=0.0, others=30.0)

    harness.leader.transfers.transfer_to(harness.core.peers()[0], "runs release new")
    settle(harness)

    assert [call.server_id for call in timeout_now(harness)] == ["n2"]
