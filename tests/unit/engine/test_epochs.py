"""Test disk-loss detection for a server that restarts from an old copy of its data directory."""

from dataclasses import replace

import pytest

from raft.consensus.append_entries import receive_heartbeat
from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.request_vote import reason_not_to_lead
from raft.consensus.sender_check import LEADERLESS_TRUST_TIMEOUTS
from raft.messages import (
    RPC,
    AppendEntriesRequest,
    IncarnationRecord,
    RequestPreVoteResponse,
    RequestVoteResponse,
)
from raft.testing.script import DEADLINE, Asked, ScriptedNode, header
from raft.types import RaftState
from tests.unit.engine.cores import describe_local_problems
from tests.unit.engine.old_copies import (
    begin_run,
    copy_and_later_run,
    node_with_a_run,
    note_on,
    probe,
)
from tests.unit.roles.fixtures import LeaderHarness
from tests.votes import pre_vote, vote

# ---- runs ----


def test_a_run_begins_with_each_start_and_each_leader_but_not_without_one():
    node = ScriptedNode(config={"heartbeat_timeout": 0.1})
    seen = [node.core.epochs.latest()]

    for term, restarts in [(1, False), (1, False), (2, False), (2, True)]:
        node = node.restarted() if restarts else node
        records = AppendEntriesRequest(header("n2"), term, records=(note_on(node, seen[-1]),))
        node.play(Follower, Asked(records), DEADLINE)
        node.runtime.run()
        seen.append(node.core.epochs.latest())
    node = node.restarted()
    node.play(Follower, DEADLINE)
    node.runtime.run()

    assert seen[0] == 0 < seen[1] == seen[2] < seen[3] < seen[4] == node.core.epochs.latest()


@pytest.mark.parametrize("has_met_a_former_leader", [False, True])
def test_no_run_begins_until_the_leader_has_sent_its_records(has_met_a_former_leader):
    """The new run of an old copy would replace, on all peers, the run that reveals the copy."""
    node = ScriptedNode(config={"heartbeat_timeout": 0.1})
    if has_met_a_former_leader:
        node.ask(probe(note_on(node, 0)))

    node.play(Follower, Asked(AppendEntriesRequest(header("n3"), 2)), DEADLINE)
    node.runtime.run()

    assert node.core.epochs.latest() == 0


def test_no_run_begins_under_a_non_member_whose_records_were_ignored():
    """Its records may reveal an old copy, but are not checked until it is a known voter."""
    node = ScriptedNode(config={"heartbeat_timeout": 0.1})
    node.runtime.advance((LEADERLESS_TRUST_TIMEOUTS + 1) * node.core.config.heartbeat_timeout)
    asked = Asked(AppendEntriesRequest(header("n9"), 2, records=(note_on(node, 0),)))

    node.play(Follower, asked, DEADLINE)
    node.runtime.run()

    assert asked.response.success
    assert node.core.epochs.latest() == 0


@pytest.mark.parametrize(
    ("seconds", "commit", "begins"), [(61, 1, True), (59, 1, False), (61, 0, False)]
)
def test_under_one_leader_a_run_ends_after_600_timeouts_if_commands_have_come(
    seconds, commit, begins
):
    """Else all would know the run of last week's copy of a machine that has run for months."""
    node = ScriptedNode()
    first = begin_run(node, term=1)

    node.runtime.advance(seconds)
    node.core.epochs.advance_if_due(1, commit)
    node.runtime.run()

    assert (node.core.epochs.latest() > first) is begins


def test_a_run_is_named_only_once_it_is_durable():
    node = node_with_a_run()
    first, door = node.core.epochs.latest(), node.runtime.event()
    node.store.before_write = lambda _: door.wait()

    assert begin_run(node) == first
    door.set()
    node.runtime.run()
    assert node.core.epochs.latest() > first


def test_a_directory_knows_its_own_runs_however_old_they_are():
    node = node_with_a_run()
    runs = [node.core.epochs.latest(), *(begin_run(node) for _ in range(120))]

    again = node.restarted()

    assert not any(map(again.core.epochs.is_unknown, [0, *runs]))
    assert again.core.epochs.is_unknown(runs[-1] ^ 1), "the number alone is not enough"


# ---- hearing of itself ----


