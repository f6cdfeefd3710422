"""Test the event loop of async steps, through direct calls that need no node."""

import asyncio
import multiprocessing
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace

import pytest

from raft.shared import Shared, step
from raft.shared.durable import async_steps

TIMEOUT = 20.0  # seconds

run_on_shared_loop = partial(async_steps.run_async_step, shared_loop=True)


@pytest.fixture(autouse=True)
def patient_start(monkeypatch):
    """Keep a busy machine from looking like a blocked loop."""
    monkeypatch.setattr(async_steps, "_START_TIMEOUT", TIMEOUT)


async def current_loop():
    return asyncio.get_running_loop()


def call_as_step(function, caller=step):
    @Shared().durable
    def outer():
        return caller(function)

    return outer()


def test_a_step_runs_on_the_functions_thread_by_default():
    local = threading.local()
    local.tenant = "ada"

    async def read():
        return getattr(local, "tenant", None)

    assert call_as_step(read) == "ada"


def test_the_tasks_that_a_step_leaves_behind_are_cancelled_by_default():
    tasks = []

    async def leave():
        tasks.append(asyncio.create_task(asyncio.Event().wait()))

    call_as_step(leave)

    assert tasks[0].cancelled()


def test_only_steps_that_ask_for_it_share_a_loop():
    loops = []

    async def note_loop():
        loops.append(asyncio.get_running_loop())

    for caller in (step, step.using(tries=2), *[step.using(shared_loop=True)] * 2):
        call_as_step(note_loop, caller)

    assert [each.is_closed() for each in loops] == [True, True, False, False]
    assert loops[2] is loops[3]


def test_a_step_that_uses_the_loop_of_an_earlier_step_is_told_what_to_write():
    earlier = async_steps.run_async_step(current_loop())

    async def reuse():
        earlier.call_soon(print)

    with pytest.raises(RuntimeError, match="Event loop is closed") as caught:
        call_as_step(reuse)

    assert "shared_loop=True" in caught.value.__notes__[0]


def test_steps_on_different_threads_share_one_loop_that_stays_open():
    first = run_on_shared_loop(current_loop())
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(run_on_shared_loop, current_loop()).result()

    assert first is second
    assert first.is_running()


def test_a_step_reads_the_callers_context_variables_and_cannot_change_them():
    variable = ContextVar("variable")
    variable.set("caller")

    async def swap():
        return variable.set("step").old_value

    assert (run_on_shared_loop(swap()), variable.get()) == ("caller", "caller")


@pytest.mark.parametrize("error", [KeyError, SystemExit, asyncio.CancelledError, TimeoutError])
def test_an_error_reaches_the_caller_and_the_loop_survives(error):
    async def fail():
        raise error("from the step")

    loop = run_on_shared_loop(current_loop())
    with pytest.raises(error, match="from the step"):
        run_on_shared_loop(fail(), TIMEOUT)

    assert run_on_shared_loop(current_loop()) is loop


def test_a_timeout_cancels_the_step_and_waits_for_its_cleanup():
    events = []

    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            events.append("cleaned up")

    with pytest.raises(TimeoutError, match=r"did not finish within 0\.01 seconds"):
        run_on_shared_loop(hang(), 0.01)

    assert events == ["cleaned up"]


def test_a_step_ends_only_after_its_threads():
    threads = []

    async def forget_a_thread():
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, lambda: threads.append(threading.current_thread()))

    run_on_shared_loop(forget_a_thread())

    assert [each.is_alive() for each in threads] == [False]


def test_steps_do_not_compete_for_the_threads_of_to_thread():
    count = 40  # more than any default executor has
    barrier = threading.Barrier(count, timeout=TIMEOUT)
    with ThreadPoolExecutor(count) as pool:
        places = pool.map(
            run_on_shared_loop, [asyncio.to_thread(barrier.wait) for _ in range(count)]
        )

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

    assert run_on_shared_loop(collect(run_on_shared_loop(leave()))) == "7"


def test_steps_use_their_own_loops_while_the_shared_one_is_blocked(monkeypatch, caplog):
    is_blocking, release = threading.Event(), threading.Event()

    async def block():
        is_blocking.set()
        release.wait(TIMEOUT)
        await asyncio.sleep(0)
        return asyncio.get_running_loop()

    with ThreadPoolExecutor(1) as pool, monkeypatch.context() as patch:
        blocker = pool.submit(run_on_shared_loop, block())
        assert is_blocking.wait(TIMEOUT)
        patch.setattr(async_steps, "_START_TIMEOUT", 0.01)
        own_loops = [run_on_shared_loop(current_loop()) for _ in range(2)]
        release.set()

    assert [each.is_closed() for each in own_loops] == [True, True]
    assert caplog.text.count("blocking the event loop") == 1
    assert run_on_shared_loop(current_loop()) is blocker.result()


def test_each_step_has_its_own_loop_under_gevent(monkeypatch):
    monkey = SimpleNamespace(is_module_patched=lambda name: name == "threading")
    monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)

    assert run_on_shared_loop(current_loop()).is_closed()


def test_an_async_step_can_call_another():
    async def outer():
        return run_on_shared_loop(asyncio.sleep(0, "inner"))

    assert run_on_shared_loop(outer()) == "inner"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_its_own_loop():
    inherited = run_on_shared_loop(current_loop())

    def check():
        loop = run_on_shared_loop(current_loop())
        sys.exit(loop is inherited or loop.is_closed())

    child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
    child.start()
    child.join(TIMEOUT)

    assert child.exitcode == 0
