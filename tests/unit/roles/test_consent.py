"""Test when a leader activates a feature, and who remembers what a silent voter has reported."""

from dataclasses import replace

import pytest

from raft.codec import decode_message, dumps, encode_message, loads
from raft.engine.fsm.versions import Versions, parse_version_entry
from raft.engine.membership.configurations import ChangeKind
from raft.engine.membership.feature_records import (
    decode_feature_records,
)
from raft.engine.receivers.append_entries import receive_heartbeat
from raft.engine.roles.candidate import Candidate
from raft.engine.roles.leader import Leader
from raft.errors import ProtocolError
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteResponse,
)
from raft.shared import SharedMachine
from raft.testing.fsm import RecordingFSM
from raft.testing.manual import ManualRuntime
from raft.testing.script import Asked, ScriptedNode, entries, servers
from tests.unit.engine.cores import explain
from tests.unit.roles.mixed_versions import (
    FIVE,
    FUNCTIONS,
    PARTS,
    SESSIONS,
    TERM,
    Led,
    Versioned,
    follower,
    probe,
    program,
    records,
)

# ---- a majority ----


@pytest.mark.parametrize("needed", [SESSIONS, PARTS])
@pytest.mark.parametrize("version", [None, FUNCTIONS])
def test_a_leader_that_hears_no_majority_activates_nothing(needed, version):
    led = Led(program("n2", version), program("n3", version))

    led.silence("n2", "n3", seconds=0.025)

    assert led.core.leadership is not None
    assert led.admit(needed)


def test_the_refusal_names_the_voters_that_are_missing_for_a_majority():
    assert Led().admit(PARTS).endswith("they know raft.shared: start or repair n2, n3")


@pytest.mark.parametrize("needed", [SESSIONS, PARTS])
def test_an_old_voter_holds_a_feature_back_through_a_short_break_but_not_once_it_is_down(needed):
    led = Led(program("n2"), program("n3", None))

    led.silence("n3", seconds=0.03)
    assert "n3 has not said that it knows" in led.admit(needed)

    led.runtime.advance(0.1)
    assert led.admit(needed) == ""


def test_an_old_nonvoter_does_not_hold_sessions_back():
    node = follower(servers("n1", "n2", nonvoters=["n3"]))

    assert Led(program("n2"), program("n3", None), node=node).admit(SESSIONS) == ""


def test_a_wiped_voter_is_no_part_of_the_majority():
    assert "too few voters" in Led(program("n2", disk="empty")).admit(SESSIONS)


# ---- every voter ----


def test_a_voter_that_has_reported_a_version_to_this_leader_may_be_down():
    led = Led(program("n2"), program("n3"), reports={"n2": b""})  # n2 runs release 0.1.0

    led.silence("n3")

    assert led.admit(FUNCTIONS) == ""


def test_a_restarted_server_remembers_what_an_earlier_leader_has_heard():
    assert Led(program("n2"), node=follower(heard={"n3": 3})).admit(FUNCTIONS) == ""


def test_a_leader_learns_from_a_follower_what_it_has_missed():
    assert Led(program("n2"), reports={"n2": records(3, n3=3)}).admit(FUNCTIONS) == ""


def test_a_voter_that_was_never_heard_must_be_started_or_removed():
    led = Led(program("n2"))
    advice = "whether it knows version 3 of raft.shared: start it, or run `raft remove n3`"

    assert led.admit(FUNCTIONS) == f"n3 is silent, and no server remembers {advice}"
    led.runtime.advance(0.1)
    assert advice in " ".join(explain(led.core))

    led.change(ChangeKind.REMOVE_SERVER, "n3").result(0)
    led.runtime.advance(0.1)
    assert explain(led.core) == []
    assert led.admit(FUNCTIONS) == ""


@pytest.mark.parametrize(
    ("returns_as", "reason"),
    [
        (program("n3", 2), "last said that it lacks version 3"),
        (program("n3", None), "last said that it lacks version 3"),
    ],
)
def test_a_voter_that_came_back_changed_has_withdrawn_its_consent(returns_as, reason):
    led = Led(program("n2"), program("n3"))

    led.restart(returns_as)
    assert led.admit(FUNCTIONS)

    led.silence("n3")
    assert reason in led.admit(FUNCTIONS)
    assert reason in Led(program("n2"), node=next_term(led)).admit(FUNCTIONS)


