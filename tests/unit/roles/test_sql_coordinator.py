"""When a leader starts new rules of SQL, aborts a command, and holds commands for a migration."""

import re
from dataclasses import replace

import pytest

from raft import LogType
from raft.codec import decode_message, encode_message
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import Apply, NewerTermSeen, TransferLeadership
from raft.encoding.sql_control import FAILED, Action, SQLReport
from raft.engine.versions.tracker import Versions, make_version_entry, parse_version_entry
from raft.errors import LeadershipTransferInProgressError, NotLeaderError
from raft.futures import Future, IndexFuture
from raft.messages import AppendEntriesRequest, RPCHeader, ServerReport
from raft.runtime import Deadline
from raft.sessions import ExactlyOnce
from raft.testing.script import ScriptedNode, entries
from raft.types import Log
from tests.unit.roles.fake_sql import (
    PASSED,
    Machine,
    appended,
    in_command,
    stick_under_the_first_rules,
    upgraded,
)
from tests.unit.roles.mixed_versions import THREE, Led, probe, program

pytestmark = pytest.mark.slow


def lead(*hosts, own=0, is_new=False, **fields):
    node = ScriptedNode(configuration=THREE, fsm=ExactlyOnce(Machine(own, **fields)))
    node.core.features.sql.has_tables = not is_new
    if not is_new:
        node.ask(replace(probe(3), entries=tuple(entries(2, terms=(3,)))))
    led = Led(*hosts, node=node)
    led.runtime.advance(0.15)
    return led


def depose(led):
    term = led.leader.term
    led.core.inbox.post(NewerTermSeen(term, "n2", term + 1, "disk-n2"))
    led.runtime.advance(0.03)
    led.node.start(Follower)
    led.runtime.advance(0.01)


def submit(led):
    future = IndexFuture(led.node.host)
    led.core.inbox.submit(Apply(LogType.COMMAND, b"x", b"", future), Deadline(led.runtime, None))
    led.runtime.advance(0.03)
    return future


@pytest.mark.parametrize("third", [[program("n3", 0)], []], ids=["no rules", "silent"])
def test_the_rules_start_only_when_every_voter_has_them(third):
    led = lead(upgraded("n2"), *third)
    assert appended(led) == []

    led.restart(upgraded("n3"))
    led.runtime.advance(0.3)
    assert appended(led) == [Versions(rules=1)]


def test_a_migration_waits_while_a_voter_reports_no_rules():
    assert appended(lead(upgraded("n2", 1), program("n3", 0, 1), own=1)) == []


def test_a_new_cluster_with_a_voter_that_reports_no_rules_migrates_without_a_rehearsal():
    led = lead(upgraded("n2", 2), program("n3", 0, 2), own=2, is_new=True)
    assert appended(led) == [Versions(own=2)]


@pytest.mark.parametrize("verdict", [PASSED, FAILED, 10])
def test_a_new_cluster_rehearses_on_the_voters_that_respond_before_any_command(verdict):
    led = lead(upgraded("n2", 2), own=2, is_new=True)
    command = submit(led)
    assert appended(led) == [Versions(rules=1), (Action.REHEARSE, 2)]

    led.restart(upgraded("n2", 2, rehearsed=led.core.raft_log.last_index(), verdict=verdict))
    led.runtime.advance(0.03)

    assert appended(led)[2:] == ([Versions(own=2), b"x"] if verdict == PASSED else [])
    assert verdict == PASSED or "no schema yet" in str(command.exception(0))


def test_a_database_with_tables_migrates_only_with_all_voters():
    led = lead(upgraded("n2", 2), own=2)
    submit(led)
    assert appended(led) == [b"x"]


@pytest.fixture
def rehearsing():
    """A leader that has rehearsed, holds a command, and lacks only the verdict of n3."""
    led = lead(upgraded("n2", 1), upgraded("n3", 1), own=1)
    led.index = led.core.raft_log.last_index()
    led.restart(upgraded("n2", 1, rehearsed=led.index, verdict=PASSED))
    led.command = submit(led)
    assert appended(led) == [Versions(rules=1), (Action.REHEARSE, 1)]
    return led


@pytest.mark.parametrize(
    ("verdict", "rest"), [(PASSED, [Versions(own=1), b"x"]), (FAILED, [b"x"]), (10, [b"x"])]
)
def test_commands_wait_for_the_verdicts_and_follow_the_migration(rehearsing, verdict, rest):
    rehearsing.restart(upgraded("n3", 1, rehearsed=rehearsing.index, verdict=verdict))
    rehearsing.runtime.advance(0.03)
    assert appended(rehearsing)[2:] == rest


def test_a_verdict_of_an_earlier_rehearsal_does_not_count(rehearsing):
    rehearsing.restart(upgraded("n3", 1, rehearsed=rehearsing.index - 1, verdict=PASSED))
    rehearsing.runtime.advance(0.5)
    assert appended(rehearsing)[2:] == [b"x"]


def test_a_voter_that_vanishes_ends_the_rehearsal_only_until_it_returns(rehearsing):
    rehearsing.runtime.advance(0.1)  # a failure after this long would be retried in 10 s
    rehearsing.silence("n3", seconds=0.05)
    assert appended(rehearsing)[2:] == [b"x"]

    rehearsing.restart(upgraded("n3", 1))
    rehearsing.runtime.advance(11 * rehearsing.core.config.election_timeout)
    assert appended(rehearsing)[3] == (Action.REHEARSE, 1)


