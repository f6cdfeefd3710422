"""Test that the holder of a lease gives it up in time, whatever its node does."""

import asyncio
import threading
from contextlib import suppress

import pytest

from raft.errors import EnqueueTimeoutError
from raft.runtime import THREADS
from raft.shared import LockLostError, Shared, SharedMachine
from raft.shared.fsm.commands import ReleaseLeases
from raft.testing.cluster import Cluster, wait_for

WAIT_TIMEOUT = 20.0  # seconds
ACQUIRE, RENEW, RELEASE, DELAY = b"take", b"keep", b"leave", b"delay"  # wire names


class FaultyNode:
    """Calls `fault(send)` instead of sending a command that contains `name`."""

    def __init__(self, node, name, fault):
        self.query, self._node, self._name, self._fault = node.query, node, name, fault

    def call(self, command, timeout):
        def send():
            return self._node.call(command, WAIT_TIMEOUT)

        return self._fault(send) if self._name in command else send()


@pytest.fixture
def node():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield cluster.leader().node


@pytest.fixture
def resumed(node):
    """An event on which hanging requests wait."""
    event = threading.Event()
    yield event
    event.set()


def once(fault):
    """Apply a fault to the first command only."""
    faults = [fault]
    return lambda send: faults.pop()(send) if faults else send()


@pytest.mark.slow
def test_on_lost_precedes_the_next_owner_although_renewals_hang(node, resumed):
    """Each callback blocks, which must not delay the callback of the other lock."""
    shared = Shared(FaultyNode(node, RENEW, lambda _: not resumed.wait()))
    lost = []

    def lock(name):
        return shared.lock(name, ttl=2, on_lost=lambda: (lost.append(name), resumed.wait()))

    with suppress(LockLostError), lock("a"), lock("b"):
        for name in "ab":
            with Shared(node).lock(name, wait=WAIT_TIMEOUT):
                assert name in lost


@pytest.mark.slow
def test_a_renewal_that_is_answered_late_does_not_revive_the_lock(node):
    lost = threading.Event()
    late = FaultyNode(node, RENEW, lambda send: (send(), lost.wait(WAIT_TIMEOUT))[0])

    with suppress(LockLostError), Shared(late).lock("a", ttl=1, on_lost=lost.set) as held:
        end = held.until
        assert lost.wait(WAIT_TIMEOUT)
        wait_for(lambda: "raft-shared-renew" not in [each.name for each in threading.enumerate()])
        assert held.until in (end, 0.0)


@pytest.mark.slow
def test_a_failed_renewal_is_retried_soon(node):
    failures = [EnqueueTimeoutError("no leader")] * 2

    def fail_twice(send):
        if failures:
            raise failures.pop()
        return send()

    with Shared(FaultyNode(node, RENEW, fail_twice)).lock("a", ttl=2) as held:
        end = held.until
        wait_for(lambda: held.until > end or not held.is_held(), WAIT_TIMEOUT)
        held.check()


@pytest.mark.slow
def test_a_job_that_waits_wakes_when_its_lease_ends(node, resumed, monkeypatch):
    shared = Shared(FaultyNode(node, RENEW, lambda _: not resumed.wait()))
    ends, finished = [], threading.Event()

    def job(turn):
        wait = turn.stopping.wait

        def record(seconds):
            ends.append(now[0] + seconds - turn.until)
            wait(seconds)
            now[0] = THREADS.elapsed()

        now = [THREADS.elapsed()]
        monkeypatch.setattr(turn.stopping, "wait", record)
        turn.wait(WAIT_TIMEOUT)
        monkeypatch.undo()
        turn.stopping.set()
        finished.set()

    runner = shared.run_on_one("poller", job, ttl=1)

    assert finished.wait(WAIT_TIMEOUT)
    assert runner.stop(WAIT_TIMEOUT)
    assert max(ends, default=0.0) <= 1e-6  # no sleep extends beyond the lease


def test_an_item_whose_reply_arrives_late_is_not_given_to_two_workers(node):
    other = Shared(node).queue("mails", lease=600)
    other.put("a")
    other.put("b")
    taken = []

    def stall(send):
        reply = send()
        taken.extend(
            [other.take(WAIT_TIMEOUT), other.take(WAIT_TIMEOUT)]
        )  # the second after the expiry
        other.put("c")
        return reply

    work = (
        Shared(FaultyNode(node, ACQUIRE, once(stall))).queue("mails", lease=0.5).take(WAIT_TIMEOUT)
    )

    assert sorted(each.value for each in taken) == ["a", "b"]
    assert work.value == "c"


@pytest.mark.slow
def test_a_lock_that_is_granted_late_does_not_block_its_own_caller(node):
    def stall(send):
        threading.Event().wait(1.0)  # the request is older than the TTL when it is applied
        return send()

    with Shared(FaultyNode(node, ACQUIRE, once(stall))).lock("a", ttl=1, wait=0) as held:
        held.check()


def test_a_delay_that_times_out_and_is_applied_after_the_lease_has_ended_has_no_effect(node):
    stalled = []

    def stall(send):
        stalled.append(send)
        raise TimeoutError

    parts = Shared(node)._parts
    parts.require_version_4()
    mails = Shared(FaultyNode(node, DELAY, stall)).queue("mails", lease=600)
    mails.put("a")
    work = mails.take(WAIT_TIMEOUT)
    work.put_back(0.001)
    parts.apply(ReleaseLeases(work._lease._owner, "queue/mails"))  # as its expiry would

    assert [send() for send in stalled] == [False]
    assert mails.take(WAIT_TIMEOUT).value == "a"


@pytest.mark.slow
@pytest.mark.parametrize("part", ["lock", "queue"])
def test_a_timeout_ends_a_block_although_its_release_hangs(node, resumed, part):
    is_released = []

    def hang(send):
        resumed.wait(WAIT_TIMEOUT)
        is_released.append(True)
        return send()

    shared, other = Shared(FaultyNode(node, RELEASE, hang)), Shared(node)
    other.queue("a").put(1)

    async def time_out():
        block = shared.lock("a", ttl=600) if part == "lock" else shared.aio.queue("a").take()
        async with asyncio.timeout(None) as timeout, block:
            timeout.reschedule(0)
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        asyncio.run(time_out())

    assert not is_released
    resumed.set()
    with other.lock("a", wait=WAIT_TIMEOUT), other.queue("a").take(WAIT_TIMEOUT):
        assert is_released


@pytest.mark.slow
def test_a_lock_outlives_the_leader():
    with Cluster(3, make_fsm=SharedMachine) as cluster:
        owner, other = (Shared(member.node) for member in cluster.followers())
        with owner.lock("report", ttl=60):
            cluster.stop(cluster.leader())
            cluster.followers()

            with pytest.raises(TimeoutError), other.lock("report", wait=0):
                pass
