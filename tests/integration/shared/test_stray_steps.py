"""Test steps that are called on a thread which a durable function has started."""

import contextvars
import logging
import multiprocessing
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import pytest

from raft.shared import StepError, step, step_key
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")


def in_pool():
    with ThreadPoolExecutor(2) as pool:
        pool.submit(step, int)
        pool.submit(step.using(tries=2), int)


def in_threads():
    threads = [threading.Thread(target=step, args=[int]) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def in_helper():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: step(int))


@pytest.mark.parametrize("function", [in_pool, in_threads])
def test_a_step_that_is_the_target_of_a_thread_is_logged_and_not_executed(function, caplog):
    info = Driver().execute(function)

    assert (info.state, list(info.steps)) == ("done", [])
    assert caplog.text.count("call was not executed") == 2


def test_reading_the_future_of_such_a_step_fails_the_run():
    def function():
        with ThreadPoolExecutor(1) as pool:
            pool.submit(step, int).result()

    info = Driver().execute(function)

    assert (info.state, type(info.result)) == ("failed", StepError)
    assert "start them inside a step" in str(info.result)


def test_a_step_in_a_helper_that_may_catch_the_error_is_logged(caplog):
    assert Driver().execute(in_helper).state == "done"
    assert [each.levelname for each in caplog.records if "not executed" in each.message] == [
        "ERROR"
    ]


def test_a_thread_of_other_code_does_not_fail_a_run():
    with ThreadPoolExecutor(1) as foreign:
        holder = {"wait": lambda: foreign.submit(step, int).exception()}

        def function():
            with ThreadPoolExecutor(1) as pool:
                pool.submit(contextvars.copy_context().run, step, int).result()
                holder["wait"]()

        assert Driver().execute(function).state == "done"


@pytest.mark.parametrize("function", [in_pool, in_threads, in_helper])
def test_check_replay_reports_the_step(function):
    with pytest.raises(ReplayError, match="start them inside a step"):
        check_replay(function)


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_direct_call_on_a_thread_of_a_run_warns_that_nothing_is_recorded(caplog, is_in_step):
    driver = Driver()
    bill = driver.shared.durable(lambda: step(int), name=f"bill {is_in_step}")

    def bill_in_pool():
        with ThreadPoolExecutor(1) as pool:
            return [pool.submit(bill).result() for _ in range(2)]

    bill_in_pool()
    assert not caplog.text
    driver.execute((lambda: step(bill_in_pool)) if is_in_step else bill_in_pool)
    assert caplog.text.count("its steps are not recorded") == 1


def in_fork(function):
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(function).result(30)


def step_without_key():
    return step(abs, -1)


def step_with_key():
    return step(step_key)


forks = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


@forks
def test_a_process_that_the_function_has_forked_cannot_call_a_step():
    info = Driver().execute(lambda: in_fork(step_without_key))

    assert (info.state, list(info.steps)) == ("failed", [])
    assert "Use the process pool inside a step" in info.why


@forks
def test_an_inner_step_in_a_process_pool_runs_but_has_no_key():
    assert Driver().execute(lambda: step(in_fork, step_without_key)).result == 1
    assert "same keys" in Driver().execute(lambda: step(in_fork, step_with_key)).why


@forks
def test_a_forked_process_that_reads_the_key_of_its_step_logs_a_warning(tmp_path):
    logger, handler = logging.getLogger("raft"), logging.FileHandler(tmp_path / "log")
    logger.addHandler(handler)
    try:
        assert Driver().execute(lambda: step(in_fork, step_key)).result.endswith("-in_fork-1")
    finally:
        logger.removeHandler(handler)
        handler.close()

    assert "the step that forked it" in (tmp_path / "log").read_text()
