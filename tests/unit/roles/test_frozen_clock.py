"""Test that the clock of `raft.shared` counts each second of a test's frozen time once."""

import pytest

from raft.engine.fsm import frozen_clock
from raft.engine.fsm.timers import LeaderTimers
from raft.interfaces import Wake
from raft.testing.manual import ManualRuntime
from tests.unit.fake_node import Fake, FakeCore

SECOND = 10**9


class Frozen(FakeCore):
    def __init__(self, monkeypatch):
        super().__init__()
        self.fsm_layers, self.frozen, self.objection = (), None, ""
        self.features.shared_fsm = Fake(
            advance_clock=lambda elapsed, _: b"%d" % (elapsed // SECOND) if elapsed else b"",
        )
        monkeypatch.setattr(frozen_clock, "ThreadRuntime", ManualRuntime)
        monkeypatch.setattr(
            frozen_clock, "frozen_time_ns", lambda: self.frozen and self.frozen * SECOND
        )
        self.timers = LeaderTimers(self, 1, self.dispatch)
        self.is_used = True
        upgrades = Fake(
            admit_command=lambda *_: self.objection, uses_shared_parts=lambda: self.is_used
        )
        self.clock = frozen_clock.FrozenClock(self, self.timers, upgrades, self.dispatch)

    def visit(self, *moments, is_write=False):
        """Use the node at each frozen time, or None. Return the seconds of all entries so far."""
        for moment in moments:
            self.frozen = moment
            self.clock.sync(is_write=is_write)
        return [int(log.data) for log in self.appended]


@pytest.fixture
def node(monkeypatch):
    return Frozen(monkeypatch)


def test_entries_carry_the_frozen_time_until_the_freeze_ends(node):
    node.runtime.advance(5)
    assert (node.visit(100, 160), node.timers.now()) == ([60], 160 * SECOND)
    assert (node.visit(None), node.timers.now()) == ([60], node.timers.real_now())


@pytest.mark.parametrize(("is_write", "seconds"), [(False, [60, 10]), (True, [60, 70])])
def test_time_that_is_visited_twice_counts_again_only_after_a_write(node, is_write, seconds):
    assert node.visit(100, 160, 100, 170, is_write=is_write) == seconds


@pytest.mark.parametrize("moment", [100, None])
def test_real_time_counts_during_a_freeze(node, moment):
    node.visit(100)
    node.runtime.advance(3)
    assert node.visit(moment, moment) == [3]


def test_no_entry_is_appended_that_a_voter_could_not_apply(node):
    node.objection = "n3 is too old"
    assert node.visit(100, 160) == []


def test_a_freeze_does_not_activate_the_shared_parts(node):
    node.is_used = False
    assert node.visit(100, 160) == []


@pytest.mark.parametrize(
    ("moment", "timer", "adopted"),
    [(160, None, 100), (160, 161, 100), (160, 160, 160), (50, None, 50), (None, None, None)],
)
def test_an_idle_leader_follows_the_clock_for_a_due_timer_a_rewind_or_a_thaw(
    node, moment, timer, adopted
):
    node.visit(100)
    node.frozen, node.timers.next_wake = moment, lambda: timer and Wake(1, timer * SECOND, b"")
    node.clock.on_tick()
    assert node.timers.frozen_at == (adopted and adopted * SECOND)
