"""Test reusing a lock object across blocks and threads: tokens, handovers and self-deadlocks."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager

import pytest

from raft.shared import LockLostError, LockTakenError, Shared, SharedMachine, locks
from raft.shared.client.lease import HeldLease
from raft.testing.cluster import Cluster, wait_for

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def shared() -> Iterator[Shared]:
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Shared(cluster.leader().node, timeout=WAIT_TIMEOUT)


def has_waiter(shared: Shared) -> bool:
    queues = (reference() for reference in shared._parts._wait_queues.valuerefs())
    return any(each and each.head_lock.locked() for each in queues)


def test_the_token_of_the_latest_block_outlasts_it(shared):
    lock = shared.lock("report")
    assert (lock.token, lock.until) == (0, 0.0)
    for _ in range(2):
        with lock:
            inside = lock.token, lock.until
        assert (lock.token, lock.until) == inside
        assert not lock.is_held()


def test_the_as_object_never_shows_a_later_owner(shared):
    lock = shared.lock("report")
    with lock as first:
        token = first.token

    with lock as second:
        assert first.token == token < second.token == lock.token
        with pytest.raises(LockLostError):
            first.check()


def by_call(lock):
    lock.__enter__()
    return lambda: lock.__exit__(None, None, None)


def by_exit_stack(lock):
    stack = ExitStack()
    stack.enter_context(lock)
    return stack.close


def by_generator(lock):
    @contextmanager
    def holding():
        with lock:
            yield

    return by_exit_stack(holding())


@pytest.mark.parametrize("take", [by_call, by_exit_stack, by_generator])
def test_a_thread_waits_for_a_lock_that_it_has_handed_over(shared, monkeypatch, take):
    first = shared.lock("export")
    releaser, wait = threading.Thread(target=take(first)), HeldLease.wait_until_released

    def release_during_the_wait(hold, timeout):
        assert timeout > 0.0
        releaser.start()
        return wait(hold, timeout)

    monkeypatch.setattr(HeldLease, "wait_until_released", release_during_the_wait)

    with shared.lock("export") as second:
        assert second.token > first.token
    releaser.join()


def test_a_handover_that_never_happens_is_reported(shared, monkeypatch):
    monkeypatch.setattr(locks, "_HANDOVER_TIMEOUT", 0.05)
    with ExitStack() as stack:
        stack.enter_context(shared.lock("export"))
        with pytest.raises(LockTakenError, match=r"wait for itself.*wait=SECONDS"):
            stack.enter_context(shared.lock("export"))


@pytest.mark.timeout(WAIT_TIMEOUT)
def test_a_certain_self_deadlock_is_reported_at_once(shared, monkeypatch):
    monkeypatch.setattr(locks, "_HANDOVER_TIMEOUT", 3600.0)
    lock = shared.lock("export")
    with lock, pytest.raises(LockTakenError, match="wait for itself"), shared.lock("export"):
        pass

    release = by_call(lock)
    with pytest.raises(LockTakenError, match="wait for itself"), lock:
        pass
    release()


def test_a_new_thread_is_not_mistaken_for_an_owner_that_has_ended(shared):
    lock = shared.lock("export")
    with ThreadPoolExecutor(1) as owner:
        release = owner.submit(by_call, lock).result(WAIT_TIMEOUT)

    def enter():
        with lock:
            return lock.is_held()

    with ThreadPoolExecutor(1) as successor:  # usually gets the thread id of the owner
        entered = successor.submit(enter)
        wait_for(
            lambda: has_waiter(shared) or entered.done(), WAIT_TIMEOUT, "the successor to wait"
        )
        release()
        assert entered.result(WAIT_TIMEOUT)


def test_an_early_release_does_not_hide_the_exception_of_the_block(shared):
    lock = shared.lock("report")

    def fail():
        with lock:
            lock.__exit__(None, None, None)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()


def in_generator(lock):
    def stream():
        with lock as held:
            yield held

    generator = stream()
    return next(generator), generator.close


def in_exit_stack(lock):
    stack = ExitStack()
    return stack.enter_context(lock), stack.close


@pytest.mark.parametrize("enter", [in_generator, in_exit_stack])
def test_overlapping_blocks_each_release_their_own_slot(shared, enter):
    semaphore = shared.semaphore("streams", 3)
    with semaphore as outer:
        (first, close_first), (second, close_second) = enter(semaphore), enter(semaphore)
    assert [each.is_held() for each in (outer, first, second)] == [False, True, True]

    close_first()

    assert (first.is_held(), second.is_held()) == (False, True)
    close_second()


def test_overlapping_blocks_of_a_task_each_release_their_own_slot(shared):
    semaphore = shared.semaphore("streams", 3)

    async def stream():
        async with semaphore as held:
            yield held

    async def main():
        generator, stack = stream(), AsyncExitStack()
        slots = [await anext(generator), await stack.enter_async_context(semaphore)]
        async with semaphore as last:
            await generator.aclose()
            assert [each.is_held() for each in (*slots, last)] == [False, True, True]
            await stack.aclose()
            assert [each.is_held() for each in (*slots, last)] == [False, False, True]

    asyncio.run(main())


@pytest.mark.timeout(5)
def test_nested_blocks_that_hold_every_slot_are_a_self_deadlock(shared):
    two = shared.semaphore("b", 2)
    with two, two, pytest.raises(LockTakenError, match="wait for itself"), two:
        pass


@pytest.mark.parametrize("take", [by_call, by_exit_stack, by_generator])
def test_a_thread_that_hands_over_every_slot_waits_without_a_limit(shared, monkeypatch, take):
    monkeypatch.setattr(locks, "_HANDOVER_TIMEOUT", 0.001)
    semaphore = shared.semaphore("jobs", 2)
    with ThreadPoolExecutor(1) as dispatcher:
        first, second = (dispatcher.submit(take, semaphore).result(WAIT_TIMEOUT) for _ in range(2))
        third = dispatcher.submit(take, semaphore)
        wait_for(lambda: has_waiter(shared) or third.done(), WAIT_TIMEOUT, "the dispatcher to wait")
        first()
        third.result(WAIT_TIMEOUT)()
        second()


def test_check_outside_a_block_does_not_blame_a_renewal(shared):
    lock = shared.lock("report")
    with pytest.raises(LockLostError, match="was not acquired"):
        lock.check()
    with lock as held:
        pass
    for each in (lock, held):
        with pytest.raises(LockLostError, match="was released"):
            each.check()


def test_work_started_in_a_block_gets_the_token_of_that_block(shared):
    slots = shared.semaphore("mailer", 2)

    async def read_token():
        return slots.token

    async def work(both_inside):
        async with slots as held:
            await both_inside.wait()
            in_task = await asyncio.create_task(read_token())
            in_thread = await asyncio.to_thread(lambda: slots.token)
            await both_inside.wait()
            assert in_task == in_thread == held.token

    async def main():
        both_inside = asyncio.Barrier(2)
        await asyncio.gather(work(both_inside), work(both_inside))

    asyncio.run(main())


def test_work_started_under_a_lost_lock_does_not_pass_for_the_next_owner(shared):
    lock = shared.lock("report", wait=WAIT_TIMEOUT)

    async def next_owner(is_inside):
        async with lock:
            is_inside.set()
            await asyncio.Event().wait()

    async def main():
        is_inside = asyncio.Event()
        async with lock as held:
            await asyncio.to_thread(held._latest_lease.release)
            other = asyncio.create_task(next_owner(is_inside))
            await is_inside.wait()
            checks = asyncio.to_thread(lock.is_held), asyncio.to_thread(lambda: lock.token)
            assert await asyncio.gather(*checks) == [False, held.token]
            other.cancel()

    with pytest.raises(LockLostError):
        asyncio.run(main())


def test_a_task_that_outlives_its_block_follows_the_latest_block(shared):
    lock = shared.lock("report")

    async def monitor(go):
        await go.wait()
        return lock.is_held(), lock.token

    async def main():
        go = asyncio.Event()
        async with lock:
            task = asyncio.create_task(monitor(go))
        async with lock as second:
            go.set()
            assert await task == (True, second.token)

    asyncio.run(main())


@pytest.mark.parametrize("slots", [1, 2])
def test_a_process_keeps_nothing_for_a_name_that_it_no_longer_uses(shared, slots):
    with shared.lock("order/1"), shared.semaphore("order/2", slots):
        pass
    shared.queue("order/3").put("work")
    with shared.queue("order/3").take():
        pass

    assert not shared._parts._wait_queues
    assert not shared._parts.open_blocks
