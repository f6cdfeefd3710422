"""Test that a job or an `on_lost` function either runs, or is reported as unable to run."""

import asyncio
import threading
from functools import partial, wraps

import pytest

from raft.shared import LockLostError, Shared, SharedMachine
from raft.shared.fsm.commands import DeleteKeys
from raft.testing.cluster import Cluster, wait_for

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def shared():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Shared(cluster.leader().node, timeout=WAIT_TIMEOUT)


def outcome_of(shared, job):
    """Schedule a job, and return the state of a finished run."""
    runner = shared.run_on_one("job", job, every=0.1)
    try:
        wait_for(runner.last, WAIT_TIMEOUT)
    finally:
        assert runner.stop(WAIT_TIMEOUT)
    return runner.last()


def generator(*_):
    yield


async def async_generator(*_):
    yield


def test_an_async_job_runs_while_it_holds_the_lease(shared):
    held = []

    async def job(turn):
        await asyncio.sleep(0)
        held.append(turn.is_held())

    assert outcome_of(shared, job) == "done"
    assert set(held) == {True}


def test_an_async_job_that_raises_counts_as_failed(shared):
    async def job(turn):
        raise ZeroDivisionError

    assert outcome_of(shared, lambda turn: job(turn)) == "failed"


@pytest.mark.parametrize("job", [generator, async_generator])
def test_a_generator_job_counts_as_failed(shared, job):
    assert outcome_of(shared, job) == "failed"


def test_an_async_on_lost_runs(shared):
    lost = threading.Event()

    async def on_lost():
        lost.set()

    with pytest.raises(LockLostError, match="operator"), shared.lock("a", ttl=1, on_lost=on_lost):  # noqa: PT012
        shared._parts.apply(DeleteKeys("lock/a", None, None))
        assert lost.wait(WAIT_TIMEOUT)


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
@pytest.mark.parametrize("on_lost", [lambda lock: None, threading.Event(), generator])
def test_an_on_lost_that_cannot_run_is_refused(shared, kind, on_lost):
    with pytest.raises(TypeError, match=f"on_lost of {kind}/a"):
        getattr(shared, kind)("a", 2 if kind == "semaphore" else 1, on_lost=on_lost)


@pytest.mark.parametrize(
    "on_lost",
    [None, threading.Event().set, partial(print, 1), dict, wraps(lambda lock: None)(lambda: None)],
)
def test_a_usable_on_lost_is_accepted(shared, on_lost):
    with shared.lock("a", on_lost=on_lost) as lock:
        assert lock.token > 0
