"""Test the leader role: commands, commits, membership changes and stepping down."""

import gc
from dataclasses import replace
from weakref import ref

import pytest

import raft.consensus.leader
from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import (
    Apply,
    ChangeConfiguration,
    CommitAdvanced,
    FSMRestoreFailed,
    NewerTermSeen,
)
from raft.consensus.leader import Leader
from raft.consensus.state import HardState
from raft.consensus.validation import MAX_TERM_JUMP
from raft.errors import (
    ConfigurationChangedError,
    EnqueueTimeoutError,
    InvalidConfigurationError,
    LeadershipLostError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    RaftInternalError,
    ShutdownOutcomeUnknownError,
    StorageFailedError,
)
from raft.futures import ApplyFuture
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    RequestVoteRequest,
    TimeoutNowRequest,
)
from raft.observer import PeerObservation
from raft.runtime import Deadline, ThreadGroup
from raft.testing.script import Asked, ScriptedNode, configuration_entry, entries, header, servers
from raft.types import ChangeKind, Configuration, LogType, RaftState, Server, ServerSuffrage
from tests.unit.roles.fixtures import NOOP, TERM, THREE, LeaderHarness, failing
from tests.votes import pre_vote, vote

# ---- entering (5.4.2, 8) ----


def test_a_new_leader_appends_a_no_op_and_announces_its_leadership():
    harness = LeaderHarness()

    assert harness.node.stored()[-1] == (NOOP, TERM)
    assert harness.node.store.get_log(NOOP).type is LogType.NOOP
    assert harness.core.leader_ch.get(block=False) is True


def test_peers_get_a_replicator_each_and_it_is_observed():
    harness = LeaderHarness(servers("n1", "n2", nonvoters=["n3"]))

    started = [event for event in harness.node.events if isinstance(event, PeerObservation)]

    assert [(event.removed, event.peer.id) for event in started] == [(False, "n2"), (False, "n3")]


def test_committing_the_no_op_commits_the_entries_of_earlier_terms():
    """Covers PAP-21 of tests/scenarios.md. See section 5.4.2."""
    harness = LeaderHarness(log=entries(2, terms=(1, 1)))

    harness.store("n2")

    assert (harness.state.commit_index, harness.state.applied_index) == (4, 4)
    assert harness.node.fsm.commands() == [b"2/1", b"3/1"]


# ---- commands: batches, peers and disk at the same time (section 5) ----


@pytest.mark.parametrize(
    ("size", "reached", "commits"),
    [(1, 1, True), (3, 3, True), (3, 2, True), (3, 1, False), (5, 2, False), (5, 3, True)],
)
def test_a_command_is_answered_once_a_majority_has_it_on_disk(size, reached, commits):
    """ELE-06, ETC-42, ETC-45, PAP-18, PAP-19, PAP-20: section 5.3; the leader is one of them."""
    names = ["n1", "n2", "n3", "n4", "n5"]
    harness = LeaderHarness(servers(*names[:size]))
    future = harness.node.apply(b"x")
    assert future.done() is (size == 1)

    harness.store(*names[1:reached])

    assert future.done() is commits
    assert harness.state.commit_index == (future.index() if commits else 0)
    assert not commits or future.result(0) == 2


def test_nonvoters_do_not_make_a_majority():
    harness = LeaderHarness(servers("n1", "n2", "n3", nonvoters=["n4", "n5"]))
    future = harness.node.apply(b"x")

    harness.store("n4", "n5")

    assert not future.done()


def test_many_nonvoters_get_a_new_entry_with_the_next_batch():
    nonvoters = ["n2", "n3", "n4", "n5"]
    timeouts = {"heartbeat_timeout": 2.0, "election_timeout": 2.0}  # no periodic request helps
    harness = LeaderHarness(servers("n1", nonvoters=nonvoters), storing=nonvoters, **timeouts)
    harness.runtime.advance(0.5)

    index = harness.node.apply(b"x").index()
    harness.runtime.advance(0.11)

    assert all((index, TERM) in harness.sent_to(each) for each in nonvoters)


def test_a_leader_keeps_no_extra_entries_for_an_unreachable_peer():
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.storing.remove("n3")
    harness.node.apply(b"x")
    assert sorted(harness.core.peer_indexes()) == [NOOP, NOOP + 1]

    harness.refuse_connections("n3")

    assert harness.core.peer_indexes() == [NOOP + 1]