def test_a_wiped_voter_consents_only_while_it_responds():
    responding, silent = Led(program("n2"), program("n3")), Led(program("n2"), program("n3"))
    for led in (responding, silent):
        led.restart(program("n3", disk="empty"))

    silent.silence("n3")

    assert responding.admit(FUNCTIONS) == ""
    assert "n3 has lost its data" in silent.admit(FUNCTIONS)
    assert "n3 has lost its data" in Led(program("n2"), node=next_term(silent)).admit(FUNCTIONS)


def next_term(led):
    """Return the leader's server after a restart, in the next term."""
    node = led.node.restarted(fsm=SharedMachine(RecordingFSM()), runtime=ManualRuntime())
    node.core.adopt_term(TERM + 1)
    return node


def test_a_rollback_that_the_new_leader_has_missed_still_counts():
    led = Led(program("n2"), node=follower(heard={"n3": 3}), reports={"n2": records(4, n3=2)})

    assert "last said that it lacks" in led.admit(FUNCTIONS)


def test_an_earlier_report_counts_only_once_a_majority_has_sent_its_records():
    node, peers = follower(FIVE, heard={"n5": 3}), map(program, ("n2", "n3", "n4"))
    led = Led(*peers, node=node, reports={"n3": b"", "n4": b""})

    assert "too few voters confirm" in led.admit(FUNCTIONS)


def test_reports_from_before_a_leader_that_kept_no_records_do_not_count():
    node = follower(heard={"n3": 3}, last_term=4)
    led = Led(program("n2"), node=node, reports={"n2": records(3, n3=3)})

    assert "no server remembers" in led.admit(FUNCTIONS)


def test_a_server_that_is_added_again_has_to_report_again():
    led = Led(program("n2"), program("n3"))
    led.reports["n2"] = led.core.feature_records.encoded
    led.silence("n3")

    led.change(ChangeKind.REMOVE_SERVER, "n3").result(0)
    led.change(ChangeKind.ADD_VOTER, "n3").result(0)

    assert "no server remembers" in led.admit(FUNCTIONS)


def test_a_follower_tells_the_leader_of_a_rollback_that_it_sees_in_a_vote_request():
    node = follower(heard={"n3": 3})
    node.ask(probe(3, records(3, n3=3)))

    def heartbeat():
        asked = Asked(AppendEntriesRequest(program("n2"), 3))
        receive_heartbeat(node.core, asked.rpc)
        return asked.response.features

    node.ask(RequestPreVoteRequest(program("n3", 2), 4, 1, 1))

    assert heartbeat()
    answer = node.ask(probe(3, records(3, n3=3))).response.features
    assert decode_feature_records(answer)[1]["n3"].shared == 2
    assert not heartbeat()


def test_a_delayed_vote_request_from_before_an_upgrade_withdraws_nothing():
    node = follower(heard={"n3": 3})

    node.ask(RequestPreVoteRequest(program("n3", 2), 3, 1, 1))

    assert node.core.feature_records.get("n3").shared == 3


def test_a_leader_fetches_the_records_of_a_follower_that_has_news():
    led = Led(program("n2"), node=follower(heard={"n3": 3}))

    led.news["n2"] = led.reports["n2"] = records(TERM, n3=2)
    led.runtime.advance(0.03)

    assert "last said that it lacks" in led.admit(FUNCTIONS)


def test_records_from_a_server_that_is_no_voter_are_ignored():
    node = follower(heard={"n3": 2})

    node.core.feature_records.exchange(records(9, n3=3), is_trusted=False)

    assert node.core.feature_records.get("n3").shared == 2


