"""Test the shared primitives from asyncio tasks."""

import asyncio
import threading
import time
from collections.abc import Iterator
from itertools import pairwise

import pytest

from raft.errors import NotAppliedError
from raft.shared import LockLostError, LockTakenError, Shared, SharedMachine
from raft.shared.client.watcher import Watcher
from raft.testing.cluster import Cluster, wait_for

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def shared() -> Iterator[Shared]:
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Shared(cluster.leader().node, timeout=WAIT_TIMEOUT)


def test_tasks_share_a_lock_object_and_the_loop_goes_on(shared: Shared) -> None:
    lock, running, ticks = shared.lock("report"), [], []

    async def work() -> int:
        async with lock as turn:
            running.append(1)
            assert len(running) == 1
            await asyncio.sleep(0.02)
            turn.check()
            running.pop()
            return turn.token

    async def tick() -> None:
        while True:
            ticks.append(time.monotonic())
            await asyncio.sleep(0.01)

    async def main() -> list[int]:
        ticking = asyncio.create_task(tick())
        tokens = await asyncio.gather(*(work() for _ in range(8)))
        ticking.cancel()
        return tokens

    tokens = asyncio.run(main())

    assert len(set(tokens)) == 8
    assert max(b - a for a, b in pairwise(ticks)) < 1.0


def test_a_cancelled_task_leaves_nothing_taken(shared: Shared) -> None:
    async def wait() -> None:
        async with shared.lock("report"):
            raise AssertionError("it was cancelled")

    async def main() -> None:
        async with shared.lock("report"):
            waiting = asyncio.create_task(wait())
            await asyncio.sleep(0.2)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
        async with shared.lock("report", wait=WAIT_TIMEOUT):
            pass

    asyncio.run(main())


def test_a_wait_for_others_on_the_thread_of_a_loop_says_what_to_write(shared: Shared) -> None:
    """It would stop all tasks, the owner's among them."""

    async def main() -> None:
        with shared.lock("report"):  # nobody has it
            pass
        async with shared.lock("report"):
            with pytest.raises(RuntimeError, match=r"async with shared\.lock\('report'\)"):
                shared.lock("report", wait=5).__enter__()
            with pytest.raises(LockTakenError):
                shared.lock("report", wait=0).__enter__()
        with pytest.raises(RuntimeError, match=r"shared\.aio\.queue\('mails'\)"):
            shared.queue("mails").take(wait=5)

    asyncio.run(main())


def test_the_parts_can_be_awaited(shared: Shared) -> None:
    async def main() -> None:
        prices, mails = shared.aio.dict("prices"), shared.aio.queue("mails")
        version = await prices.set("tea", 3)
        async for change in prices.watch(since=0):
            assert (change.key, change.value, change.version) == ("tea", 3, version)
            break
        assert await prices.change("tea", lambda old: old + 1) == 4
        assert await shared.aio.counter("invoice").add() == 1
        assert await shared.aio.rate_limit("login", 1, per=60).hit() == 0.0

        await mails.put("a")
        with pytest.raises(ZeroDivisionError):
            async with mails.take():
                raise ZeroDivisionError
        async with mails.take(wait=WAIT_TIMEOUT) as mail:
            assert (mail.value, mail.tries) == ("a", 2)
        assert await mails.size() == 0

    asyncio.run(main())


def hold_watch_starts(monkeypatch) -> threading.Event:
    """Keep new watches from reading their start position until the returned event is set."""
    may_start, read_state = threading.Event(), Watcher.read_state

    def read_later(watcher):
        assert may_start.wait(WAIT_TIMEOUT)
        return read_state(watcher)

    monkeypatch.setattr(Watcher, "read_state", read_later)
    return may_start


def test_a_watch_begins_before_the_next_awaited_call(shared: Shared, monkeypatch) -> None:
    may_start, prices = hold_watch_starts(monkeypatch), shared.aio.dict("prices")

    async def main() -> None:
        changes = prices.watch()
        write = asyncio.create_task(prices.set("tea", 3))
        assert await shared.aio.dict("prices", is_consistent=False).get("tea") is None
        may_start.set()
        await write
        await prices.set("milk", 1)
        assert (await asyncio.wait_for(anext(changes), WAIT_TIMEOUT)).key == "tea"

    asyncio.run(main())


def test_a_watch_keeps_its_start_if_the_first_wait_is_cancelled(shared: Shared) -> None:
    prices = shared.aio.dict("prices")
    changes = prices.watch()

    async def main() -> None:
        first = asyncio.create_task(anext(changes))
        await asyncio.sleep(0)
        first.cancel()
        await prices.set("tea", 3)
        assert (await asyncio.wait_for(anext(changes), WAIT_TIMEOUT)).key == "tea"

    asyncio.run(main())


def test_a_watch_that_cannot_begin_raises_at_its_first_iteration(shared, monkeypatch) -> None:
    def fail(_):
        raise NotAppliedError("no leader")

    monkeypatch.setattr(Watcher, "read_state", fail)

    async def main() -> None:
        changes = shared.aio.dict("prices").watch()
        assert await shared.aio.counter("invoice").add() == 1
        with pytest.raises(NotAppliedError):
            await anext(changes)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
@pytest.mark.parametrize("is_async", [False, True])
def test_on_lost_reaches_an_idle_event_loop(shared: Shared, kind, is_async) -> None:
    async def main() -> None:
        loop, lost = asyncio.get_running_loop(), asyncio.Event()
        loop.set_debug(False)  # debug mode refuses `lost.set` from another thread

        async def stop() -> None:
            assert asyncio.get_running_loop() is loop
            lost.set()

        on_lost = stop if is_async else lost.set
        async with getattr(shared, kind)("report", ttl=3600, on_lost=on_lost) as held:
            held._latest_lease.valid_until = 0.0
            deadline = loop.time() + WAIT_TIMEOUT
            await asyncio.wait_for(lost.wait(), WAIT_TIMEOUT)
            assert loop.time() < deadline

    with pytest.raises(LockLostError):
        asyncio.run(main())


def test_an_async_on_lost_runs_without_an_event_loop(shared: Shared) -> None:
    lost = threading.Event()

    async def stop() -> None:
        lost.set()

    lease = shared.lock("report", ttl=3600, on_lost=stop).take()
    lease.valid_until = 0.0

    assert lost.wait(WAIT_TIMEOUT)


def test_a_finished_call_does_not_keep_its_thread_while_the_loop_is_busy(shared: Shared) -> None:
    def compute(_):
        callers.append(threading.current_thread())
        return 1

    async def main() -> None:
        change = asyncio.create_task(shared.aio.dict("prices").change("tea", compute))
        await asyncio.sleep(0)
        wait_for(lambda: callers and not callers[0].is_alive(), WAIT_TIMEOUT, "the thread to end")
        assert await change == 1

    callers: list[threading.Thread] = []
    asyncio.run(main())


def test_closing_a_watch_ends_the_task_that_waits_for_it(shared: Shared) -> None:
    async def main() -> None:
        prices = shared.aio.dict("prices")
        watch, has_change = prices.watch(), asyncio.Event()

        async def follow() -> None:
            async for _ in watch:
                has_change.set()

        follower = asyncio.create_task(follow())
        await prices.set("tea", 3)
        await has_change.wait()  # the follower is waiting again before this task resumes
        await watch.aclose()
        await asyncio.wait_for(follower, WAIT_TIMEOUT)

    asyncio.run(main())