def test_a_barrier_returns_none_once_all_earlier_entries_are_applied():
    """Covers REP-05 of tests/scenarios.md."""
    harness = LeaderHarness(storing=["n2"])

    harness.node.apply(b"x")

    assert harness.node.apply(b"", LogType.BARRIER).result(0) is None
    assert harness.node.fsm.commands() == [b"2/1", b"x"]


def test_a_majority_of_the_others_commits_without_the_own_disk():
    """Covers commit ahead of the disk: peers get a batch while the leader is still writing it."""
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.shut_disk()

    future = harness.node.apply(b"x")

    assert (NOOP + 1, TERM) in harness.sent_to("n2")
    assert future.result(0) == 2
    assert harness.node.store.last_index() == NOOP


def test_the_leaders_match_index_advances_only_after_its_write():
    """Covers commit ahead of the disk."""
    harness = LeaderHarness(storing=["n2"])
    door = harness.shut_disk()
    future = harness.node.apply(b"x")
    assert (future.done(), harness.leader.commitment.match_indexes()["n1"]) == (False, NOOP)

    door.set()
    harness.runtime.run()

    assert future.result(0) == 2
    assert harness.leader.commitment.match_indexes()["n1"] == NOOP + 1


def test_a_write_does_not_count_for_entries_that_were_appended_during_it():
    harness = LeaderHarness(storing=["n2"])
    door = harness.shut_disk()
    harness.node.apply(b"written")
    harness.node.apply(b"in memory")
    harness.shut_disk()

    door.set()
    harness.runtime.run()

    assert harness.state.commit_index == NOOP + 1


def test_a_failed_write_does_not_count_toward_a_majority():
    harness = LeaderHarness(storing=["n2"])
    harness.node.store.before_write = failing

    harness.node.apply(b"x")

    assert harness.leader.commitment.match_indexes()["n1"] == NOOP


def test_commands_queued_during_a_write_share_one_transaction():
    """Group commit."""
    harness = LeaderHarness(storing=["n2"])
    harness.core.inbox.batcher = None  # each command leaves at once
    harness.node.store.writes.clear()
    door = harness.shut_disk()

    futures = [harness.node.apply(b"%d" % n) for n in range(5)]
    door.set()
    harness.runtime.run()

    assert [future.result(0) for future in futures] == [2, 3, 4, 5, 6]
    assert harness.node.store.writes == ["store 4-4", "store 5-8"]


def test_callers_who_were_answered_together_share_the_next_message():
    harness = LeaderHarness(storing=["n2"])
    door = harness.shut_disk()
    together = [harness.node.apply(b"first"), harness.node.apply(b"first, too")]
    door.set()
    harness.runtime.advance(0.1)
    assert [future.error(0) for future in together] == [None, None]

    def come(moment):
        harness.runtime.event().wait(moment)
        together.append(harness.node.apply(b"second"))

    harness.node.store.writes.clear()
    for moment in (0.001, 0.0011):
        harness.runtime.spawn("caller", lambda moment=moment: come(moment))
    harness.runtime.advance(0.1)

    assert [future.error(0) for future in together] == [None] * 4
    assert harness.node.store.writes == ["store 6-7"]


def test_entries_carry_the_term_of_this_leadership_and_a_checksum():
    """Covers heartbeat handling and entry checksums, even if the published term is changed."""
    harness = LeaderHarness(servers("n1"))
    harness.state.set_term(TERM + 5)

    harness.node.apply(b"x")

    log = harness.node.store.get_log(NOOP + 1)
    assert (log.term, log.is_intact()) == (TERM, True)


# ---- disk failure handling and stepping down (sent entries are immutable) ----


def test_a_failed_write_makes_the_leader_step_down_with_unknown_outcomes():
    """Covers disk failure handling: sent entries are immutable, because peers may have them."""
    harness = LeaderHarness()
    harness.node.store.before_write = failing

    future = harness.node.apply(b"x")

    assert isinstance(future.error(0), StorageFailedError)
    assert harness.state.role is RaftState.FOLLOWER
    assert isinstance(harness.core.storage_error, OSError)


def test_nothing_more_is_appended_in_a_term_whose_write_failed():
    """Checks that sent entries are immutable: an index and term never get different content."""
    harness = LeaderHarness()
    harness.store("n2")
    harness.node.store.before_write = failing
    harness.storing.clear()
    harness.node.apply(b"x")
    harness.node.store.before_write = lambda _: None

    harness.node.start(Follower)
    later = harness.node.apply(b"y")
    harness.runtime.advance(1.0)

    assert isinstance(later.error(0), NotLeaderError)
    assert harness.node.stored()[-1] == (NOOP, TERM)
    contents = {
        (log.index, log.data)
        for call in harness.transport.calls
        if isinstance(call.request, AppendEntriesRequest)
        for log in call.request.entries
    }
    assert contents == {(NOOP, b""), (NOOP + 1, b"x")}


