"""Test `step.using`, mocks as steps, and the function's side of `cancel`."""

import asyncio
from unittest import mock

import pytest

from raft.errors import InvalidConfigError
from raft.shared import Shared, SharedMachine, changed, sleep, step, wait_for
from raft.shared.durable.replay.findings import failing_step
from raft.shared.fsm.commands import RemoveWorker, RenewWorker
from raft.testing.cluster import Cluster
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow


@pytest.fixture
def driver():
    return Driver()


@pytest.fixture
def act(driver):
    return driver.steps()[0]


@pytest.fixture
def fail(driver):
    return driver.steps()[1]


# ---- step.using ----


@pytest.mark.parametrize(("failures", "after"), [(3, []), (9, ["refund"])])
def test_the_function_sees_the_error_only_after_the_last_try(driver, act, fail, failures, after):
    def function():
        try:
            step.using(tries=4)(fail, "book", failures)
        except ConnectionError:
            step(act, "refund")

    assert driver.execute(function, tries=1).state == "done"
    assert driver.acts == ["book"] * 4 + after
    assert len(set(driver.keys[:4])) == 1


@pytest.mark.parametrize(
    "final", [KeyError, (OSError, KeyError), lambda error: error.args == ("charge",)]
)
def test_a_final_error_fails_the_run_at_once(driver, fail, final):
    info = driver.execute(lambda: step.using(final=final)(fail, "charge", 9, KeyError))

    assert (info.state, failing_step(info), driver.acts) == ("failed", "1 fail", ["charge"])


def test_repeat_gives_the_step_all_its_tries_again(driver, fail):
    assert driver.execute(lambda: step.using(tries=3)(fail, "book", 5)).state == "failed"
    assert driver.run.repeat()

    assert (driver.finish().state, len(driver.acts)) == ("done", 6)


def test_the_pause_of_a_step_doubles(driver, fail):
    driver.start(lambda: step.using(pause=100)(fail, "book", 9))
    for seconds in (100, 200, 400):
        assert failing_step(driver.attempt()) == "1 fail"
        pause = (driver.record.due - driver.fsm.keyspace.clock.now) / 1e9
        assert 0.79 * seconds < pause < 1.21 * seconds


def test_tries_survive_a_worker_that_stops_and_one_with_other_code(driver, act, fail):
    def function():
        step(act, "first")
        return step.using(tries=5)(fail, "book", 4)

    driver.start(function, tries=1)
    driver.attempt()
    driver.attempt(stop_after=1)
    driver.attempt()
    driver.deploy(lambda: step(int), tries=1)
    assert "other code" in driver.attempt().why
    driver.deploy(function, tries=1)

    assert driver.finish().result == "book"


def test_a_timeout_ends_each_try_of_an_async_step(driver):
    async def hang():
        driver.acts.append("try")
        await asyncio.Event().wait()

    info = driver.execute(lambda: step.using(tries=2, timeout=0.01)(hang))

    assert (type(info.result), driver.acts) == (TimeoutError, ["try", "try"])


def test_a_direct_call_retries_without_pauses(driver, fail):
    function = Shared().durable(lambda: step.using(tries=3, pause=999)(fail, "a", 2), name="using")

    assert (function(), len(driver.acts), len(set(driver.keys))) == ("a", 3, 1)


@pytest.mark.parametrize(
    "options", [{"tries": 0}, {"pause": -1}, {"timeout": 0}, {"final": [OSError]}, {"final": int}]
)
def test_wrong_options_are_refused(options):
    with pytest.raises(InvalidConfigError, match=f"{next(iter(options))} must be"):
        step.using(**options)


def test_a_finally_around_a_wait_may_use_options_and_waits(driver, act):
    def function():
        careful = step.using(tries=9)
        try:
            sleep(1)
        finally:
            careful(act, "first")
            sleep(1)
            step.using(tries=2)(act, "second")

    Shared().durable(function, name="careful cleanup")

    assert (driver.execute(function).state, driver.acts) == ("done", ["first", "second"])


# ---- mocks ----


def charge():
    raise AssertionError("not mocked")


@pytest.mark.parametrize(("options", "result"), [({}, None), ({"return_value": 7}, 7)])
def test_a_patched_step_has_the_name_of_what_it_replaces(driver, options, result):
    with mock.patch(f"{__name__}.charge", **options):
        info = driver.execute(lambda: [step(charge), step(mock.Mock(return_value=1))])

    assert info.result == [result, 1]
    assert [each.name for each in info.steps] == ["1 charge", "2 mock"]


