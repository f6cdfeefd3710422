"""Test how schedules are written, and how workers follow them."""

import inspect
import logging
import queue
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from freezegun import freeze_time

from raft.encoding.values import dump_value
from raft.errors import InvalidConfigError
from raft.shared import Shared, SharedMachine, wait_for
from raft.shared.durable.handles import list_runs
from raft.shared.durable.worker import scheduler
from raft.shared.durable.worker.schedules import Schedule, takes_due_time
from raft.testing.cluster import Cluster
from raft.testing.cluster import wait_for as until
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 20.0  # seconds
BERLIN = ZoneInfo("Europe/Berlin")


def due_times(cron, begin="2030-01-01", count=40):
    """Return the next due times in Berlin."""
    schedule, times = Schedule(None, cron, BERLIN), []
    at = datetime.fromisoformat(begin).replace(tzinfo=BERLIN).timestamp()
    for _ in range(count):
        at = schedule.previous_and_next(at)[1]
        assert schedule.previous_and_next(at)[0] == at
        times.append(datetime.fromtimestamp(at, BERLIN).isoformat())
    return times


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("@hourly", "0 * * * *"),
        ("@daily", "0 0 * * *"),
        (" @Midnight ", "0 0 * * *"),
        ("@weekly", "0 0 * * sun"),
        ("@monthly", "0 0 1 * *"),
        ("@yearly", "0 0 1 1 *"),
        ("0 12 ? * MON", "0 12 * * 1"),
        ("0 12 15 * ?", "0 12 15 * *"),
        ("0 0 12 ? * MON#2", "0 12 * * 1#2"),
        ("0 9 * * SAT-SUN", "0 9 * * 6,0"),
        ("0 9 * * fri-mon", "0 9 * * 5,6,0,1"),
        ("0 9 * * Monday-Wednesday,thurs", "0 9 * * 1-4"),
        ("0 9 * * 7-1", "0 9 * * 0,1"),
        ("0 9 1 nov-february *", "0 9 1 11,12,1,2 *"),
        ("0 22-3/2 * * *", "0 22,0,2 * * *"),
    ],
)
def test_a_cron_line_means_what_it_means_elsewhere(written, meant):
    assert due_times(written) == due_times(meant)


@pytest.mark.parametrize(
    ("cron", "advice"),
    [
        ("@reboot", "aliases are @yearly"),
        ("@every 5m", r"write every=timedelta\(minutes=5\)"),
        ("CRON_TZ=Europe/Berlin 0 3 * * *", 'as in zone="Europe/Berlin"'),
        ("0 0 12 * * ? 2030", "leave out any year"),
        ("0 12 * * ? *", r'write "0 12 \* \* \?"'),
        ("0 0 12 ? * 2", "write the weekday's name"),
        ("0 3 * *", "only 4 of five fields"),
        ("0 25-2 * * *", "Bad hour"),
        ("61 0 3 * * *", "Bad second"),
        ("0 3 * * monkey", "Bad day-of-week"),
        (5, "Expected minute, hour"),
    ],
)
def test_an_unsupported_cron_line_says_what_to_write(cron, advice):
    with pytest.raises(InvalidConfigError, match=advice):
        Schedule(None, cron, "UTC")


def test_the_first_of_six_fields_is_the_second():
    assert [each[11:19] for each in due_times("15,45 */2 * * * *", count=4)] == [
        "00:00:15",
        "00:00:45",
        "00:02:15",
        "00:02:45",
    ]


@pytest.mark.parametrize(
    ("day", "times"),
    [
        ("2027-03-28", ["2027-03-28T03:00:10+02:00", "2027-03-29T02:30:10+02:00"]),
        ("2027-10-31", ["2027-10-31T02:30:10+02:00", "2027-11-01T02:30:10+01:00"]),
    ],
)
def test_six_fields_are_due_once_in_nights_when_clocks_change(day, times):
    assert due_times("10 30 2 * * *", day, 2) == times


@pytest.mark.parametrize(
    ("cron", "level", "reading"),
    [
        ("0 30 2 * * *", logging.INFO, "second=0 minute=30 hour=2 day=* month=* weekday=*"),
        ("* * * * * */5", logging.WARNING, "second=* minute=* hour=* day=* month=* weekday=*/5"),
    ],
)
def test_six_fields_log_how_they_were_read(caplog, cron, level, reading):
    with caplog.at_level(logging.INFO, "raft"):
        Schedule(None, cron, "UTC")

    (record,) = [each for each in caplog.records if "six fields" in each.getMessage()]
    assert record.levelno == level
    assert reading in record.getMessage()


def test_objects_give_the_same_schedule_as_numbers_and_names():
    assert Schedule(timedelta(hours=1), "", UTC).text == Schedule(3600, "", "UTC").text
    assert Schedule(None, "0 3 * * *", BERLIN).text == "0 3 * * * Europe/Berlin"


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"every": timedelta(0)}, "above 0"),
        ({"every": 1, "zone": timezone(timedelta(hours=2))}, 'a name such as "Europe/Berlin"'),
        ({"every": 1, "priority": "high"}, "whole number"),
        ({"priority": 5}, r"f\.using\(priority=5\)"),
        ({"overlap": True}, "need every= or cron="),
    ],
)
def test_a_wrong_option_says_what_to_write(options, advice):
    with pytest.raises(InvalidConfigError, match=advice):
        Shared().durable(lambda: None, name="f", **options)