def test_a_follower_that_led_before_does_not_acknowledge_on_a_failed_disk():
    """Covers stepping down and durable before acknowledged, also if leadership was lost first."""
    harness = LeaderHarness()
    door = harness.runtime.event()

    def fail_late(_):
        door.wait()
        raise OSError("disk")

    harness.node.store.before_write = fail_late
    harness.node.apply(b"x")
    harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))
    door.set()
    harness.runtime.run()
    harness.node.store.before_write = lambda _: None

    harness.node.start(Follower)
    asked = harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1, 2, 1))

    assert isinstance(asked.error, StorageFailedError)


def test_stepping_down_does_not_wait_until_the_log_is_read():
    """A log of ten thousand entries takes half a second, in which this server gives no vote."""
    harness = LeaderHarness(storing=["n2", "n3"])
    for _ in range(10):
        harness.node.apply(b"x")
    read = []
    get_range = harness.node.store.get_range
    harness.node.store.get_range = lambda *args: read.append(args) or get_range(*args)

    harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))

    assert not harness.is_leading()
    assert read == []


def test_a_leader_with_a_stalled_disk_steps_down_and_stops_its_heartbeats():
    """Covers disk failure handling: so that another one is elected."""
    harness = LeaderHarness(storing=["n2", "n3"], disk_stall_timeout=1.0)
    harness.shut_disk()
    harness.node.apply(b"x")

    harness.runtime.advance(0.95)
    assert harness.is_leading()
    harness.runtime.advance(0.25)
    assert not harness.is_leading()
    count = len(harness.transport.calls)
    harness.runtime.advance(1.0)

    assert len(harness.transport.calls) == count


def test_a_leader_steps_down_after_a_slow_write_even_if_it_has_finished():
    """Covers disk failure handling: a probe has to be durable first."""
    harness = LeaderHarness(storing=["n2", "n3"])

    harness.core.disk.is_unhealthy = True
    harness.runtime.advance(0.2)

    assert not harness.is_leading()


def test_a_batch_that_was_not_begun_when_leadership_ended_is_not_stored():
    """Covers stepping down."""
    harness = LeaderHarness()
    door = harness.shut_disk()
    first, second = harness.node.apply(b"x"), harness.node.apply(b"y")

    harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))
    door.set()
    harness.runtime.run()

    assert harness.node.store.last_index() == NOOP + 1, "the first was begun"
    assert [type(f.error(0)) for f in (first, second)] == [LeadershipLostError] * 2
    assert harness.core.raft_log.last_index() == NOOP + 1


def test_a_write_of_an_earlier_leadership_moves_no_match_of_a_later_one():
    """Covers commit ahead of the disk."""
    harness = LeaderHarness()
    old = harness.leader
    later = Leader(harness.core, harness.node.receiver)

    old._on_tail_written(old.tail_write)

    assert later.commitment.match_indexes()["n1"] == 0


def test_a_commit_of_another_leadership_is_ignored():
    harness = LeaderHarness()

    harness.core.inbox.post(CommitAdvanced(TERM - 1))
    harness.runtime.run()

    assert harness.state.commit_index == 0


# ---- leaving ----


def test_pending_futures_fail_when_leadership_ends():
    harness = LeaderHarness()
    command, change = harness.node.apply(b"x"), harness.change(ChangeKind.REMOVE_SERVER, "n3")
    harness.beating.clear()
    verify = harness.verify()

    harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))

    assert isinstance(command.error(0), LeadershipLostError)
    assert isinstance(change.error(0), NotLeaderError)
    assert isinstance(verify.error(0), NotLeaderError)


def test_stepping_down_is_announced_and_stops_replication():
    """All of a leader's state is one object for one term."""
    harness = LeaderHarness()
    harness.core.leader_ch.get(block=False)

    harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))
    assert harness.core.leader_ch.get(block=False) is False
    assert harness.state.leader == ("", "")
    count = len(harness.transport.calls)
    harness.runtime.advance(5.0)

    assert len(harness.transport.calls) == count


