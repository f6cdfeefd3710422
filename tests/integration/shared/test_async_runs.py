"""Test `Function.aio`: its results, its few threads, cancellations, and its use inside a run."""

import asyncio
import threading
from contextvars import ContextVar
from dataclasses import dataclass

import pytest
from asgiref.sync import async_to_sync

from raft.endpoint import Endpoint
from raft.errors import EnqueueTimeoutError, ResultTimeoutError, TransportShutdownError
from raft.shared import (
    RunFailedError,
    RunNotFoundError,
    Shared,
    SharedMachine,
    receive,
    step,
    wait_for,
)
from raft.shared.client.async_bridge import _POOL_THREADS, CallPool
from raft.shared.durable.context import current_context
from raft.shared.durable.result_poller import ResultPoller
from raft.shared.durable.results import pack_error
from raft.shared.durable.task_starts import TaskStarts, task_starts
from raft.testing import check_replay
from raft.testing.cluster import Cluster
from raft.testing.cluster import wait_for as until
from tests.integration.shared.versions import TIMEOUT
from tests.integration.shared.waiters import long_polls, threads

pytestmark = pytest.mark.slow


@pytest.fixture
def machine():
    return SharedMachine()


@pytest.fixture
def shared(machine, tmp_path, monkeypatch):
    monkeypatch.setattr("raft.ipc.departures._PROCESS_EXIT_GRACE", 0.0)  # delays the teardown
    address = f"unix://{tmp_path}/s"
    with Cluster(1, make_fsm=lambda: machine) as cluster, Endpoint(cluster.leader().node, address):
        shared = Shared(address, timeout=TIMEOUT)
        yield shared
        shared.close()
    until(lambda: not threads("results") + threads("pool"), TIMEOUT, "the threads to end")


@pytest.fixture
def double(shared):
    return shared.durable(lambda value: 2 * value, name="double")


def complete(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, TIMEOUT))


async def until_true(predicate):
    await asyncio.to_thread(until, predicate, TIMEOUT)


def test_a_coroutine_starts_and_follows_runs(shared, double):
    chat = shared.durable(lambda: [wait_for("a"), receive("m")], name="chat")

    async def main():
        run = await chat.aio.using(id=7, key="k").start()
        assert (await chat.aio.run(7)).number == run.number
        assert await run.answer("a", 1)
        assert await run.send("m", 2)
        runs = [run, await double.aio.start(value=4), *await double.aio.start_many([(5,), (6,)])]
        assert await asyncio.gather(*(each.result() for each in runs)) == [[1, 2], 8, 10, 12]
        assert (await run.look()).state == "done"
        assert await run.delete()
        with pytest.raises(RunNotFoundError):
            await run.result()

    with shared.work(1):
        complete(main())


@dataclass
class Point:
    x: int


def mirror(point: Point) -> Point:
    return Point(-point.x)


def test_typed_arguments_and_results_are_rebuilt(shared):
    function = shared.durable(mirror)

    async def main():
        runs = [await function.aio.start(Point(1)), *await function.aio.start_many([(Point(2),)])]
        return [await run.result() for run in runs]

    with shared.work(1):
        assert complete(main()) == [Point(-1), Point(-2)]


def test_a_call_reads_its_arguments_before_its_task_is_suspended(shared, double, monkeypatch):
    chat = shared.durable(lambda: [wait_for("a"), receive("m")], name="chat")
    pool_call, value = CallPool.call, []

    async def change_and_call(*arguments):
        value.append("too late")
        try:
            return await pool_call(*arguments)
        finally:
            value.clear()

    async def main():
        run = await chat.aio.start()
        assert [await run.answer("a", value), await run.send("m", value)] == [True, True]
        runs = [run, await double.aio.start(value), *await double.aio.start_many([(value,)])]
        return [await shared.aio.result(each) for each in runs]

    monkeypatch.setattr(CallPool, "call", change_and_call)
    with shared.work(1):
        assert complete(main()) == [[[], []], [], []]


def test_errors_are_those_of_the_blocking_methods(double):
    async def main():
        with pytest.raises(TypeError, match="missing a required argument"):
            await double.aio.start()
        with pytest.raises(RunNotFoundError):
            await double.aio.run("unknown")
        run = await double.aio.start(1)
        with pytest.raises(ValueError, match="timeout"):
            await run.result(-1)
        assert await run.cancel()
        with pytest.raises(RunFailedError, match="cancelled"):
            await run.result(0)
        assert await run.repeat()
        for timeout in 0, 0.05:
            with pytest.raises(ResultTimeoutError, match="has not ended yet"):
                await run.result(timeout)

    complete(main())


def test_a_thousand_waits_share_one_thread_and_one_long_poll(shared, double, machine):
    async def main():
        runs = await double.aio.start_many([(n,) for n in range(1000)])
        results = asyncio.gather(*(run.result() for run in runs))
        await until_true(lambda: long_polls(machine) == 1000 and not threads("pool"))
        waiters = machine._table.run_queries._result_waiters.values()
        assert len({each for some in waiters for each in some if not each.done()}) == 1
        assert (len(threads("results")), threads("call")) == (1, [])
        with shared.work(8):
            assert await results == [2 * n for n in range(1000)]

    complete(main())


