"""Test that a paused SQL command is aborted only if no server may have acknowledged it."""

import pytest

from raft.encoding.sql_control import Action, SQLReport
from raft.engine.versions.sql_aborts import SQLAborts
from raft.status.release_state import ReleaseReport
from tests.unit.fake_node import Fake, FakeCore

COMMAND, GRACE = 9, 5
RUNNING = SQLReport(rules=2, sqlite_version=1, max_steps=100, applied=COMMAND - 1)
PAUSED, UNLIKE = RUNNING._replace(stuck=COMMAND), RUNNING._replace(sqlite_version=2)
ABORT, PAUSE = (Action.ABORT, COMMAND), (Action.PAUSE, COMMAND)


class Paused(FakeCore):
    """n1 and n2 have paused a command, which by default an earlier leader has appended."""

    def __init__(self, third, *, is_down=False, length=COMMAND):
        super().__init__(length=length)
        self.sql = PAUSED
        self.control = Fake(
            abort_request=0, forced_abort=0, is_over_budget=True, budget_in_use=lambda: 100
        )
        self.others.say("n2", sql=PAUSED)
        self.others.say("n3", sql=third)
        self.others.down = {"n3"} if is_down else set()
        self.aborts = SQLAborts(self, self.control, self.others, lambda *entry: self.emit(entry))

    def decide(self, seconds=GRACE + 1, rules=2):
        self.aborts.on_tick(rules)
        self.runtime.advance(seconds)
        self.aborts.on_tick(rules)
        return self.events


def test_a_running_server_that_counts_alike_gets_a_grace_period():
    led = Paused(RUNNING)
    assert (led.decide(GRACE - 1), led.aborts.finding) == ([], None)
    assert led.decide(2) == [ABORT]


def test_an_absent_server_that_counts_alike_is_not_awaited():
    assert Paused(RUNNING, is_down=True).decide(0) == [ABORT]


@pytest.mark.parametrize("is_down", [False, True])
def test_a_server_with_another_sqlite_is_awaited_and_named(is_down):
    led = Paused(UNLIKE, is_down=is_down)
    assert led.decide() == []
    assert "waits for n3" in str(led.aborts.finding)
    assert led.control.find_absent(COMMAND) == ["n3"] * is_down


def test_a_server_that_was_never_heard_is_awaited():
    led = Paused(RUNNING, is_down=True)
    led.others.said["n3"] = None
    assert led.decide() == []


@pytest.mark.parametrize(
    ("own", "in_log", "aborts"), [(0, 100, True), (99, 100, False), (100, 0, False)]
)
def test_a_budget_that_only_the_leader_has_proves_nothing_about_others(own, in_log, aborts):
    led = Paused(RUNNING, is_down=True)
    led.sql, led.control.budget_in_use = PAUSED._replace(max_steps=own), lambda: in_log
    assert led.decide() == [ABORT] * aborts


@pytest.mark.parametrize(
    ("length", "stored", "is_down", "aborts"),
    [
        (5, COMMAND - 1, True, True),
        (5, COMMAND, True, False),
        (5, COMMAND - 1, False, False),
        (COMMAND, 0, True, False),
    ],
)
def test_an_absent_server_that_never_got_the_command_is_not_awaited(
    length, stored, is_down, aborts
):
    led = Paused(UNLIKE, is_down=is_down, length=length)
    led.others.fields["n3"]["match_index"] = stored
    assert led.decide() == [ABORT] * aborts


@pytest.mark.parametrize(
    ("fields", "state"), [({"needs": 3}, ""), ({"rules": 1}, ""), ({}, "standby")]
)
def test_a_server_that_applies_nothing_is_not_awaited(fields, state):
    led = Paused(UNLIKE)
    led.others.say(
        "n3",
        sql=UNLIKE._replace(**fields),
        release=ReleaseReport("new", state),
    )
    assert led.decide(0) == [ABORT]


@pytest.mark.parametrize(("stored", "aborts"), [(COMMAND, False), (COMMAND - 1, True)])
def test_an_operators_request_waits_for_each_running_server_that_has_the_command(stored, aborts):
    led = Paused(RUNNING)
    led.control.abort_request, led.others.fields["n3"]["match_index"] = COMMAND, stored
    assert led.decide(0) == [PAUSE]
    assert led.decide() == [PAUSE] + [ABORT] * aborts


@pytest.mark.parametrize("rules", [0, 1])
class TestOlderRules:
    @pytest.mark.parametrize(("third", "is_down"), [(SQLReport(), False), (PAUSED, True)])
    def test_nothing_pauses_or_fails_without_all_voters(self, rules, third, is_down):
        led = Paused(third, is_down=is_down)
        led.control.abort_request = led.control.forced_abort = COMMAND
        assert led.decide(rules=rules) == []

    def test_a_command_is_aborted_once_all_voters_are_stuck(self, rules):
        led = Paused(RUNNING)
        assert led.decide(rules=rules) == []
        led.others.say("n3", sql=PAUSED)
        assert led.decide(rules=rules) == [ABORT]

    @pytest.mark.parametrize(
        ("third", "decision"),
        [(PAUSED, ABORT), (RUNNING._replace(applied=COMMAND), (Action.RESUME, COMMAND))],
    )
    def test_an_operators_request_pauses_the_command_until_a_decision(self, rules, third, decision):
        led = Paused(RUNNING)
        led.control.abort_request = COMMAND
        assert led.decide(rules=rules) == [PAUSE]
        led.others.say("n3", sql=third)
        assert led.decide(rules=rules) == [PAUSE, decision]


@pytest.mark.parametrize(("needs", "count"), [(0, 0), (COMMAND, 1), (COMMAND + 1, 0)])
def test_a_server_that_missed_an_abort_gets_one_snapshot_that_includes_it(needs, count):
    led = Paused(RUNNING._replace(needs=needs))
    led.decide(1)
    assert len(led.snapshotter.requests) == count
    led.take_snapshot()
    led.decide()
    assert len(led.others.got_snapshot) == len(led.snapshotter.requests) == count
