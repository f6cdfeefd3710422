"""Test the replicated state of schedules, by applying commands to one state machine."""

import io
import random

import pytest

from raft.encoding.values import dump_value
from raft.shared.fsm.commands import (
    RemoveSchedule,
    RemoveWorker,
    RenewWorker,
    ReportDueTime,
    RetryRun,
    StopRun,
    encode,
)
from raft.shared.fsm.machine import SharedFSM
from raft.shared.fsm.retired import StartScheduledRun
from tests.integration.shared.tables import SECOND, Machine, packed

HOUR = 3600 * SECOND
LONG = 10**9 * SECOND
YEAR = 8760  # hours
ORIGIN = 500_000  # hours since the epoch


class Hourly(Machine):
    """A state machine of version 4 with an hourly function `f`. Times are hours since `ORIGIN`."""

    def __init__(self):
        super().__init__()
        self.table.use(4)
        self.join(-1)

    def join(self, worker, session="n1/1-aa"):
        self.apply(encode(RenewWorker(worker, "me", {"f": 1}, LONG, 0, [])), session=session)

    def send(self, command):
        return self.apply(encode(command))

    def due(self, hour, *, now=None, text="hourly", old=False, worker=-1, **options):
        """Report a due time, with the leader's clock at that time or at `now`."""
        at = (ORIGIN + hour) * HOUR
        self.now = at if now is None else round((ORIGIN + now) * HOUR)
        fields = "f", text, str(hour), dump_value([[], {}, at / 1e9]), at
        if old:
            return self.apply(encode(StartScheduledRun(*fields)), session="n2/1-bb")
        options = {"priority": 0, "overlap": False} | options
        return self.send(ReportDueTime(*fields, at + HOUR, "UTC", worker=worker, **options))

    def claim(self):
        found = self.do("next", -1, None)
        return self.run(found[0]) if isinstance(found, list) else None

    def sleep(self):
        """Let the next ready run begin and wait, and return it."""
        run = self.claim()
        self.report(run, "waiting", None, awaits="go", alarm="wait")
        return run

    def finish(self, run):
        self.do("answer", run.number, "go", b"")
        self.report(self.claim(), "done", LONG)

    def serve(self, *hours, **options):
        """Report due times, and return those that started a run. The runs leave no id behind."""
        started = []
        for hour in hours:
            self.due(hour, **options)
            while run := self.claim():
                started.append(int(run.id))
                self.report(run, "done", 0)
        return started

    def states(self):
        return {int(run.id): run.state for run in self.table.runs.store.runs.values()}

    def schedules(self):
        return {each["text"]: each for each in self.ask("schedules")}


@pytest.fixture
def machine():
    machine = Hourly()
    machine.due(0)
    return machine


def test_a_new_schedule_is_stored_and_starts_no_run(machine):
    assert machine.states() == {}
    assert machine.ask("schedules") == [
        {
            "function": "f",
            "text": "hourly",
            "zone": "UTC",
            "next_due": (ORIGIN + 1) * 3600,
            "held_since": None,
            "workers": [-1],
        }
    ]


def test_an_early_report_changes_nothing(machine):
    assert machine.due(1, now=0.5) == HOUR // 2
    assert machine.schedules()["hourly"]["next_due"] == (ORIGIN + 1) * 3600


def test_a_late_report_changes_nothing(machine):
    assert machine.serve(2) == [2]
    assert machine.serve(1, now=2) == []
    assert machine.schedules()["hourly"]["next_due"] == (ORIGIN + 3) * 3600


@pytest.mark.parametrize("old", [False, True], ids=["new worker", "old worker"])
def test_one_run_waits_for_the_previous_run_and_serves_all_missed_times(machine, old):
    machine.due(1)
    first = machine.sleep()
    for hour in (2, 3, 4):
        machine.due(hour, old=old)
        machine.due(hour)

    assert machine.states() == {1: "waiting", 2: "waiting"}
    assert machine.claim() is None
    machine.finish(first)
    assert machine.states() == {1: "done", 2: "ready"}


def test_cancelling_the_queued_run_lets_no_later_run_overlap(machine):
    machine.due(1)
    machine.sleep()
    machine.due(2)
    machine.send(StopRun(max(machine.table.runs.store.runs), b"", "cancelled", LONG))
    machine.due(3)

    assert machine.states() == {1: "waiting", 2: "failed", 3: "waiting"}


def test_a_run_waits_for_the_last_step_of_a_cancelled_run(machine):
    machine.due(1)
    first = machine.claim()
    machine.due(2)
    machine.send(StopRun(first.number, b"", "cancelled", LONG))

    assert machine.claim() is None
    machine.do("note", first.number, first.version, 0, "step", b"")
    assert machine.claim().id == "2"


def test_a_run_waits_for_a_repeated_run(machine):
    machine.due(1)
    first = machine.claim()
    machine.report(first, "failed", LONG)
    machine.serve(2)
    machine.send(RetryRun(first.number, None))
    machine.sleep()
    machine.due(3)

    assert machine.states() == {1: "waiting", 3: "waiting"}


