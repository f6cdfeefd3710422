"""Test when the connection pool keeps, reuses and discards idle connections."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from raft.runtime import THREADS
from raft.transport.pool import ConnectionPool
from tests.unit.transport.tools import WAIT_TIMEOUT, connected

TARGET = ("b", "b:1")


@pytest.fixture
def pool():
    pool = ConnectionPool(2, THREADS)
    yield pool
    pool.close()


def test_the_last_connection_given_back_is_taken_first(pool):
    with connected() as (first, _), connected() as (second, _):
        pool.release(TARGET, first, 0)
        pool.release(TARGET, second, 0)

        assert [pool.acquire(TARGET, None) for _ in range(3)] == [second, first, None]


def test_a_connection_is_kept_for_its_own_server_and_address(pool):
    with connected() as (one, _):
        pool.release(TARGET, one, 0)

        assert pool.acquire(("c", "b:1"), None) is None
        assert pool.acquire(("b", "c:1"), None) is None
        assert pool.acquire(TARGET, None) is one


def test_no_more_than_the_size_are_kept(pool):
    with connected() as (one, _), connected() as (two, _), connected() as (three, far):
        for each in (one, two, three):
            pool.release(TARGET, each, 0)

        assert len(pool._idle.get(TARGET, ())) == 2
        assert far.await_input(WAIT_TIMEOUT) is False


def test_a_connection_that_the_peer_closed_is_not_taken(pool):
    with connected() as (one, _), connected() as (two, far):
        pool.release(TARGET, one, 0)
        pool.release(TARGET, two, 0)
        far.close()

        assert pool.acquire(TARGET, None) is one


def test_close_stale_removes_idle_connections_closed_by_the_peer(pool):
    """Else each server that moved or was removed would keep its descriptors for good."""
    with connected() as (one, far), connected() as (two, _):
        pool.release(("gone", "b:1"), one, 0)
        pool.release(TARGET, two, 0)
        far.close()

        pool.close_stale()

        assert ("gone", "b:1") not in pool._idle
        assert pool.acquire(TARGET, None) is two


def test_a_healthy_connection_can_be_acquired_during_a_sweep(pool, monkeypatch):
    """Every dial sweeps the pools, and must not make a concurrent heartbeat dial too."""
    with connected() as (one, _), ThreadPoolExecutor(1) as executor:
        pool.release(TARGET, one, 0)
        has_input, acquired = one.has_input, []

        def acquire_meanwhile():
            monkeypatch.setattr(one, "has_input", has_input)
            acquired.append(executor.submit(pool.acquire, TARGET, None))
            wait(acquired, timeout=0.1)  # the caller may have to wait until this check is over
            return has_input()

        monkeypatch.setattr(one, "has_input", acquire_meanwhile)
        pool.close_stale()

        assert acquired[0].result(WAIT_TIMEOUT) is one


def test_a_sweep_leaves_a_connection_alone_that_was_acquired_meanwhile(pool, monkeypatch):
    with connected() as (stale, gone), connected() as (busy, far):
        pool.release(("gone", "b:1"), stale, 0)
        pool.release(TARGET, busy, 0)
        gone.close()
        close = stale.close

        def acquire_meanwhile():
            monkeypatch.setattr(stale, "close", close)
            assert pool.acquire(TARGET, None) is busy
            far.send(7, b"response", WAIT_TIMEOUT)
            close()

        monkeypatch.setattr(stale, "close", acquire_meanwhile)
        pool.close_stale()

        assert busy.receive(WAIT_TIMEOUT) == (7, b"response")


def test_a_connection_on_which_the_peer_speaks_out_of_turn_is_not_taken(pool):
    with connected() as (one, far):
        pool.release(TARGET, one, 0)
        far.send(7, b"psst", WAIT_TIMEOUT)

        assert pool.acquire(TARGET, None) is None


def test_a_connection_that_named_another_cluster_is_not_taken(pool):
    with connected() as (one, _):
        pool.release(TARGET, one, 0)

        assert pool.acquire(TARGET, "learnt since") is None


def test_clearing_closes_what_is_kept_and_keeping_goes_on(pool):
    with connected() as (one, far), connected() as (two, _):
        pool.release(TARGET, one, 0)
        pool.clear()
        pool.release(TARGET, two, pool.generation)

        assert far.await_input(WAIT_TIMEOUT) is False
        assert pool.acquire(TARGET, None) is two


def test_a_connection_in_use_during_clear_is_closed_on_release(pool):
    with connected() as (one, far):
        generation = pool.generation
        pool.clear()
        pool.release(TARGET, one, generation)

        assert far.await_input(WAIT_TIMEOUT) is False
        assert pool.acquire(TARGET, None) is None


def test_a_closed_pool_keeps_nothing(pool):
    pool.close()

    with connected() as (one, far):
        pool.release(TARGET, one, 0)

        assert far.await_input(WAIT_TIMEOUT) is False
        assert pool.acquire(TARGET, None) is None


def test_a_pool_of_size_zero_keeps_nothing():
    pool = ConnectionPool(0, THREADS)

    with connected() as (one, _):
        pool.release(TARGET, one, 0)

        assert pool.acquire(TARGET, None) is None
