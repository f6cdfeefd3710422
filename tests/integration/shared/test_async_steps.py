"""Test the event loop of async steps, through direct calls that need no node."""

import asyncio
import multiprocessing
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from types import SimpleNamespace

import pytest

from raft.shared.durable.worker import async_steps
from raft.shared.durable.worker.async_steps import run_async_step

TIMEOUT = 20.0  # seconds


@pytest.fixture(autouse=True)
def patient_start(monkeypatch):
    """Keep a busy machine from looking like a blocked loop."""
    monkeypatch.setattr(async_steps, "_START_TIMEOUT", TIMEOUT)


async def current_loop():
    return asyncio.get_running_loop()


@pytest.mark.parametrize("is_debugging", [False, True])
def test_a_step_and_its_tasks_keep_the_callers_thread(is_debugging):
    async def thread_after_waits():
        await asyncio.sleep(0.001)
        await asyncio.to_thread(int)
        return threading.current_thread()

    async def threads():
        asyncio.get_running_loop().set_debug(is_debugging)
        try:
            return {threading.current_thread(), *await asyncio.gather(thread_after_waits())}
        finally:
            asyncio.get_running_loop().set_debug(False)

    def keeps_thread(_):
        return run_async_step(threads()) == {threading.current_thread()}

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(keeps_thread, range(8)))
    assert keeps_thread(0)


def test_an_abandoned_async_generator_is_closed_on_the_loop():
    async def abandon():
        is_closed = asyncio.Event()

        async def numbers():
            try:
                yield 1
            finally:
                await asyncio.sleep(0)
                is_closed.set()

        await anext(numbers())
        return await is_closed.wait()

    assert run_async_step(abandon(), TIMEOUT)


def test_a_step_may_be_called_from_a_task_of_another_loop():
    async def call():
        return run_async_step(current_loop())

    assert asyncio.run(call()) is run_async_step(current_loop())


def test_steps_on_different_threads_share_one_loop_that_stays_open():
    first = run_async_step(current_loop())
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(run_async_step, current_loop()).result()

    assert first is second
    assert first.is_running()


def test_a_step_reads_the_callers_context_variables_and_cannot_change_them():
    variable = ContextVar("variable")
    variable.set("caller")

    async def swap():
        return variable.set("step").old_value

    assert (run_async_step(swap()), variable.get()) == ("caller", "caller")


@pytest.mark.parametrize("error", [KeyError, SystemExit, asyncio.CancelledError, TimeoutError])
def test_an_error_reaches_the_caller_and_the_loop_survives(error):
    async def fail():
        raise error("from the step")

    loop = run_async_step(current_loop())
    with pytest.raises(error, match="from the step"):
        run_async_step(fail(), TIMEOUT)

    assert run_async_step(current_loop()) is loop


def test_a_timeout_cancels_the_step_and_waits_for_its_cleanup():
    events = []

    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            events.append("cleaned up")

    with pytest.raises(TimeoutError, match=r"did not finish within 0\.01 seconds"):
        run_async_step(hang(), 0.01)

    assert events == ["cleaned up"]


def test_a_step_ends_only_after_its_threads():
    threads = []

    async def forget_a_thread():
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, lambda: threads.append(threading.current_thread()))

    run_async_step(forget_a_thread())

    assert [each.is_alive() for each in threads] == [False]


def test_steps_do_not_compete_for_the_threads_of_to_thread():
    count = 40  # more than any default executor has
    barrier = threading.Barrier(count, timeout=TIMEOUT)
    with ThreadPoolExecutor(count) as pool:
        places = pool.map(run_async_step, [asyncio.to_thread(barrier.wait) for _ in range(count)])

    assert sorted(places) == list(range(count))


def test_a_task_that_a_step_leaves_behind_goes_on():
    proceed = asyncio.Event()

    async def background():
        await proceed.wait()
        return await asyncio.to_thread(str, 7)

    async def leave():
        return asyncio.create_task(background())

    async def collect(task):
        proceed.set()
        return await task

    assert run_async_step(collect(run_async_step(leave()))) == "7"


def test_steps_use_their_own_loops_while_the_shared_one_is_blocked(monkeypatch, caplog):
    is_blocking, release = threading.Event(), threading.Event()

    async def block():
        is_blocking.set()
        release.wait(TIMEOUT)
        await asyncio.sleep(0)
        return asyncio.get_running_loop()

    with ThreadPoolExecutor(1) as pool, monkeypatch.context() as patch:
        blocker = pool.submit(run_async_step, block())
        assert is_blocking.wait(TIMEOUT)
        patch.setattr(async_steps, "_START_TIMEOUT", 0.01)
        own_loops = [run_async_step(current_loop()) for _ in range(2)]
        release.set()

    assert [each.is_closed() for each in own_loops] == [True, True]
    assert caplog.text.count("blocking the event loop") == 1
    assert run_async_step(current_loop()) is blocker.result()


def test_each_step_has_its_own_loop_under_gevent(monkeypatch):
    monkey = SimpleNamespace(is_module_patched=lambda name: name == "threading")
    monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)

    assert run_async_step(current_loop()).is_closed()


def test_an_async_step_can_call_another():
    async def outer():
        return run_async_step(asyncio.sleep(0, "inner"))

    assert run_async_step(outer()) == "inner"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_its_own_loop():
    inherited = run_async_step(current_loop())

    def check():
        loop = run_async_step(current_loop())
        sys.exit(loop is inherited or loop.is_closed())

    child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
    child.start()
    child.join(TIMEOUT)

    assert child.exitcode == 0