def test_results_that_exceed_one_response_all_arrive(shared, double, monkeypatch):
    monkeypatch.setattr("raft.shared.fsm.queries._MAX_RESULTS_BYTES", 1)
    runs = double.start_many([(1,), (2,), (3,)])
    with shared.work(1):
        results = [run.result(TIMEOUT) for run in runs]

    async def main():
        return await asyncio.gather(*(shared.aio.result(run, 0) for run in runs))

    assert complete(main()) == results


def test_cancelled_and_expired_waits_leave_nothing_and_spare_the_others(shared, double, machine):
    async def main():
        run = await double.aio.start(1)
        kept, *cancelled = [asyncio.create_task(run.result(TIMEOUT)) for _ in range(20)]
        await until_true(lambda: long_polls(machine))
        for task in cancelled:
            task.cancel()
        with pytest.raises(ResultTimeoutError):
            await run.result(0.01)
        assert list(shared._parts.per_process(ResultPoller, None)._waiters)[1:] == []
        with shared.work(1):
            assert await kept == 2
        await until_true(lambda: not threads("results") and not long_polls(machine))

    complete(main())


@pytest.mark.parametrize("stale", [b"", pack_error(ConnectionError("before repeat()"))])
def test_a_wait_ignores_the_failure_or_absence_that_a_lagging_node_reports(
    shared, double, machine, monkeypatch, stale
):
    query = shared._parts.query_runs

    def query_lagging_node(name, *arguments, is_consistent=True):
        if name == "results" and not is_consistent:
            return dict.fromkeys(arguments[0], stale)
        return query(name, *arguments, is_consistent=is_consistent)

    async def main():
        task = asyncio.create_task((await double.aio.start(1)).result())
        await until_true(lambda: long_polls(machine))
        with shared.work(1):
            return await task

    monkeypatch.setattr(shared._parts, "query_runs", query_lagging_node)
    assert complete(main()) == 2


def test_closing_the_connection_ends_a_wait(shared, double, machine):
    async def main():
        task = asyncio.create_task((await double.aio.start(1)).result())
        await until_true(lambda: long_polls(machine))
        shared.close()
        with pytest.raises(TransportShutdownError):
            await task

    complete(main())


def test_a_thousand_calls_share_the_pool_and_a_cancelled_one_is_not_made():
    pool, gate, callers, variable = CallPool(), threading.Event(), {}, ContextVar("test")

    def work():
        callers[variable.get()] = threading.current_thread()
        return gate.wait(TIMEOUT)

    async def call(number):
        variable.set(number)
        return await pool.call(work, 0.0)

    async def main():
        *tasks, last = [asyncio.create_task(call(number)) for number in range(1001)]
        await until_true(lambda: len(callers) == _POOL_THREADS)
        last.cancel()
        await asyncio.wait([last])
        gate.set()
        assert all(await asyncio.gather(*tasks))

    complete(main())
    assert (sorted(callers), len(set(callers.values()))) == (list(range(1000)), _POOL_THREADS)


def test_queued_calls_fail_when_an_earlier_one_times_out():
    pool, gate, begun = CallPool(), threading.Event(), []

    def work():
        begun.append(None)
        gate.wait(TIMEOUT)
        raise ResultTimeoutError("no leader")

    async def main():
        results = asyncio.gather(*(pool.call(work, 0.0) for _ in range(50)), return_exceptions=True)
        await until_true(lambda: len(begun) == _POOL_THREADS)
        gate.set()
        return [type(each) for each in await results]

    assert complete(main()).count(EnqueueTimeoutError) == 50 - _POOL_THREADS


async def double_both(double):
    runs = await asyncio.gather(double.aio.start(1), double.aio.start(2))
    return await asyncio.gather(*(run.result() for run in runs))


@pytest.mark.parametrize("place", ["step", "function", "task"])
def test_a_run_awaits_its_children_on_a_worker_with_one_thread(shared, double, place):
    @shared.durable
    def parent():
        if place == "task":  # as Django executes an async task
            task_starts.set(TaskStarts(current_context.get()))
            return async_to_sync(double_both)(double)
        return step(double_both, double) if place == "step" else asyncio.run(double_both(double))

    with shared.work(1):
        assert parent.start().result(TIMEOUT) == [2, 4]
    assert len(shared.runs("double")) == 2


@pytest.mark.parametrize("place", ["step", "function"])
def test_check_replay_executes_awaited_children(shared, double, place):
    @shared.durable
    def parent():
        return step(double_both, double) if place == "step" else asyncio.run(double_both(double))

    assert check_replay(parent) == [2, 4]


def test_a_timeout_of_asyncio_works_in_the_body_of_a_durable_function():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        shared = Shared(cluster.leader().node, timeout=TIMEOUT)
        child = shared.durable(lambda: wait_for("never"), name="child")

        async def main():
            run = await child.aio.start()
            try:
                return await asyncio.wait_for(run.result(), 0.01)
            except TimeoutError:
                return "timeout"

        parent = shared.durable(lambda: asyncio.run(main()), name="parent")
        with shared.work(2):
            assert parent.start().result(TIMEOUT) == "timeout"
        shared.close()
