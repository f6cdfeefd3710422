"""Test log replication, lagging followers and catch-up by snapshot (scenario area REP)."""

import threading
from collections.abc import Sequence

import pytest

from raft import EnqueueTimeoutError, Log, NothingNewToSnapshotError, NotLeaderError
from raft.stores import InmemStore, LogCache
from raft.testing.cluster import Cluster, Member
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import (
    HEARTBEAT,
    WAIT_TIMEOUT,
    apply_count,
    leave_behind_snapshot,
    setting,
)


def snapshot_all(cluster: Cluster) -> None:
    """Take a snapshot on every node; one that has applied nothing new may say so."""
    for member in cluster.running():
        error = member.node.snapshot().error(WAIT_TIMEOUT)
        assert error is None or isinstance(error, NothingNewToSnapshotError)


@pytest.mark.slow
@pytest.mark.real_time
def test_a_hundred_threads_apply_at_once() -> None:
    """Covers REP-03 of tests/scenarios.md."""
    with Cluster(3) as cluster:
        leader = cluster.leader()
        errors: list[BaseException | None] = []

        def apply(number: int) -> None:
            errors.append(leader.node.apply(b"test-%d" % number).error(WAIT_TIMEOUT))

        threads = [threading.Thread(target=apply, args=(n,), daemon=True) for n in range(100)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

        assert errors == [None] * 100
        assert len(cluster.assert_same_state()) == 100


class StuckStore(InmemStore):
    """Holds every write up while `free` is not set."""

    def __init__(self) -> None:
        super().__init__()
        self.free = threading.Event()
        self.free.set()

    def store_logs(self, logs: Sequence[Log]) -> None:
        self.free.wait(WAIT_TIMEOUT)
        super().store_logs(logs)


@pytest.mark.parametrize("timeout", [0.001, 0])
@pytest.mark.real_time
def test_a_full_queue_times_out(timeout: float) -> None:
    """REP-04: more bytes are unanswered than `max_pending_bytes` allows."""

    store = StuckStore()
    with Cluster(0, configure=setting(max_command_bytes=1000, max_pending_bytes=1000)) as cluster:
        member = cluster.add(logs=store, stable=store)
        cluster.bootstrap()
        leader = cluster.leader()
        leader.node.barrier().result(WAIT_TIMEOUT)
        store.free.clear()

        taken = leader.node.apply(b"x" * 600)
        refused = leader.node.apply(b"x" * 600, timeout=timeout)
        error = refused.error(WAIT_TIMEOUT)
        store.free.set()

        assert isinstance(error, EnqueueTimeoutError)
        assert taken.result(WAIT_TIMEOUT) == 1
        leader.node.barrier().result(WAIT_TIMEOUT)
        assert member.fsm.commands() == [b"x" * 600]


def test_a_deposed_leader_raises_not_leader_even_if_its_queue_is_full() -> None:
    """Another server can take the command; this one has no room until its FSM goes on."""
    door = threading.Event()

    class Slow(RecordingFSM):
        def apply(self, log: Log) -> int:
            door.wait(WAIT_TIMEOUT)
            return super().apply(log)

    with Cluster(
        3, configure=setting(max_command_bytes=100, max_pending_bytes=100), make_fsm=Slow
    ) as cluster:
        leader = cluster.leader()
        cluster.wait_for(lambda: leader.node.commit_index() > 1)
        slow = leader.node.apply(bytes(100))
        cluster.wait_for(lambda: leader.node.commit_index() >= slow.index() > 0)
        cluster.disconnect(leader)
        cluster.wait_for(lambda: not leader.is_leader())

        refused = leader.node.apply(b"x", timeout=HEARTBEAT)

        assert isinstance(refused.error(WAIT_TIMEOUT), NotLeaderError)
        door.set()
        assert slow.result(WAIT_TIMEOUT) == 1


class FailingOnceStore(InmemStore):
    """Fails the next write when told to."""

    def __init__(self) -> None:
        super().__init__()
        self.fail_next = False
        self.failed = threading.Event()

    def _fail(self) -> None:
        if self.fail_next:
            self.fail_next = False
            self.failed.set()
            raise OSError("disk on fire")

    def store_logs(self, logs: Sequence[Log]) -> None:
        self._fail()
        super().store_logs(logs)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        self._fail()
        super().replace_suffix(first, logs)


def test_a_log_cache_does_not_hide_entries_that_were_not_stored() -> None:
    """Covers REP-07 and LOG-02 of tests/scenarios.md."""
    with Cluster(1) as cluster:
        store = FailingOnceStore()
        follower = cluster.add(logs=LogCache(100, store), stable=store)
        leader = cluster.leader()
        leader.node.add_voter(follower.id, follower.address).result(WAIT_TIMEOUT)
        apply_count(leader, 5)

        store.fail_next = True
        apply_count(leader, 3, b"after")

        assert store.failed.wait(WAIT_TIMEOUT)
        cluster.assert_same_state()
        follower.logs = store
        cluster.restart(follower)
        assert len(cluster.assert_same_state()) == 8


def test_a_follower_behind_the_log_gets_a_snapshot_and_then_entries() -> None:
    """Covers REP-08 and REP-09 of tests/scenarios.md."""
    with Cluster(3, configure=setting(trailing_logs=10)) as cluster:
        leader, behind = cluster.leader(), cluster.followers()[0]
        leave_behind_snapshot(cluster, behind, [b"%d" % n for n in range(100)])
        apply_count(leader, 100, b"more")

        cluster.heal()

        assert len(cluster.assert_same_state()) == 200
        assert behind.fsm.restores == 1


def test_writes_commit_while_a_follower_leaves_and_returns() -> None:
    """REP-01: it misses a hundred commands, by twenties."""
    with Cluster(3) as cluster:
        leader: Member = cluster.leader()
        unstable = cluster.followers()[0]
        for round_number in range(5):
            cluster.disconnect(unstable)
            apply_count(leader, 20, b"down-%d" % round_number)
            cluster.heal()
            apply_count(leader, 20, b"up-%d" % round_number)

        assert len(cluster.assert_same_state()) == 200
        assert leader.is_leader()