def test_replication_ends_also_when_leadership_could_not_quite_begin(monkeypatch):
    """As when the process has no thread left for the second peer."""
    spawn = ThreadGroup.spawn
    failure = RuntimeError("can't start new thread")

    def short_of_threads(group, name, target):
        if name == "repl-n3":
            raise failure
        return spawn(group, name, target)

    monkeypatch.setattr(ThreadGroup, "spawn", short_of_threads)
    harness = LeaderHarness()
    harness.runtime.advance(1.0)
    sent = len(harness.transport.calls)
    harness.runtime.advance(1.0)

    assert harness.node.crashes == [failure]
    assert len(harness.transport.calls) == sent


def test_a_shutdown_fails_pending_commands_with_an_unknown_outcome():
    harness = LeaderHarness()
    waiting = [harness.node.apply(b"x"), harness.read(), harness.transfer("n2", "n2:1")]

    harness.core.inbox.close()
    harness.runtime.run()

    assert [type(future.error(0)) for future in waiting] == [ShutdownOutcomeUnknownError] * 3


def test_a_request_that_halts_the_node_fails_its_future():
    """Nobody else holds the message any more."""
    harness = LeaderHarness()
    defect = TypeError("a defect")

    def broken(*_):
        raise defect

    harness.leader.handlers[ChangeConfiguration] = broken
    change = harness.change(ChangeKind.REMOVE_SERVER, "n3")

    assert harness.node.crashes == [defect]
    assert isinstance(change.error(0), ShutdownOutcomeUnknownError)


@pytest.mark.parametrize("thread", ["repl-n2", "beat-n2"])
def test_a_leader_that_cannot_start_one_peers_thread_replicates_to_the_others(thread):
    node = ScriptedNode(configuration=THREE, hard_state=HardState(TERM, "n1", "n1:1"))
    node.runtime.no_thread_for = thread

    node.start(Leader)

    assert (node.crashes, node.core.state.role) == ([], RaftState.LEADER)
    assert {call.server_id for call in node.transport.open_calls(AppendEntriesRequest)} == {"n3"}


def test_the_warning_about_a_lack_of_threads_is_throttled(caplog):
    node = ScriptedNode(configuration=THREE, hard_state=HardState(TERM, "n1", "n1:1"))
    node.runtime.no_thread_for = "-n2"
    leader = node.start(Leader)

    for _ in range(20):
        leader.peers.on_tick()

    assert caplog.text.count("cannot replicate yet") == 1


@pytest.mark.parametrize(("times", "pause"), [(1, 0.0), (2, 1.0), (3, 2.0)])
def test_a_nonvoter_that_keeps_deposing_the_leader_is_ignored_for_a_while(times, pause):
    """An honest one was a voter, and campaigned: the next leader, in a later term, ends that."""
    members = servers("n1", "n2", nonvoters=["n3"])
    node = ScriptedNode(configuration=members, hard_state=HardState(TERM, "n1", "n1:1"))
    former = Leader(node.core, node.receiver)
    for _ in range(times):
        former.peers.record_deposed_by("n2", "", TERM + 1)  # a voter is believed always
        former.peers.record_deposed_by("n3", "", TERM + 1)
    leader = node.start(Leader)
    assert "n3" in leader.peers.last_contacts()

    node.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n3", ""))
    node.runtime.run()

    assert (node.core.state.role is RaftState.LEADER) is (pause > 0)
    if pause:
        assert "n3" not in leader.peers.last_contacts()
        node.runtime.now += pause
        leader.peers.on_tick()
        assert "n3" in leader.peers.last_contacts()


def test_a_leader_steps_down_if_its_fsm_has_failed():
    """Covers failed restores."""
    harness = LeaderHarness()

    harness.core.inbox.post(FSMRestoreFailed(ValueError("half restored")))
    harness.runtime.run()

    assert not harness.is_leading()


# ---- deposed, or not ----


@pytest.mark.parametrize("beat", [True, False], ids=["heartbeat", "entries"])
def test_a_leader_steps_down_on_a_response_with_a_higher_term(beat):
    """Covers ELE-07 of tests/scenarios.md. See section 5.1."""
    harness = LeaderHarness()
    harness.term = TERM + 1
    harness.beating = {"n2"} if beat else set()

    if beat:
        harness.runtime.advance(0.02)
    else:
        harness.store("n2")

    assert not harness.is_leading()


@pytest.mark.parametrize(("sender", "leads"), [("n9", True), ("n3", False)])
def test_only_the_higher_term_of_a_member_makes_the_leader_step_down(sender, leads):
    """One that was removed is still told of it, and may answer anything.

    A nonvoter that was cut off for long could never get its vote otherwise.
    """
    members = servers("n1", "n2", nonvoters=["n3"])
    node = ScriptedNode(configuration=members, hard_state=HardState(TERM, "n1", "n1:1"))
    node.start(Leader)

    node.core.inbox.post(NewerTermSeen(TERM, TERM + 100_000, sender))
    node.runtime.run()

    assert (node.core.state.role is RaftState.LEADER) is leads


