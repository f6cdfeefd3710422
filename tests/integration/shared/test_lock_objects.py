"""Test reusing a lock object across blocks and threads: tokens, handovers and self-deadlocks."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from raft.shared import LockLostError, LockTakenError, Shared, SharedMachine, locks
from raft.shared.client.lease import Hold
from raft.testing.cluster import Cluster, wait_for

ANSWER = 20.0  # seconds


@pytest.fixture
def shared() -> Iterator[Shared]:
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Shared(cluster.leader().node, timeout=ANSWER)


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


def test_a_semaphore_of_one_has_a_higher_token_than_the_lock_it_waited_for(shared, monkeypatch):
    semaphore, tokens = shared.semaphore("report", 1), []
    take = semaphore._take

    def let_a_lock_go_first(part, *rest):
        if part == "lock/report":
            with shared.lock("report") as lock:
                tokens.append(lock.token)
        return take(part, *rest)

    monkeypatch.setattr(semaphore, "_take", let_a_lock_go_first)

    with semaphore:
        assert semaphore.token > tokens[0]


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
    releaser, wait = threading.Thread(target=take(first)), Hold.wait_until_released

    def release_during_the_wait(hold, timeout):
        assert timeout > 0.0
        releaser.start()
        return wait(hold, timeout)

    monkeypatch.setattr(Hold, "wait_until_released", release_during_the_wait)

    with shared.lock("export") as second:
        assert second.token > first.token
    releaser.join()


def test_a_handover_that_never_happens_is_reported(shared, monkeypatch):
    monkeypatch.setattr(locks, "_HANDOVER_TIMEOUT", 0.05)
    with ExitStack() as stack:
        stack.enter_context(shared.lock("export"))
        with pytest.raises(LockTakenError, match=r"wait for itself.*wait=SECONDS"):
            stack.enter_context(shared.lock("export"))


@pytest.mark.timeout(ANSWER)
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
        release = owner.submit(by_call, lock).result(ANSWER)

    def enter():
        with lock:
            return lock.is_held()

    with ThreadPoolExecutor(1) as successor:  # usually gets the thread id of the owner
        entered = successor.submit(enter)
        line = next(iter(shared._parts._lines.values()))
        wait_for(lambda: line.first.locked() or entered.done(), ANSWER, "the successor to wait")
        release()
        assert entered.result(ANSWER)


def test_an_early_release_does_not_hide_the_exception_of_the_block(shared):
    lock = shared.lock("report")

    def fail():
        with lock:
            lock.__exit__(None, None, None)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
