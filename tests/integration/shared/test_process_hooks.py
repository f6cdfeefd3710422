"""Test what durable functions install in the interpreter, and what new threads inherit."""

import asyncio
import contextvars
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft.shared import StepError, step, step_key
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.fresh


def run_python(program):
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize("module", ["flask", "django.apps"])
def test_importing_a_web_integration_installs_no_hook(module):
    pytest.importorskip(module)
    run_python(f"""
import gc, sys, threading, {module}
hooks = lambda: [*gc.callbacks, *sys.meta_path, threading.Thread.start]
before = hooks()
import raft.contrib.{module}
assert hooks() == before
""")


@pytest.mark.slow
def test_the_callback_of_the_collector_is_removed_before_the_interpreter_ends():
    run_python("""
import atexit, gc, sys
atexit.register(lambda: gc.callbacks and print(gc.callbacks, file=sys.stderr))
from raft.shared import Shared
Shared().durable(name="task")(lambda: None)
assert gc.callbacks
""")


async def async_key():
    return step_key()


@pytest.mark.parametrize("read_key", [step_key, lambda: asyncio.run(async_key())])
def test_a_pool_has_the_key_of_a_step_only_if_it_is_given_the_context(read_key):
    def charge():
        assert isinstance(pool.submit(read_key).exception(), StepError)
        assert pool.submit(contextvars.copy_context().run, read_key).result() == step_key()
        assert asyncio.run(asyncio.to_thread(read_key)) == step_key()

    def sell():
        step(charge)
        step(charge)

    with ThreadPoolExecutor(1) as pool:
        assert Driver().execute(sell).state == "done"


def test_a_thread_of_a_step_inherits_the_variables_of_the_application_as_usual():
    tenant = contextvars.ContextVar("tenant", default="none")

    def read_on_thread():
        tenant.set("ada")
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(tenant.get).result()

    def task():
        return step(read_on_thread)

    inherits = sys.flags.thread_inherit_context
    assert Driver().execute(task).result == ("ada" if inherits else "none")


def test_inner_steps_on_several_threads_get_different_keys():
    def read_keys():
        return [step(step_key) for _ in range(2000)]

    def count_keys():
        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(contextvars.copy_context().run, read_keys) for _ in range(4)]
        return len({key for each in calls for key in each.result()})

    def task():
        return step(count_keys)

    assert Driver().execute(task).result == 8000


@pytest.mark.slow
def test_a_forked_worker_does_not_pass_for_its_predecessor():
    run_python("""
import os
from raft.shared.durable.worker.workers import _process_id

before = _process_id()
if not os.fork():
    os._exit(_process_id() == before)
assert os.wait()[1] == 0
""")