@pytest.mark.parametrize(
    "request_",
    [AppendEntriesRequest(header("n2"), TERM + 1, 2, 1), vote(TERM + 1, transfer=True)],
    ids=["a leader", "a candidate that a transfer privileges"],
)
def test_a_leader_steps_down_on_a_request_with_a_higher_term_and_answers_it(request_):
    """PAP-03: sections 5.1 and 3.10"""
    harness = LeaderHarness()

    asked = harness.node.deliver(request_)
    assert not harness.is_leading()
    harness.node.start(Follower)

    assert getattr(asked.response, "granted", None) or asked.response.success
    assert harness.state.term == TERM + 1


@pytest.mark.parametrize(
    "request_",
    [AppendEntriesRequest(header("n2"), TERM), InstallSnapshotRequest(header("n2"), TERM, 9, 2)],
)
def test_a_leader_rejects_another_leader_of_the_same_term(request_):
    """Section 5.2: one leader a term. A misdirected request must not halt a healthy leader."""
    harness = LeaderHarness(storing=["n2", "n3"])

    asked = harness.node.deliver(request_)

    assert isinstance(asked.error, RaftInternalError)
    assert (harness.node.crashes, harness.core.storage_error) == ([], None)
    assert harness.is_leading()
    assert harness.node.apply(b"x").error(0) is None


def test_the_node_knows_its_leadership_only_while_it_leads():
    harness = LeaderHarness()
    assert harness.core.leadership is harness.leader
    assert [peer.id for peer in harness.core.peers()] == ["n2", "n3"]

    harness.node.deliver(AppendEntriesRequest(header("n2"), TERM + 1))

    assert harness.core.leadership is None
    assert (harness.core.peers(), harness.core.peer_reports()) == ((), {})


def test_a_leader_with_a_stale_term_is_rejected():
    """ETC-14: what it sent when it still led changes nothing, and the logs become this one's."""
    harness = LeaderHarness()
    old = tuple(entries(3, terms=(TERM - 1,)))

    asked = harness.node.deliver(AppendEntriesRequest(header("n2"), TERM - 1, 2, 1, old, 3))
    harness.store("n2", "n3")

    assert (asked.response.success, asked.response.term) == (False, TERM)
    assert (harness.is_leading(), harness.node.stored()[-1]) == (True, (NOOP, TERM))
    assert (NOOP, TERM) in harness.sent_to("n2")


@pytest.mark.parametrize("kind", [AppendEntriesRequest, RequestVoteRequest])
@pytest.mark.parametrize(
    ("role", "pre_vote"), [(Follower, True), (Candidate, True), (Candidate, False)]
)
def test_followers_and_candidates_adopt_a_newer_term(role, pre_vote, kind):
    """ETC-16; what a leader does: the tests before this one and the next."""
    node = ScriptedNode(log=entries(2, terms=(1,)), config={"pre_vote_disabled": not pre_vote})
    asked = Asked(kind(header("n2"), TERM + 1, 2, 1))

    node.play(role, asked)

    assert (node.core.state.role, node.core.state.term) == (RaftState.FOLLOWER, TERM + 1)
    assert node.core.state.leader == (("n2:1", "n2") if kind is AppendEntriesRequest else ("", ""))


def test_a_follower_that_campaigned_for_no_reason_costs_an_election_and_no_more():
    """ETC-36: without pre-votes the newer term in its answer deposes, and it can win."""
    harness = LeaderHarness()
    harness.term = TERM + 1
    harness.runtime.advance(0.02)
    assert not harness.is_leading()

    asked = Asked(vote(TERM + 1))
    harness.node.play(Follower, asked)

    assert (asked.response.granted, harness.state.term) == (True, TERM + 1)


@pytest.mark.parametrize("request_", [vote(TERM + 5), pre_vote(9)])
def test_a_candidate_does_not_disturb_a_leader(request_):
    """Covers ETC-08 and ETC-09 of tests/scenarios.md."""
    harness = LeaderHarness()

    asked = harness.node.deliver(request_)

    assert not asked.response.granted
    assert (harness.is_leading(), harness.state.term) == (True, TERM)