@pytest.mark.parametrize(
    ("function", "is_taken"),
    [
        (lambda: 0, False),
        (lambda at: 0, True),
        (lambda at=None: 0, True),
        (lambda due=0: 0, True),
        (lambda *args: 0, True),
        (lambda dry_run=False: 0, False),
        (lambda limit=100: 0, False),
        (lambda table="orders": 0, False),
        (lambda folders=("a", "b"): 0, False),
        (lambda older_than=timedelta(days=30): 0, False),
    ],
)
def test_an_option_keeps_its_default_instead_of_the_due_time(function, is_taken):
    assert takes_due_time(inspect.signature(function)) is is_taken


# ---- workers ----


@pytest.fixture
def node():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield cluster.leader().node


@pytest.fixture
def shared(node):
    shared = Shared(node, timeout=WAIT_TIMEOUT)
    yield shared
    shared.close()


def stored(shared):
    return shared._parts.query_runs("schedules")


def runs(shared):
    return list_runs(shared._parts, "f", "", 100)


def is_reported(shared):
    return "schedules/f" in shared.sizes()["keys"]


def test_a_run_gets_the_priority_and_keeps_an_option(shared):
    seen = queue.Queue()
    shared.durable(lambda dry_run=False: seen.put(dry_run), name="f", every=0.1, priority=3)
    with shared.work(1):
        assert seen.get(timeout=WAIT_TIMEOUT) is False

    assert {run.priority for run in runs(shared)} == {3}


@pytest.mark.parametrize("options", [{"overlap": True}, {"most": 2}])
def test_runs_overlap_if_the_function_allows_it(shared, options):
    shared.durable(lambda: wait_for("go"), name="f", every=0.1, **options)
    with shared.work(1):
        until(lambda: sum(bool(run.began) for run in runs(shared)) > 1, WAIT_TIMEOUT)


def test_a_run_begins_only_after_the_previous_one_has_ended(shared, monkeypatch):
    checks, check = queue.Queue(), scheduler.Scheduler.check
    monkeypatch.setattr(
        scheduler.Scheduler, "check", lambda self, now: (check(self, now), checks.put(now))[0]
    )
    shared.durable(lambda: wait_for("go"), name="f", every=0.1)
    with shared.work(1):
        until(lambda: any(run.why == "waits for answer go" for run in runs(shared)), WAIT_TIMEOUT)
        (first,) = (run for run in runs(shared) if run.began)
        while checks.get(timeout=WAIT_TIMEOUT) < first.since.timestamp() + 0.3:
            pass
        shared.run(first.number).answer("go")
        until(lambda: sum(bool(run.began) for run in runs(shared)) == 2, WAIT_TIMEOUT)

    (second,) = (run for run in runs(shared) if run.began and run.number != first.number)
    assert second.began >= shared.run(first.number).look().since
    assert stored(shared)


def test_a_worker_without_the_schedule_removes_it_so_nothing_is_made_up(shared):
    hours = queue.Queue()

    def hourly(due=None):
        hours.put(due.hour)

    def deploy(**options):
        shared.durable(hourly, name="f", **options)
        return shared.work(1)

    with freeze_time("2040-01-01") as clock:
        with deploy(every=3600):
            until(lambda: stored(shared), WAIT_TIMEOUT)
        with deploy():
            until(lambda: not stored(shared), WAIT_TIMEOUT)
        clock.tick(5 * 3600)
        with deploy(every=3600):
            until(lambda: stored(shared), WAIT_TIMEOUT)
            clock.tick(3600)
            assert hours.get(timeout=WAIT_TIMEOUT) == 6


@pytest.mark.parametrize(
    ("tenant", "every", "is_lost"), [("a", 60, False), ("b", 60, True), ("a", 90, True)]
)
def test_a_definition_that_replaces_a_schedule_logs_a_warning(caplog, tenant, every, is_lost):
    def define(tenant, every):
        shared.durable(lambda: tenant, name="report", every=every)

    shared = Driver().shared
    define("a", 60)
    define(tenant, every)
    assert ("whose schedule will not run" in caplog.text) == is_lost


def test_a_keyword_only_parameter_called_due_gets_the_due_time():
    function = Driver().shared.durable(lambda *, due=None: due, name="report", every=60)
    assert function.prepare(dump_value([[], {}, 60]))() == datetime.fromtimestamp(60, UTC)


@pytest.mark.timeout(20)
@pytest.mark.parametrize("cron", ["*/30 * * * *", "*/30 * * * sun", "30 */2 * * *", "30 2 * * *"])
@pytest.mark.parametrize("day", ["2040-03-25", "2040-10-28"])
def test_freezegun_does_not_change_the_due_times_around_a_change_of_the_clocks(cron, day):
    midnight = datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp()

    def around():
        moments = (midnight + 1200 * count for count in range(-12, 12))
        return [Schedule(None, cron, BERLIN).previous_and_next(each) for each in moments]

    expected = around()
    with freeze_time(day):
        assert around() == expected
