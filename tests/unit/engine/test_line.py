"""Test the order in which commands leave the leader's line."""

import math

import pytest

from raft.engine.overload.line import Waiting, WaitingLine

NEEDED = 0.25  # seconds from the log to a result


@pytest.fixture
def line():
    return WaitingLine()


def add(line, names, host="n1", at=0.0, timeout=10.0, step=0.001, **options):
    for number, name in enumerate(names):
        arrived_at = at + number * step
        line.add(host, Waiting(name, arrived_at, arrived_at + timeout, arrived_at, **options))


def drain(line, now, needed=NEEDED):
    return "".join(iter(lambda: line.take_next(now, needed), None))


def test_the_oldest_command_goes_first_whatever_its_host_and_timeout(line):
    add(line, "ad", "n1", at=0.0, step=0.3)
    add(line, "be", "n2", at=0.1, step=0.3, timeout=math.inf)
    add(line, "cf", "n1", at=0.2, step=0.3, timeout=3.0)
    assert line.count == 6

    assert (drain(line, 1.0), line.count) == ("abcdef", 0)


@pytest.mark.parametrize(("now", "expected"), [(9.4, "abcdXY"), (9.6, "aXbYcd")])
def test_calls_that_run_out_of_time_take_turns_with_the_oldest(line, now, expected):
    add(line, "abcd", "", timeout=math.inf)
    add(line, "XY", "n2", at=1.0)

    assert drain(line, now) == expected


def test_the_newest_goes_first_while_the_oldest_would_probably_be_late(line):
    add(line, "abc", step=1.0)

    assert drain(line, 9.6) == "cba"


@pytest.mark.parametrize(("now", "expected"), [(9.6, "X"), (9.8, "Y")])
def test_a_quiet_host_beside_a_flood_keeps_its_order_unless_it_is_certainly_late(
    line, now, expected
):
    add(line, "XY", "n2", step=1.0)
    add(line, "a" * 50, at=1.0)

    assert line.take_next(now, NEEDED) == expected


def test_the_oldest_goes_first_again_once_the_late_one_has_expired(line):
    add(line, "abcd", step=1.0)
    line.is_shedding = True
    assert line.take_next(9.6, NEEDED) == "d"

    assert line.take_expired(10.0) == ["a"]

    assert drain(line, 10.0) == "bc"


@pytest.mark.parametrize(("is_shedding", "expected"), [(False, "ab"), (True, "")])
def test_a_wrong_estimate_counts_only_after_a_real_timeout(line, is_shedding, expected):
    add(line, "ab")
    line.is_shedding = is_shedding

    assert drain(line, 8.0, needed=100.0) == expected


def test_overloaded_hosts_get_equal_turns(line):
    add(line, "abc", "n1", at=0.0)
    add(line, "XYZ", "n2", at=0.1)

    assert drain(line, 9.7) == "cZbYaX"


def test_a_patient_call_keeps_its_place_in_a_flood_on_its_host(line):
    add(line, "P", at=0.0, timeout=60.0)
    add(line, "abc", at=1.0, timeout=2.0)

    assert drain(line, 2.9) == "Pcba"


def test_a_command_expires_behind_one_with_a_slightly_longer_timeout(line):
    add(line, "a", timeout=10.0)
    add(line, "b", at=0.1, timeout=7.0)
    assert line.next_event(6.9, 0.0) == pytest.approx(7.1)

    assert [line.take_expired(now) for now in (7.0, 7.1, 9.9, 10.0)] == [[], ["b"], [], ["a"]]
    assert line.next_event(10.0, 10.0) == math.inf


def test_a_command_without_any_time_expires_at_once(line):
    add(line, "a", timeout=0.0)

    assert line.take_expired(0.0) == ["a"]


def test_a_barrier_passes_no_earlier_command_of_its_host(line):
    add(line, "a", "", at=0.0)
    add(line, "X", "n2", at=0.0)
    add(line, "|", "", at=0.0, timeout=math.inf, is_barrier=True)
    add(line, "b", "", at=9.0, timeout=2.0)
    line.is_shedding = True
    assert drain(line, 9.9) == "b"  # the others would be late

    assert line.take_next(9.9, 0.0) == "a"

    assert drain(line, 9.9) == "|"


def test_a_barrier_waits_for_no_later_command(line):
    add(line, "|", "", timeout=math.inf, is_barrier=True)
    add(line, "a", "", at=1.0)

    assert (line.has_host(""), line.has_host("n1")) == (True, False)
    assert drain(line, 1.0) == "|a"


def test_a_command_loses_only_a_part_of_its_timeout_to_an_idle_state_machine(line):
    add(line, "i" * 1000, "", timeout=math.inf)
    add(line, "a", at=1.0)
    assert line.take_delayed(5.0, NEEDED, idle=2.4) is None
    assert line.next_event(5.0, idle=2.4) == pytest.approx(5.1)

    assert line.take_delayed(5.1, NEEDED, idle=2.5) == "a"
    assert line.take_delayed(99.0, NEEDED, idle=99.0) is None


def test_a_command_without_a_deadline_also_loses_little_time_to_an_idle_state_machine(line):
    add(line, "a", "", timeout=math.inf)
    assert line.take_delayed(5.0, NEEDED, idle=0.7) is None
    assert line.next_event(5.0, idle=0.7) == pytest.approx(5.05)

    assert line.take_delayed(9.0, 5.1, idle=0.8) is None
    assert line.take_delayed(9.0, NEEDED, idle=0.8) == "a"


def test_an_idle_state_machine_does_not_let_a_barrier_pass_an_earlier_command(line):
    add(line, "a", "", timeout=60.0)
    add(line, "|", "", at=0.1, timeout=math.inf, is_barrier=True)

    assert line.take_delayed(5.0, NEEDED, idle=5.0) is None


@pytest.mark.parametrize(("is_shedding", "needed"), [(True, NEEDED), (False, 5.1)])
def test_an_idle_state_machine_does_not_open_the_log_to_an_overload(line, is_shedding, needed):
    add(line, "a")
    line.is_shedding = is_shedding

    assert line.take_delayed(5.0, needed, idle=5.0) is None
    assert line.next_event(5.0, idle=5.0) > 9.0


def test_commands_that_are_taken_together_keep_their_order_and_the_others_stay(line):
    add(line, "|", "", at=0.1, timeout=math.inf, is_barrier=True)
    add(line, "ab", "", step=0.1)
    add(line, "XY", "n2")

    assert line.take_all(lambda waiting: not waiting.command.isupper()) == ["a", "b", "|"]

    assert (line.count, line.take_all(), line.count) == (2, ["X", "Y"], 0)


@pytest.mark.parametrize(("is_shedding", "expected"), [(False, "ab"), (True, "ba")])
def test_after_a_real_timeout_a_command_needs_twice_its_expected_time(line, is_shedding, expected):
    add(line, "ab")
    line.is_shedding = is_shedding

    assert drain(line, 5.0, needed=3.0) == expected


@pytest.mark.parametrize(("is_shedding", "expected"), [(False, []), (True, ["a"])])
def test_a_command_is_refused_a_little_early_while_shedding(line, is_shedding, expected):
    add(line, "ab", step=0.2)
    line.is_shedding = is_shedding

    assert line.take_expired(9.9) == expected


@pytest.mark.parametrize(("timeout", "expected"), [(math.inf, "iXiYi"), (60.0, "iiiii")])
def test_calls_take_turns_with_an_import_at_once(line, timeout, expected):
    add(line, "i" * 1000, "", timeout=timeout, step=0.0)
    add(line, "XY", "n2", at=1.0)

    assert drain(line, 1.1)[:5] == expected