@pytest.mark.parametrize(
    "ask",
    [
        probe,
        lambda note: replace(vote(2), records=(note,)),
        lambda note: replace(pre_vote(2), records=(note,)),
    ],
)
def test_a_request_with_a_later_epoch_reveals_a_stale_data_directory(ask):
    node, note = copy_and_later_run()
    assert describe_local_problems(node.core) == ""

    node.ask(ask(note))

    assert describe_local_problems(node.restarted().core).startswith(
        "n1 was started on an older copy"
    )


@pytest.mark.parametrize(("has", "is_rolled_back"), [(3, False), (4, True)])
def test_a_copy_within_one_run_lacks_what_it_has_acknowledged(has, is_rolled_back):
    node = node_with_a_run()

    node.ask(probe(note_on(node, node.core.epochs.latest(), has)))

    assert node.core.epochs.is_rolled_back is is_rolled_back


def test_a_note_on_another_directory_or_of_a_stranger_accuses_nobody():
    node, note = copy_and_later_run()

    node.ask(probe(note._replace(incarnation="0b0b")))
    node.ask(replace(pre_vote(2, "n9"), records=(note,)))

    assert not node.core.epochs.is_rolled_back


@pytest.mark.parametrize("request_of", [pre_vote, vote])
def test_an_old_copy_refuses_a_non_member_that_reveals_it_but_stays_unmarked(request_of):
    """That is a voter that joined after the copy, or a leftover after all servers were restored."""
    node, note = copy_and_later_run()
    node.runtime.advance((LEADERLESS_TRUST_TIMEOUTS + 1) * node.core.config.heartbeat_timeout)
    known_run = note._replace(epoch=node.core.epochs.latest())

    response = node.ask(replace(request_of(2, "n9"), records=(note,))).response

    assert not response.granted
    assert "old copy" in response.reason
    assert (node.core.epochs.is_rolled_back, node.core.state.term) == (False, 1)
    assert node.ask(replace(request_of(2, "n9"), records=(known_run,))).response.granted


