"""Test how many commands a state machine's window holds."""

import pytest

from raft.engine.overload.window import MIN_SIZE, Window
from raft.testing.manual import ManualRuntime


class Machine:
    def __init__(self, overhead=None):
        self.runtime, self.overhead = ManualRuntime(), overhead or 0.0
        self.window = Window(self.runtime.monotonic, has_overhead=overhead is not None)

    def apply(self, count, cost, unapplied=None):
        self.window.begin_batch(unapplied or count, count)
        self.runtime.advance(self.overhead + count * cost)
        self.window.end_batch(count)

    def fill(self, cost, rounds):
        """Apply a full window again and again. Return the size after each round."""
        sizes = []
        for _ in range(rounds):
            self.apply(max(MIN_SIZE, int(self.window.size())), cost)
            sizes.append(self.window.size())
        return sizes


@pytest.fixture
def machine():
    return Machine()


def test_a_full_window_of_quick_commands_quadruples_the_size(machine):
    assert machine.fill(0.0, 4) == [32, 128, 512, 2048]


@pytest.mark.parametrize("cost", [0.001, 0.05, 2.0])
def test_the_window_holds_a_quarter_of_a_second_of_work(machine, cost):
    assert machine.fill(cost, 40)[-1] * cost == pytest.approx(0.25, rel=0.05)


def test_a_window_that_is_not_used_does_not_grow(machine):
    for _ in range(1000):
        machine.apply(4, 0.0)

    assert machine.window.size() == 16


def test_a_window_that_is_not_used_halves_each_quarter_of_a_second(machine):
    machine.fill(0.0, 2)
    machine.runtime.advance(0.5)

    machine.apply(1, 0.0)

    assert machine.window.size() == pytest.approx(32)


def test_a_few_slow_commands_close_the_window_that_cheap_ones_have_opened(machine):
    machine.fill(0.0, 4)

    for _ in range(8):
        machine.apply(1, 0.08)

    assert machine.window.size() < 4


def test_tiny_batches_do_not_make_their_commands_look_free():
    machine = Machine(overhead=0.0)

    for _ in range(20):
        machine.apply(2, 0.08)

    assert machine.window.latest_cost == pytest.approx(0.08)


def test_one_quick_command_before_many_others_hardly_opens_the_window(machine):
    machine.apply(1, 0.0, unapplied=100)

    assert machine.window.size() == 11


def test_a_slow_command_does_not_open_the_window(machine):
    machine.apply(1, 0.1, unapplied=8)

    assert machine.window.size() == 8


def test_the_window_starts_again_after_an_idle_second(machine):
    machine.fill(0.0, 3)
    machine.runtime.advance(0.9)
    assert (machine.window.size(), machine.window.is_idle()) == (512, False)

    machine.runtime.advance(0.2)
    assert (machine.window.size(), machine.window.is_idle()) == (8, True)

    machine.runtime.advance(1.0)
    machine.apply(2, 0.0)
    assert machine.window.size() == 8


def test_a_commit_that_takes_seconds_does_not_close_the_window(machine):
    machine.fill(0.0, 2)
    machine.runtime.advance(5.0)

    machine.apply(128, 0.0)

    assert machine.window.size() == 512


def test_a_machine_in_a_long_command_is_not_idle(machine):
    machine.window.begin_batch(1, 1)
    machine.runtime.advance(5.0)

    assert not machine.window.is_idle()


def test_the_librarys_own_commands_do_not_keep_a_measurement_fresh(machine):
    machine.apply(1, 6.0)
    for _ in range(11):
        machine.runtime.advance(0.1)
        machine.apply(0, 0.0)

    machine.window.begin_batch(1, 0)

    assert machine.window.is_idle()


def test_a_very_slow_command_is_forgotten_after_one_quick_one(machine):
    machine.apply(1, 400.0)
    assert machine.window.size() < 1

    machine.apply(1, 0.0)

    assert machine.window.size() == 8


def test_one_slow_command_among_many_quick_ones_counts_with_its_share(machine):
    machine.fill(0.01, 40)

    machine.apply(1, 0.5, unapplied=25)

    assert machine.window.cost == pytest.approx(0.015, rel=0.05)
    assert machine.window.latest_cost == pytest.approx(0.5)


def test_a_batch_without_the_applications_commands_changes_nothing(machine):
    before = machine.fill(0.05, 40)[-1]

    machine.window.begin_batch(1000, 0)
    machine.window.end_batch(0)

    assert machine.window.size() == before


def test_the_idle_clock_stands_still_during_a_batch(machine):
    began = machine.window.idle_seconds()
    machine.runtime.advance(1.0)
    machine.window.begin_batch(1, 1)
    machine.runtime.advance(2.0)
    assert machine.window.idle_seconds() - began == pytest.approx(1.0)

    machine.window.end_batch(1)
    machine.runtime.advance(4.0)
    assert machine.window.idle_seconds() - began == pytest.approx(5.0)


def test_the_idle_clock_runs_during_the_overhead_of_a_batch():
    machine = Machine(overhead=0.1)
    machine.apply(1, 0.0)
    began = machine.window.idle_seconds()

    machine.apply(10, 0.1)

    assert machine.window.idle_seconds() - began == pytest.approx(0.1)
    assert machine.window.latest_cost == pytest.approx(0.1)


def test_the_window_has_room_for_two_batches_that_are_worth_their_overhead():
    machine = Machine(overhead=0.5)
    machine.apply(1, 0.0)

    size = machine.fill(0.01, 40)[-1]

    assert machine.window.batch_seconds == pytest.approx(2.0)
    assert size == pytest.approx(2 * (2.0 - 0.5) / 0.01, rel=0.05)


def test_the_overhead_of_small_batches_does_not_keep_the_window_small():
    machine = Machine(overhead=0.1)
    for _ in range(10):
        machine.apply(1, 0.0)

    assert machine.fill(0.0, 2) == pytest.approx([32, 128])


def test_one_slow_command_is_not_taken_for_the_overhead_of_every_batch():
    machine = Machine(overhead=0.001)
    machine.apply(1, 0.0)

    machine.apply(1, 10.0)

    assert machine.window.batch_seconds < 0.05


def test_an_overhead_that_has_risen_opens_the_window_again():
    machine = Machine(overhead=0.0)
    machine.apply(1, 0.0)
    machine.overhead = 1.0

    while machine.window.batch_seconds < 2.0:  # the runner keeps batches that short
        machine.apply(1, 0.0)

    assert machine.fill(0.0, 30)[-1] > 100


def test_batches_that_save_nothing_do_not_widen_the_window():
    machine = Machine(overhead=0.0)
    for _ in range(10):
        machine.apply(1, 0.1)

    assert machine.fill(0.1, 30)[-1] == 3


@pytest.mark.parametrize(("pause", "expected"), [(0.001, True), (0.01, False)])
def test_a_machine_is_saturated_only_while_it_hardly_pauses(machine, pause, expected):
    for _ in range(40):
        machine.runtime.advance(pause)
        machine.apply(1, 0.05)
    assert machine.window.is_saturated() == expected

    machine.runtime.advance(0.1)

    assert not machine.window.is_saturated()