@pytest.mark.parametrize(
    "value",
    [7, [], [1, 2], [1, [["n2"]]], [1, [["n2", 1, 1, 5, 3]]], [-1, []], [1, [[[], 1, 1, "", 1]]]],
)
def test_malformed_records_are_rejected(value):
    with pytest.raises(ProtocolError):
        decode_feature_records(dumps(value))


def test_records_keep_their_format_and_tolerate_later_fields():
    assert records(3, n2=4) == dumps([3, [["n2", 3, 1, "disk-n2", 4]]])
    later = dumps([3, [["n2", 3, 1, "disk-n2", 4, "more"]], "more"])

    assert decode_feature_records(later) == decode_feature_records(records(3, n2=4))


@pytest.mark.parametrize(
    "old", [probe(3, b""), AppendEntriesResponse(program("n3"), 3, 1, True, run=7)]
)
def test_the_records_travel_in_a_last_field_that_earlier_releases_ignore(old):
    new = replace(old, features=records(3, n2=4))
    code, payload = encode_message(new)

    old_fields, new_fields = loads(encode_message(old)[1]), loads(payload)
    assert new_fields[: len(old_fields)] == old_fields
    assert new_fields[-1] == new.features
    assert decode_message(code, payload) == new


# ---- promotions and restores ----


def test_a_server_is_not_promoted_past_a_version_that_the_leader_has_yet_to_apply():
    led = Led(program("n2"), program("n3"), program("n4", 2))
    led.core.features.activate = lambda _: None
    assert led.admit(FUNCTIONS) == ""

    promotion = led.change(ChangeKind.ADD_VOTER, "n4", catch_up=True)

    assert "its program lacks version 3" in str(promotion.error(0))


@pytest.mark.parametrize(
    ("peers", "heard", "reason"),
    [
        ([], {}, "too few voters"),
        (["n2"], {"n3": 2}, "n3 lacks version 3"),
        (["n2"], {}, None),
    ],
)
def test_a_backup_with_a_new_feature_needs_a_majority_and_no_known_objection(peers, heard, reason):
    led = Led(*map(program, peers), node=follower(heard=heard))
    check, _ = led.leader.upgrades.plan_restore("backup")

    led.core.features.use(Versions(shared=FUNCTIONS))

    assert reason in check() if reason else check() == ""


# ---- the application's own version ----


def elected(version):
    """Return n1 of a new cluster, elected by n2, whose state machine has `version`."""
    node = ScriptedNode(fsm=Versioned())

    def vote(call):
        is_pre_vote = isinstance(call.request, RequestPreVoteRequest)
        kind = RequestPreVoteResponse if is_pre_vote else RequestVoteResponse
        if call.server_id == "n2":
            return kind(program("n2", 0, version), call.request.term, True)
        return None

    node.transport.respond = vote
    node.play(Candidate)
    node.transport.respond = lambda _: None
    return node


@pytest.mark.parametrize("version", [0, 1, 2])
def test_a_new_cluster_begins_with_the_version_that_the_electors_of_its_leader_have(version):
    node = elected(version)
    node.start(Leader)

    logs = node.core.raft_log.entries(1, node.core.raft_log.last_index(), 1 << 20)
    assert max((parse_version_entry(log) or Versions()).own for log in logs) == version


def test_the_first_no_op_is_not_visible_without_the_first_version(monkeypatch):
    """A successor that had only the no-op would start the cluster at version 0."""
    node, batches = elected(2), []
    append = node.core.raft_log.append
    monkeypatch.setattr(
        node.core.raft_log, "append", lambda logs: batches.append(logs) or append(logs)
    )

    node.start(Leader)

    assert [parse_version_entry(log) for log in batches[0]] == [None, Versions(own=2)]


def test_the_own_version_waits_for_a_voter_that_is_silent():
    node = ScriptedNode(log=entries(2, terms=(1,)), fsm=Versioned())
    led = Led(program("n2", 0, 1), program("n3", 0, 2), node=node)
    led.silence("n3")

    led.restart(program("n2", 0, 2))
    led.runtime.advance(0.1)
    assert led.own_version() < 2

    led.restart(program("n3", 0, 2))
    led.runtime.advance(0.1)
    assert led.own_version() == 2
