"""Test that the topic "window" reaches the leader's line, and that its checks can fail."""

from collections import Counter

import pytest

from raft._deadlines import DeadlineTimer, ExpiringFuture
from raft.engine.overload.admission import CommandAdmission
from raft.engine.overload.line import WaitingLine
from tests.faults.simulation.campaign.scenario import SeedFailedError, run_scenario
from tests.faults.simulation.combined.scenario import CombinedScenario


def run_seeds(count):
    return [run_scenario(CombinedScenario(seed, ["window"]), "") for seed in range(count)]


def test_most_commands_wait_in_the_line(monkeypatch):
    add, waiting = WaitingLine.add, Counter()

    def count_and_add(self, host, each):
        waiting[type(each.command).__name__] += 1
        add(self, host, each)

    monkeypatch.setattr(WaitingLine, "add", count_and_add)

    acknowledged = sum(each.acknowledged for each in run_seeds(3))

    assert waiting.keys() == {"Apply", "Forwarded"}
    assert waiting.total() > acknowledged / 2


def test_a_refusal_of_an_appended_command_fails_the_run(monkeypatch):
    monkeypatch.setattr(ExpiringFuture, "claim", lambda _: True)

    with pytest.raises(SeedFailedError, match=r"was refused, but|reported as not applied"):
        run_seeds(10)


def test_a_future_that_outlives_its_deadline_fails_the_run(monkeypatch):
    monkeypatch.setattr(DeadlineTimer, "add", lambda *_: None)

    with pytest.raises(SeedFailedError, match="has no outcome after"):
        run_seeds(10)


def test_a_command_that_a_former_leader_forgets_fails_the_run(monkeypatch):
    clear = CommandAdmission.clear
    monkeypatch.setattr(CommandAdmission, "clear", lambda self: clear(self)[:0])

    with pytest.raises(SeedFailedError, match="the futures of apply"):
        run_seeds(30)