# ---- cancel ----


def test_a_cancelled_run_records_its_last_step(driver, act):
    def pay():
        driver.run.cancel()
        return "paid"

    info = driver.execute(lambda: [step(pay), step(act, "ship")])

    assert (info.why, driver.acts) == ("the run was cancelled", [])
    assert [each.result for each in info.steps] == ["paid"]


def test_cleanup_runs_once_and_a_late_answer_does_not_move_the_cancellation(driver, act, fail):
    def function():
        try:
            wait_for("paid")
            return "paid"
        except asyncio.CancelledError:
            sleep(60)
            raise
        finally:
            step(fail, "release", 1)

    driver.execute(function)
    driver.run.cancel(cleanup=True)
    driver.run.answer("paid")

    assert (driver.finish().why, driver.acts) == ("the run was cancelled", ["release"] * 2)


def test_a_cancel_during_a_step_does_not_skip_the_cleanup_after_it(driver, act):
    def work():
        driver.run.cancel(cleanup=True)

    def function():
        wait_for("go")
        try:
            step(work)
        finally:
            step(act, "release")
        step(act, "next")

    driver.start(function).answer("go")

    assert (driver.finish().why, driver.acts) == ("the run was cancelled", ["release"])


def test_a_cancelled_run_returns_to_its_place_in_changed_code(driver, act):
    def function():
        if changed("check"):
            step(act, "check")
        try:
            wait_for("paid")
        finally:
            step(act, "release")

    driver.execute(lambda: wait_for("paid"))
    driver.deploy(function)
    driver.run.cancel(cleanup=True)

    assert (driver.finish().state, driver.acts) == ("failed", ["release"])


def test_a_cancel_does_not_execute_a_plain_task_that_waits_for_its_retry(driver):
    driver.start(lambda: driver.acts.append("try") or 1 / 0)
    driver.attempt()
    driver.run.cancel(cleanup=True)

    assert (driver.finish().why, driver.acts) == ("the run was cancelled", ["try"])


# ---- locks ----


def test_a_lock_around_a_wait_is_reported_and_entered_again(driver):
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        locks = Shared(cluster.leader().node, timeout=20)

        def function():
            with locks.lock("stock"):
                sleep(1)

        assert (driver.execute(function).state, driver.kinds()) == ("done", ["lock"])
        locks.close()


# ---- crashes ----


def crash(driver):
    driver.claim()
    driver._send(RemoveWorker(-1))
    driver._send(RenewWorker(-1, "", {"f": 0}, 10**18, 0, []))


def test_a_crash_in_the_last_try_of_a_step_raises_and_lets_the_cleanup_run(driver, act):
    def function():
        try:
            step.using(tries=1)(act, "pay")
        finally:
            step(act, "release")

    driver.start(function)
    crash(driver)
    info = driver.finish()

    assert (info.state, failing_step(info), driver.acts) == ("failed", "1 act", ["release"])
    assert "the worker process ended" in info.why


def test_crashes_and_errors_add_up_to_the_tries_of_a_step(driver, fail):
    driver.start(lambda: step.using(tries=5)(fail, "book", 9), tries=9)
    for _ in range(2):
        crash(driver)
        driver.attempt()

    assert (driver.finish().state, len(driver.acts)) == ("failed", 3)


def test_repeat_executes_a_step_whose_last_try_has_crashed(driver, act):
    driver.start(lambda: step.using(tries=1)(act, "pay"))
    crash(driver)
    assert (driver.finish().state, driver.acts) == ("failed", [])
    driver.run.repeat()

    assert driver.finish().result == "pay"


def test_a_crash_does_not_count_for_the_next_step(driver, act):
    driver.start(lambda: [step(act, "reserve"), step.using(tries=1)(act, "pay")])
    crash(driver)

    assert driver.finish().result == ["reserve", "pay"]


def test_a_crash_in_the_last_try_of_the_function_says_that_cleanup_was_skipped(driver, act):
    def function():
        try:
            step(act, "pay")
        finally:
            step(act, "release")

    driver.start(function, tries=1)
    crash(driver)

    assert "Cleanup steps were skipped" in str(driver.finish().result)
    assert driver.acts == []


def test_a_failure_during_a_cancel_is_no_crash_of_the_cleanup_step(driver, act):
    def pay():
        driver.run.cancel(cleanup=True)
        raise ConnectionError

    def function():
        try:
            step(pay)
        finally:
            step.using(tries=1)(act, "release")

    assert (driver.execute(function).state, driver.acts) == ("failed", ["release"])
