"""Test that every server reads the same decision on a SQL command from the entries after it."""

import pytest

from raft.encoding.sql_control import Action
from raft.engine.versions.sql_entries import MissedAbortError, SQLEntries
from raft.errors import FSMHaltError
from raft.types import Log, LogType
from tests.unit.fake_node import Fake

PAUSE, ABORT, RESUME = Action.PAUSE, Action.ABORT, Action.RESUME


def entry(index, text):
    if text == "session":
        return Log(index, 1, LogType.COMMAND, b"limit 64 0", b"once/n1/open/d044160e00000036ee80")
    kinds = {"command": LogType.COMMAND, "shared": LogType.COMMAND, "no-op": LogType.NOOP}
    data = b"\0raft.shared 1\n" if text == "shared" else b""
    return Log(index, 1, kinds.get(text, LogType.BARRIER), data, f"sql {text}".encode())


def reading(texts, news=lambda: None, **control):
    """Return a reader of the log that has these entries from index 2 on."""
    sql = SQLEntries(Fake(**{"await_decision": None} | control), news)
    sql.read_committed = lambda first: [entry(first, each) for each in texts[first - 2 :][:1]]
    return sql


@pytest.mark.parametrize(
    ("later", "decision"),
    [
        ([], set()),
        (["pause 1"], {PAUSE}),
        (["abort 1", "resume 1"], {ABORT}),
        (["resume 1", "abort 1"], {RESUME}),
        (["pause 1", "resume 1"], {RESUME}),
        (["command", "abort 2"], {RESUME}),
        (["budget 1"], set()),
        (["command", "budget 9"], set()),
        (["no-op", "command"], set()),
        (["no-op", "budget 9"], {RESUME}),
    ],
)
def test_the_first_decision_that_reaches_a_command_is_final(later, decision):
    assert reading(later).control.find_decision(1) == decision


def test_a_running_node_infers_nothing_from_a_budget():
    assert reading(["no-op", "budget 9"], await_decision=id).control.find_decision(1) == set()


def test_an_abort_is_found_again_after_the_state_has_gone_back():
    control = reading(["abort 1", "command", "resume 3"]).control
    assert (control.find_decision(3), control.find_decision(1)) == ({RESUME}, {ABORT})


def test_a_paused_command_reports_itself_and_waits_for_the_decision():
    log, news = ["pause 1"], []
    reading(log, lambda: news.append(1)).await_decision(lambda: not log.append("abort 1"), 1)
    assert (log, news) == (["pause 1", "abort 1"], [1])


@pytest.mark.parametrize("is_restore_due", [False, True])
def test_a_stop_or_a_snapshot_abandons_a_paused_command(is_restore_due):
    sql = reading([])
    sql.is_restore_due = lambda: is_restore_due
    with pytest.raises(FSMHaltError):
        sql.await_decision([is_restore_due].pop, 1)
    assert sql.is_abandoned


def test_a_server_stops_at_the_abort_of_a_command_that_it_has_completed():
    sql = reading([], conclude=lambda _, index: index != 2)
    for harmless in ("abort 1", "pause 2", "command"):
        sql.conclude(entry(4, harmless))
    with pytest.raises(MissedAbortError) as raised:
        sql.conclude(entry(5, "abort 2"))
    assert raised.value.index == 5


@pytest.mark.parametrize(
    ("later", "is_recovering", "is_skipped"),
    [
        (["no-op", "shared"], False, False),
        (["session"], False, False),
        (["session", "command"], False, True),
        (["command"], False, True),
        ([], True, True),
    ],
)
def test_a_rehearsal_is_skipped_if_no_leader_awaits_it(later, is_recovering, is_skipped):
    seen = []
    sql = reading(
        later,
        lambda: seen.append("report"),
        rehearse=lambda *_, is_obsolete: seen.append(is_obsolete),
    )
    sql.is_recovering = is_recovering
    sql.apply(entry(1, "rehearse 1"))
    assert seen == [is_skipped, "report"]