@pytest.mark.parametrize(
    ("has_leader", "is_rolled_back", "is_reported"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_a_copy_in_a_second_cluster_says_so_to_both_sides(has_leader, is_rolled_back, is_reported):
    """It does not know n9, which has joined later, and it is never leaderless for long."""
    node, note = copy_and_later_run()
    if not is_rolled_back:
        note = note_on(node, node.core.epochs.latest())
    if has_leader:
        node.ask(AppendEntriesRequest(header("n2"), 1))

    error = node.ask(probe(note, leader="n9")).error

    assert ("second cluster" in str(error)) is is_reported
    assert ("second cluster" in describe_local_problems(node.core)) is is_reported
    assert not node.core.epochs.is_rolled_back, "a non-member cannot disqualify a voter"
    node.runtime.advance(31.0)
    assert "second cluster" not in describe_local_problems(node.core)


def test_a_second_cluster_is_logged_once_even_right_after_another_refusal(caplog):
    node, note = copy_and_later_run()
    node.ask(AppendEntriesRequest(header("n2"), 1))
    node.ask(AppendEntriesRequest(header("n9"), 1))

    for _ in range(3):
        node.ask(probe(note, leader="n9"))

    errors = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert ["second cluster" in each for each in errors] == [True]


def test_a_voter_tells_a_candidate_the_latest_run_that_any_leader_has_named():
    """Leaders of earlier releases name none."""
    node = node_with_a_run()
    for note in (
        IncarnationRecord("n3", "0b0b", 1, 7 << 32),
        IncarnationRecord("n3", "0b0b", 2),
        IncarnationRecord("n3", "0b0b", 1, 5),
    ):
        node.ask(probe(note))

    assert node.ask(pre_vote(2, "n3")).response.records == (
        IncarnationRecord("n3", "0b0b", 2, 7 << 32),
    )


# ---- its vote ----


def found_out():
    node, note = copy_and_later_run()
    node.core.incarnations.prepare_record("n3", "0c0c")()
    return node, note, node.ask(probe(note)).response


def test_a_copy_answers_from_another_incarnation_at_once_and_for_good():
    node, note, answer = found_out()

    again = node.restarted()

    assert note.incarnation != answer.header.incarnation == again.core.header.incarnation
    assert again.core.epochs.latest() > note.epoch
    assert again.core.incarnations.records == (), "n3 may have been added again since"


def test_a_copy_does_not_campaign_until_somebody_counts_on_it():
    node, _, _ = found_out()
    assert reason_not_to_lead(node.core) == "its data is an older copy"

    node.ask(probe(note_on(node, 0)))

    assert reason_not_to_lead(node.restarted().core) is None


def test_a_copy_that_campaigns_hears_what_it_is_and_gives_up():
    node, note = copy_and_later_run()
    node.transport.respond = lambda call: RequestPreVoteResponse(
        header(call.server_id), 2, granted=True, records=(note,)
    )

    node.start(Candidate)

    assert node.core.epochs.is_rolled_back
    assert (node.core.state.role, node.core.state.term) == (RaftState.FOLLOWER, 1)


@pytest.mark.parametrize(
    ("n2", "n3", "wins"),
    [("copy", "silent", False), ("copy", "emptied", False), ("copy", "copy", True)],
)
def test_copies_help_only_where_all_agree_and_count_from_then_on(n2, n3, wins):
    node = ScriptedNode(config={"pre_vote_disabled": True})
    kinds = {"n2": n2, "n3": n3}
    for name in kinds:
        node.core.incarnations.prepare_record(name, "old")()

    def respond(call):
        kind, sender = kinds[call.server_id], replace(header(call.server_id), incarnation="new")
        answer = RequestVoteResponse(sender, 2, granted=True, is_rolled_back=kind == "copy")
        return None if kind == "silent" else answer

    node.transport.respond = respond
    node.start(Candidate)

    assert (node.core.state.role is RaftState.LEADER) is wins
    assert {note.incarnation for note in node.core.incarnations.records} == {
        "new" if wins else "old"
    }


def test_a_copy_of_a_candidate_gets_no_vote_in_a_term_in_which_that_one_has_it():
    """Both would lead it, with other entries at the same places."""
    node = ScriptedNode()
    assert node.ask(replace(vote(2), nonce=7)).response.granted

    again = node.restarted()

    assert not again.ask(replace(vote(2), nonce=8)).response.granted
    assert again.ask(replace(vote(2), nonce=7)).response.granted, "a message may come twice"


# ---- the leader ----


def test_a_leader_spreads_runs_and_reminds_each_voter_of_what_it_has():
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.incarnations, harness.runs = {"n2": "b", "n3": "c"}, {"n2": 7, "n3": 9}
    harness.runtime.advance(0.05)
    last = harness.node.apply(b"x").index()

    harness.runtime.advance(0.3)

    told = [
        call for call in harness.transport.calls if call.server_id == "n2" and call.request.records
    ]
    assert set(told[-1].request.records) == {
        IncarnationRecord("n1", harness.core.header.incarnation, 1, harness.core.epochs.latest()),
        IncarnationRecord("n2", "b", 1, 7, has=last),
        IncarnationRecord("n3", "c", 1, 9),
    }
    assert harness.core.epochs.latest()
    harness.runtime.advance(1.0)
    assert sum(
        call.server_id == "n2" and bool(call.request.records) for call in harness.transport.calls
    ) == len(told)


def test_a_leader_repeats_its_records_to_a_follower_that_has_restarted_unnoticed():
    """Without pipelines, no connection breaks. The follower needs the records to begin a run."""
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.incarnations, harness.runs = {"n2": "b", "n3": "c"}, {"n2": 7, "n3": 9}
    harness.runtime.advance(1.0)
    harness.transport.calls.clear()

    harness.runs["n2"] = 0
    harness.runtime.advance(1.0)

    assert [call.server_id for call in harness.transport.calls if call.request.records] == ["n2"]


def test_a_follower_names_its_run_only_once_it_has_the_records_of_its_leader():
    node = node_with_a_run().restarted()
    records = probe(note_on(node, 0))
    heartbeat = AppendEntriesRequest(records.header, records.term)
    node.ask(heartbeat)

    def named_run():
        responses = []
        receive_heartbeat(node.core, RPC(heartbeat, lambda response, _: responses.append(response)))
        return responses[0].epoch

    assert named_run() == 0
    node.ask(records)
    assert named_run() == node.core.epochs.latest() > 0