def test_the_leader_says_when_it_retries_a_failed_migration(rehearsing):
    rehearsing.restart(upgraded("n3", 1, rehearsed=rehearsing.index, verdict=FAILED))
    (finding,) = rehearsing.core.sql_findings
    assert re.search(r"version 1 failed on n3\. .* again in \d+ s", str(finding))


def test_a_held_command_waits_through_a_transfer_that_refuses_new_ones(rehearsing):
    """Views catch only `NotLeaderError`, and then forward the command."""
    transfer = TransferLeadership("", "", Future())
    rehearsing.core.inbox.submit(transfer, Deadline(rehearsing.runtime, None))
    rehearsing.runtime.advance(0.001)
    assert isinstance(submit(rehearsing).exception(0), LeadershipTransferInProgressError)
    assert not rehearsing.command.done()

    depose(rehearsing)
    assert isinstance(rehearsing.command.exception(0), NotLeaderError)


def test_held_commands_keep_their_order_and_precede_later_ones(rehearsing):
    second = submit(rehearsing)
    rehearsing.restart(upgraded("n3", 1, rehearsed=rehearsing.index, verdict=PASSED))
    third = submit(rehearsing)
    indexes = [each.index() for each in (rehearsing.command, second, third)]
    assert indexes == [rehearsing.index + 2, rehearsing.index + 3, rehearsing.index + 4]


def test_a_held_command_fails_safely_when_leadership_ends(rehearsing):
    depose(rehearsing)
    assert isinstance(rehearsing.command.exception(0), NotLeaderError)


def test_a_command_is_aborted_only_if_every_voter_is_stuck_in_it(monkeypatch):
    stick_under_the_first_rules(monkeypatch)
    led = lead(in_command("n2", stuck=2), in_command("n3"))
    assert (Action.ABORT, 2) not in appended(led)

    led.restart(in_command("n3", stuck=2))
    led.runtime.advance(0.3)
    assert appended(led).count((Action.ABORT, 2)) == 1


def test_the_rules_stay_until_every_voter_has_newer_ones():
    led = lead(upgraded("n2", rules=3), upgraded("n3"), rules=3)
    assert appended(led) == [Versions(rules=1)]

    led.restart(upgraded("n3", rules=3))
    led.runtime.advance(0.3)
    assert appended(led)[1:] == [Versions(rules=3)]


@pytest.mark.parametrize(
    ("third", "is_down", "cause", "decision"),
    [
        ({"sqlite_version": 9}, False, "budget", None),
        ({"sqlite_version": 9}, False, "forced request", None),
        ({"sqlite_version": 9}, True, "budget", None),
        ({"sqlite_version": 9}, True, "forced request", Action.ABORT),
        ({"sqlite_version": 9, "stuck": 2}, False, "budget", Action.ABORT),
        ({}, True, "budget", Action.ABORT),
        ({}, True, "request", None),
        ({}, True, "request to an earlier leader", None),
        ({"stuck": 2}, False, "request to an earlier leader", Action.ABORT),
        ({"applied": 2}, True, "forced request", Action.RESUME),
        ({"stuck": 3}, False, "budget", Action.RESUME),
    ],
)
def test_a_paused_command_is_aborted_only_if_no_server_may_have_completed_it(
    third, is_down, cause, decision, monkeypatch
):
    fields = {"rules": 2, "max_steps": 10**6, "applied": 1}
    led = lead(upgraded("n2", **fields), upgraded("n3", **fields | third | {"stuck": 0}), **fields)
    if is_down:
        led.silence("n3", seconds=0.05)
    monkeypatch.setattr(type(led.core), "sql_report", lambda _: SQLReport(**fields, stuck=2))
    control = led.core.features.sql
    control.is_over_budget = cause == "budget"
    control.abort_request = 2 * cause.endswith("request")
    control.forced_abort = 2 * cause.startswith("forced")

    led.restart(upgraded("n2", **fields, stuck=2))
    if not is_down:
        led.restart(upgraded("n3", **fields | third))
    led.runtime.advance(1)

    decisions = [each for each in appended(led) if each[0] in (Action.ABORT, Action.RESUME)]
    assert decisions == ([(decision, 2)] if decision else [])


def test_a_request_that_no_server_has_seen_in_time_gets_a_decision(monkeypatch):
    fields = {"rules": 2, "applied": 1}
    led = lead(upgraded("n2", **fields), upgraded("n3", **fields), **fields)
    monkeypatch.setattr(type(led.core), "sql_report", lambda _: SQLReport(**fields))
    led.core.features.sql.abort_request = 2
    led.runtime.advance(0.3)

    fields["applied"] = 2
    led.runtime.advance(0.3)

    assert appended(led)[-2:] == [(Action.PAUSE, 2), (Action.RESUME, 2)]


@pytest.mark.parametrize("own", [0, 1_000_003, 20_260_101, 999_999_999])
def test_a_large_version_of_the_application_is_not_taken_for_rules(own):
    entry = Log(1, 1, *make_version_entry(Versions(shared=1, own=own)))
    assert parse_version_entry(entry) == Versions(shared=1, own=own)


def test_a_report_survives_the_wire():
    report = ServerReport(sql=SQLReport(1, 3_040_001, 2**63 - 1, 5, 3, 2**32 - 1, 2))
    request = AppendEntriesRequest(RPCHeader("n1"), 1, report=report)

    assert decode_message(*encode_message(request)) == request