def test_a_leader_that_receives_timeout_now_stays_leader():
    """ETC-26: only the leader that a server follows may ask it to."""
    harness = LeaderHarness()

    harness.node.deliver(TimeoutNowRequest(header("n2")))

    assert harness.is_leading()


# ---- membership (4.1) ----


ADD, ADD_NONVOTER = ChangeKind.ADD_VOTER, ChangeKind.ADD_NONVOTER
DEMOTE, REMOVE = ChangeKind.DEMOTE_VOTER, ChangeKind.REMOVE_SERVER


def test_a_change_waits_for_the_no_op_of_the_own_term():
    """Covers ETC-71 of tests/scenarios.md. See section 4.1 and the correction to it."""
    harness = LeaderHarness(committed=2)
    assert harness.core.membership.is_stable()

    future = harness.change(ADD_NONVOTER, "n4", "n4:1")
    assert harness.core.membership.latest == THREE
    harness.store("n2")

    assert harness.core.membership.latest == servers("n1", "n2", "n3", nonvoters=["n4"])
    assert future.result(0) is None
    assert future.index() == NOOP + 1


def test_a_change_waits_until_the_one_before_is_committed():
    """Covers ETC-70 of tests/scenarios.md. See section 4.1, one at a time."""
    harness = LeaderHarness(storing=["n2"])
    harness.storing.clear()

    first = harness.change(ADD_NONVOTER, "n4", "n4:1")
    second = harness.change(ADD_NONVOTER, "n5", "n5:1")
    assert harness.core.membership.latest == servers("n1", "n2", "n3", nonvoters=["n4"])
    harness.store("n2")

    assert (first.result(0), second.result(0)) == (None, None)
    assert harness.core.membership.latest == servers("n1", "n2", "n3", nonvoters=["n4", "n5"])


def test_a_configuration_from_an_earlier_leader_is_committed_before_the_next():
    """Covers ETC-71 of tests/scenarios.md."""
    pending = [configuration_entry(2, 1, servers("n1", "n2", "n3", "n4"))]
    harness = LeaderHarness(log=pending)

    harness.change(REMOVE, "n4")
    assert harness.core.membership.latest_index == 2
    harness.store("n2", "n3")

    assert harness.core.membership.latest == THREE


def test_a_change_counts_by_its_own_majority_as_soon_as_it_is_appended():
    """Covers ETC-73 of tests/scenarios.md. See section 4.1."""
    harness = LeaderHarness(servers("n1", "n2"), storing=["n2"])
    harness.storing.clear()

    future = harness.change(REMOVE, "n2")

    assert future.result(0) is None


def test_a_voter_added_counts_at_once():
    """Section 4.1"""
    harness = LeaderHarness(servers("n1", "n2"), storing=["n2"])
    harness.change(ADD, "n3", "n3:1")
    harness.storing.clear()

    future = harness.node.apply(b"x")
    assert not future.done()
    harness.store("n2")

    assert future.done()


@pytest.mark.parametrize(("kind", "catch_up"), [(ADD_NONVOTER, False), (ADD, True)])
def test_a_change_that_waits_too_long_is_not_made(kind, catch_up):
    harness = LeaderHarness()

    future = harness.change(kind, "n4", "n4:1", timeout=0.3, catch_up=catch_up)
    harness.runtime.advance(0.35)
    harness.store("n2")

    assert isinstance(future.error(0), EnqueueTimeoutError)
    assert harness.core.membership.latest == THREE


def test_a_membership_change_without_effect_is_still_appended():
    """Covers MEM-07 of tests/scenarios.md."""
    harness = LeaderHarness(storing=["n2"])

    future = harness.change(ADD, "n3", "n3:1")

    assert future.result(0) is None
    assert harness.node.store.get_log(future.index()).type is LogType.CONFIGURATION


@pytest.mark.parametrize(
    ("kind", "server_id", "address", "prev_index", "error"),
    [
        (ADD, "n4", "n4:1", 7, ConfigurationChangedError),
        (ADD, "n4", "n2:1", 0, InvalidConfigurationError),
        (ADD, "", "n4:1", 0, InvalidConfigurationError),
    ],
)
@pytest.mark.parametrize("catch_up", [False, True])
def test_a_change_that_cannot_be_made_is_refused_and_nothing_logged(
    kind, server_id, address, prev_index, error, catch_up
):
    harness = LeaderHarness(storing=["n2"])

    future = harness.change(kind, server_id, address, prev_index, catch_up=catch_up)

    assert isinstance(future.error(0), error)
    assert harness.core.raft_log.last_index() == NOOP


