"""`current_run()`, and its fields in log records."""

import asyncio
import io
import json
import logging

import pytest

from raft.cli.output import JSONFormatter
from raft.contrib.logs import RunFilter
from raft.shared import CurrentRun, current_run, sleep, step, wait_for
from tests.integration.shared.replay_driver import Driver


@pytest.fixture
def driver():
    return Driver()


def test_a_step_knows_its_run_its_name_and_its_try(driver):
    seen, (_, fail) = [], driver.steps()

    async def inner():
        await asyncio.sleep(0)
        seen.append(current_run())

    def charge():
        step(inner)
        fail("card", 1)

    def sell():
        step.using(tries=2)(charge)
        seen.append(current_run())

    driver.start(sell).cancel()
    driver.run = driver._function.using(id="order 17").start()
    driver.finish()

    run = "f", driver.run.number, "order 17"
    assert seen == [CurrentRun(*run, "charge", 1), CurrentRun(*run, "charge", 2), CurrentRun(*run)]
    assert current_run() is None


def test_a_direct_call_is_a_run_without_a_number(driver):
    seen, (_, fail) = [], driver.steps()

    def charge():
        seen.append(current_run())
        fail("card", 1)

    @driver.shared.durable
    def sell():
        step.using(tries=2)(charge)
        return current_run()

    assert sell() == CurrentRun("sell", 0)
    assert seen == [CurrentRun("sell", 0, "", "charge", each) for each in (1, 2)]


def test_is_replaying_is_false_exactly_once_at_each_line(driver):
    new, (act, fail) = [], driver.steps()

    def note(line):
        if not current_run().is_replaying:
            new.append(line)

    def sell():
        note(1)
        wait_for("go")
        note(2)
        step(fail, "card", 2)
        note(3)
        sleep(1)
        note(4)
        step(act, "mail")
        note(5)
        wait_for("approved")
        note(6)

    run = driver.start(sell)
    for answer in "go", "approved":
        driver.finish()
        run.answer(answer)

    assert (driver.finish().state, new) == ("done", [1, 2, 3, 4, 5, 6])


def test_the_retry_of_a_function_without_steps_is_no_replay(driver):
    seen = []

    def task():
        seen.append((current_run().try_number, current_run().is_replaying))
        raise ConnectionError

    driver.execute(task, tries=2)

    assert seen == [(1, False), (2, False)]


@pytest.mark.parametrize("drop_replays", [False, True])
def test_log_records_get_the_fields_and_keep_those_of_extra(driver, drop_replays):
    log, handler = logging.Logger("shop"), logging.StreamHandler(io.StringIO())  # noqa: LOG001
    names = "function", "id", "step", "try", "is_replaying"
    handler.setFormatter(logging.Formatter("|".join(f"%(run_{name})s" for name in names)))
    handler.addFilter(RunFilter(drop_replays=drop_replays))
    log.addHandler(handler)

    def sell():
        log.info("begun")
        step(log.info, "charging", extra={"run_id": "mine"})
        sleep(1)

    driver.execute(sell)
    log.info("outside")

    replayed = [] if drop_replays else ["f|||1|True"]
    lines = handler.stream.getvalue().splitlines()
    assert lines == ["f|||1|False", "f|mine|info|1|False", *replayed, "|||0|False"]


def test_the_json_log_of_a_worker_has_the_fields_only_inside_a_run(driver):
    def line():
        return json.loads(JSONFormatter().format(logging.makeLogRecord({})))

    assert driver.execute(lambda: step(line)).result["run_step"] == "line"
    assert "run_step" not in line()