def test_a_run_waits_for_that_of_a_former_schedule(machine):
    machine.due(1)
    machine.sleep()
    machine.due(1, text="other")
    machine.due(2, text="other")

    assert machine.states() == {1: "waiting", 2: "waiting"}


def test_a_run_does_not_wait_for_one_that_was_started_by_hand(machine):
    machine.do("start", "f", "-1", b"", dump_value([[], {}]), 0, 0, 0, 0)
    machine.sleep()
    machine.due(1)

    assert machine.states() == {-1: "waiting", 1: "ready"}


def test_with_overlap_a_run_begins_while_the_previous_one_waits(machine):
    machine.due(1, overlap=True)
    machine.sleep()
    machine.due(2, overlap=True)
    machine.due(3, overlap=True)

    assert machine.states() == {1: "waiting", 2: "ready"}


@pytest.mark.parametrize("old", [False, True], ids=["new worker", "old worker"])
def test_a_scheduled_run_has_the_priority_of_its_schedule(machine, old):
    machine.due(0, priority=7)
    machine.due(1, priority=7, old=old)

    assert machine.claim().priority == 7


# ---- deployments ----


def test_one_run_makes_up_for_an_outage(machine):
    machine.send(RemoveWorker(-1))
    machine.join(-1)

    assert machine.serve(5, 5, 6) == [5, 6]


def test_an_upgraded_worker_makes_up_for_the_times_since_the_last_old_report():
    machine = Hourly()

    assert machine.serve(0, 1, old=True) + machine.serve(1, 5) == [1, 5]


def test_an_old_worker_keeps_a_schedule_from_being_removed(machine):
    machine.join(-2, session="n2/1-bb")
    machine.due(1, old=True)
    machine.send(RemoveWorker(-1))

    assert machine.send(RemoveSchedule("f")) is False
    assert machine.schedules()["hourly"]["next_due"] is None


def test_a_replaced_schedule_that_comes_back_makes_up_nothing(machine):
    machine.send(RemoveWorker(-1))
    machine.due(0, text="other", worker=-2)
    machine.join(-1)

    assert machine.serve(5, 6) == [6]
    assert list(machine.schedules()) == ["hourly"]


def test_a_schedule_that_an_old_worker_replaced_makes_up_nothing():
    machine = Hourly()
    machine.due(0, old=True)
    machine.due(1, old=True, text="other")

    assert machine.serve(5, 6) == [6]


def test_two_schedules_both_go_on_while_each_has_a_worker(machine):
    machine.join(-2)
    machine.due(0, text="other", worker=-2)

    assert machine.serve(1) + machine.serve(2, text="other", worker=-2) == [1, 2]
    assert machine.serve(3) == [3]


def test_a_removed_schedule_that_comes_back_makes_up_nothing(machine):
    assert machine.send(RemoveSchedule("f")) is False
    machine.send(RemoveWorker(-1))
    assert [machine.send(RemoveSchedule("f")) for _ in range(2)] == [True, None]
    assert machine.ask("functions") == machine.ask("sizes")["keys"] == {}

    machine.join(-1)
    assert machine.serve(5, 6) == [6]


# ---- clocks ----


def test_a_clock_that_goes_back_repeats_no_due_time(machine):
    assert machine.serve(1, 2, 3, 0, 1, 2, 3, 4) == [1, 2, 3, 4]


def test_a_schedule_goes_on_after_a_clock_was_far_ahead(machine):
    assert machine.serve(1, YEAR, YEAR + 1, 1, 2, 3) == [1, YEAR, YEAR + 1, 2, 3]


def test_many_outages_do_not_hide_that_a_clock_was_far_ahead(machine):
    machine.serve(*range(2, 100, 2), *range(YEAR, YEAR + 100, 2))

    assert machine.serve(2, 4, 96, 98, 99, 100) == [99, 100]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_no_due_time_starts_twice_and_a_restored_server_agrees(seed):
    rng, steady, restoring = random.Random(seed), Hourly(), Hourly()
    hour, started = 0, []
    for _ in range(200):
        hour += rng.choice([0, 1, 1, 1, 2, 30, -1, -7])
        old = bool(started) and rng.random() < 0.3
        served = steady.serve(hour, old=old)
        assert restoring.serve(hour, old=old) == served
        started += served
        snapshot, restoring.table = packed(restoring.table), SharedFSM()
        restoring.table.use(4)
        restoring.table.restore(io.BufferedReader(io.BytesIO(snapshot)))

    assert len(started) == len(set(started)) > 50
    assert packed(restoring.table) == packed(steady.table)


# ---- metrics ----


def test_the_metrics_count_from_the_due_time_of_a_schedule_without_a_worker(machine):
    machine.send(RemoveWorker(-1))
    stats = machine.table.functions()["f"]

    assert (stats["workers"], stats["ready_since"]) == (0, (ORIGIN + 1) * 3600)


def test_the_metrics_count_from_the_start_of_a_run_that_is_held_up(machine):
    machine.due(1)
    machine.sleep()
    machine.due(2)
    machine.due(3)

    assert machine.table.functions()["f"]["ready_since"] == (ORIGIN + 2) * 3600