def test_replication_starts_and_stops_with_the_membership():
    harness = LeaderHarness(storing=["n2", "n3", "n4"])

    harness.change(ADD_NONVOTER, "n4", "n4:1")
    harness.change(REMOVE, "n3")
    harness.runtime.advance(1.0)
    calls = len(harness.transport.calls)
    harness.runtime.advance(0.2)

    recent = {call.server_id for call in harness.transport.calls[calls:]}
    assert recent == {"n2", "n4"}
    assert PeerObservation(True, Server("n3", "n3:1")) in harness.node.events


def test_a_removed_servers_responses_do_not_count_for_a_new_server_with_its_id():
    """One node must not acknowledge, or confirm, for two."""
    harness = LeaderHarness(storing=("n2",))
    harness.change(ChangeKind.REMOVE_SERVER, "n3").result(0)
    harness.storing.clear()
    added = harness.change(ChangeKind.ADD_VOTER, "n3", "new:1")

    def respond(call):
        old_machine = call.server_id == "n3" and call.address == "n3:1"
        is_append = isinstance(call.request, AppendEntriesRequest)
        last = call.request.prev_log_index + len(call.request.entries) if is_append else 0
        yes = AppendEntriesResponse(header("n3"), TERM, last, success=True)
        return yes if old_machine and is_append else None

    harness.transport.respond = respond
    for call in harness.transport.open_calls(AppendEntriesRequest):
        if (answer := respond(call)) is not None:
            call.answer(answer)
    verified = harness.verify()
    harness.runtime.advance(0.09)

    assert harness.sent_to("n3") >= {(NOOP + 2, TERM)}
    assert harness.is_leading()
    assert not added.done()
    assert not verified.done()


@pytest.mark.slow
def test_nothing_is_kept_of_a_server_that_was_removed():
    """It was some kilobytes for each, as long as the leadership lasted."""
    harness = LeaderHarness(storing=["n2", "n3"])
    replicator = ref(harness.leader.peers._replicators["n3"])

    harness.change(REMOVE, "n3").result(0)
    harness.runtime.advance(10.0)
    gc.collect()

    assert replicator() is None


def test_a_server_whose_address_changed_is_reached_there():
    harness = LeaderHarness(storing=["n2", "n3"])

    harness.change(ADD, "n3", "elsewhere:1")
    calls = len(harness.transport.calls)
    harness.runtime.advance(0.3)

    addresses = {c.address for c in harness.transport.calls[calls:] if c.server_id == "n3"}
    assert addresses == {"elsewhere:1"}


def test_a_new_peer_counts_as_in_contact_from_when_it_was_added():
    """Covers ETC-38 of tests/scenarios.md."""
    harness = LeaderHarness(servers("n1"))
    harness.change(ADD, "n2", "n2:1")
    harness.beating.clear()

    harness.runtime.advance(0.05)
    assert harness.is_leading()
    harness.runtime.advance(0.1)

    assert not harness.is_leading()


@pytest.mark.parametrize("kind", [REMOVE, DEMOTE])
def test_a_leader_that_loses_its_vote_leads_until_that_is_committed(kind):
    """MEM: section 4.2.2"""
    harness = LeaderHarness(storing=["n2", "n3"], shutdown_on_remove=False)
    harness.storing.clear()

    future = harness.change(kind, "n1")
    assert harness.is_leading()
    harness.store("n2")
    assert harness.is_leading(), "it does not count itself any more"
    harness.store("n3")

    assert future.result(0) is None
    assert harness.state.role is RaftState.FOLLOWER


def test_a_leader_that_was_removed_tells_the_others_before_it_stops(monkeypatch):
    """Until they know, they would follow whoever has the certificate of this one."""
    harness = LeaderHarness(storing=["n2", "n3"], shutdown_on_remove=False)
    told, kick = [], harness.leader.peers.kick

    def tell():
        told.append(harness.state.commit_index)
        kick()

    monkeypatch.setattr(harness.leader.peers, "kick", tell)

    future = harness.change(REMOVE, "n1")

    assert told[-1] == future.index()


@pytest.mark.parametrize(("kind", "shutdown"), [(REMOVE, True), (REMOVE, False), (DEMOTE, True)])
def test_a_removed_leader_shuts_down_if_it_is_configured_to(kind, shutdown):
    """MEM-05: or else it is a follower, and refuses commands."""
    harness = LeaderHarness(storing=["n2", "n3"], shutdown_on_remove=shutdown)
    asked = []
    harness.core.request_shutdown = lambda: asked.append("shutdown")

    harness.change(kind, "n1")

    harness.runtime.advance(harness.core.config.election_timeout)  # its successor does not respond
    assert asked == (["shutdown"] if shutdown and kind is REMOVE else [])
    assert not harness.is_leading()
    harness.node.start(Follower)
    assert isinstance(harness.node.apply(b"x").error(0), NotLeaderError)


