"""Test when a leader appends the command of a timer, or reports a silent server's clients."""

import pytest

from raft.engine.fsm.timers import LeaderTimers
from raft.interfaces import FarewellFSM, TimedFSM, Wake
from tests.unit.fake_node import FakeCore

TERM = 2


class Leases(TimedFSM, FarewellFSM):
    def __init__(self, wake=None, absences=None):
        self.wanted, self.absences, self.core = wake, absences or {}, FakeCore()
        self.core.fsm_layers = (self,)
        self.timers = LeaderTimers(self.core, TERM, self.core.emit)

    def wake(self):
        return self.wanted

    def absence(self, who):
        return self.absences.get(who, b"")

    farewell = absence

    def tick(self, *, is_refused=False, **silence):
        for peer, seconds in silence.items():
            self.core.others.fields[peer]["last_contact"] = seconds
        self.timers.on_tick(is_refused=is_refused)
        return [each.data for each in self.core.events]


def test_a_due_timer_waits_for_the_gate_and_for_its_previous_command():
    leases = Leases(Wake(TERM, 0, b"expire"))
    assert leases.tick(is_refused=True) == []
    assert leases.tick() == leases.tick() == [b"expire"]
    leases.core.events[0].succeed()
    assert leases.tick() == [b"expire"] * 2


@pytest.mark.parametrize("term", [TERM - 1, TERM])
def test_a_timer_is_due_at_once_if_it_was_set_by_the_clock_of_another_term(term):
    assert bool(Leases(Wake(term, 2**62, b"expire")).tick()) == (term < TERM)


def test_only_the_clients_of_a_server_that_stays_silent_are_reported():
    leases = Leases(absences={b"n3": b"release"})
    assert leases.tick() == leases.tick(n2=3, n3=1) == []
    assert leases.tick(n3=3) == [b"release"]


def test_a_broken_absence_method_appends_nothing_and_is_logged_once(caplog):
    leases = Leases(absences={b"n2": "not bytes"})
    assert leases.tick(n2=3) == leases.tick() == []
    assert len(caplog.records) == 1
