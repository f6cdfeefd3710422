"""Test steps that are called on a thread which a durable function has started."""

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft.shared import StepError, step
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
def test_a_step_that_is_the_target_of_a_thread_fails_its_run(function):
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