def test_a_leader_alone_cannot_remove_itself():
    harness = LeaderHarness(servers("n1"))

    assert isinstance(harness.change(REMOVE, "n1").error(0), InvalidConfigurationError)


def test_a_staging_server_is_promoted():
    staging = Server("n3", "n3:1", ServerSuffrage.STAGING)
    configuration = Configuration([*servers("n1", "n2").servers, staging])
    harness = LeaderHarness(configuration, storing=["n2", "n3"])

    harness.change(ChangeKind.PROMOTE, "n3")

    assert harness.core.membership.latest == THREE


# ---- leading still? ----


@pytest.mark.parametrize("members", [servers("n1"), THREE])
def test_verify_leader_needs_a_quorum_of_responses_to_a_later_heartbeat_round(members):
    """ELE-05, ELE-06, ELE-08: a single voter is one."""
    harness = LeaderHarness(members)
    harness.beating = {"n2"}

    assert harness.verify().error(0) is None


def test_a_leader_without_a_quorum_for_a_lease_steps_down():
    """Covers ELE-04 and ETC-31 of tests/scenarios.md."""
    harness = LeaderHarness()
    harness.beating.clear()

    harness.runtime.advance(0.09)
    assert harness.is_leading()
    harness.runtime.advance(0.12)

    assert not harness.is_leading()


FAR_AWAY = {"heartbeat_timeout": 0.2, "election_timeout": 0.2, "commit_timeout": 0.01}


def test_a_leader_with_distant_peers_does_not_step_down():
    """An answer is contact when it comes: the lease is for silence, and a way is not silence."""
    harness = LeaderHarness(**FAR_AWAY)

    harness.advance_far_away(3.0, way=0.075)

    assert harness.is_leading()


def test_a_new_leader_has_a_heartbeat_timeout_to_be_heard():
    """The first contact may need a connection, which is three ways there and back."""
    harness = LeaderHarness(**FAR_AWAY)

    harness.advance_far_away(0.19, way=0.18)
    assert harness.is_leading()
    harness.beating = {"n2"}
    harness.runtime.advance(1.0)

    assert harness.is_leading()


@pytest.mark.slow
def test_a_leader_with_a_quorum_does_not_step_down():
    """Covers ETC-30 of tests/scenarios.md."""
    harness = LeaderHarness(servers("n1", "n2", "n3", "n4", "n5"))
    harness.beating = {"n2", "n3"}

    harness.runtime.advance(5.0)

    assert harness.is_leading()


@pytest.mark.parametrize("are_heard", [True, False])
def test_a_leader_gets_a_full_lease_after_a_process_pause(are_heard):
    """The gap alone costs no election."""
    harness = LeaderHarness(leader_lease_timeout=0.1)
    if not are_heard:
        harness.beating.clear()

    harness.runtime.now += 0.6
    harness.runtime.advance(0.05)
    assert harness.is_leading()
    harness.runtime.advance(0.2)

    assert harness.is_leading() is are_heard


# ---- what breaks in the middle ----


def test_a_batch_that_halts_the_node_completes_every_future(monkeypatch):
    harness = LeaderHarness()
    applies = [
        Apply(LogType.COMMAND, b"%d" % n, b"", ApplyFuture(harness.node.host)) for n in (1, 2)
    ]

    def out_of_memory(*_):
        raise MemoryError

    monkeypatch.setattr(raft.consensus.leader, "log_checksum", out_of_memory)
    for apply in applies:
        harness.core.inbox.submit(apply, Deadline(harness.runtime, None))
    harness.runtime.run()

    assert all(isinstance(a.future.error(0), OutcomeUnknownError) for a in applies)


# ---- what no honest server sends ----


@pytest.mark.parametrize(
    ("sender", "term"),
    [
        (header("n2"), TERM + MAX_TERM_JUMP + 1),
        (replace(header("n2"), protocol_version=2), TERM + 1),
    ],
)
def test_an_invalid_request_does_not_depose_the_leader(sender, term):
    harness = LeaderHarness()

    asked = harness.node.deliver(AppendEntriesRequest(sender, term))
    harness.runtime.run()

    assert isinstance(asked.error, RaftError)
    assert harness.is_leading()
