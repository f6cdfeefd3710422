"""Test disk failure handling and the write invariants with disks that stall or fail."""

from collections.abc import Callable
from pathlib import Path

import pytest

from raft import StorageFailedError
from raft.snapshots import FileSnapshotStore
from raft.stores import InmemStore, SegmentLog
from raft.testing.cluster import SCALE, Cluster, Member
from raftsqlite import SQLiteStore
from tests.integration.cluster.helpers import (
    PROPAGATION,
    WAIT_TIMEOUT,
    apply_count,
    setting,
    stays_so,
)
from tests.integration.cluster.stores import WilfulStore


def wilful_leader(cluster: Cluster, **options: object) -> tuple[Member, WilfulStore]:
    """Start three members, the first of which leads over a store with a will of its own."""
    store = WilfulStore()
    first = cluster.add(logs=store, stable=store, **options)  # type: ignore[arg-type] # as add's
    cluster.bootstrap([first])
    cluster.leader()
    for _ in range(2):
        other = cluster.add()
        first.node.add_voter(other.id, other.address).result(WAIT_TIMEOUT)
    cluster.followers()
    # What a leader notes about its voters is written after they have joined.
    cluster.wait_for(lambda: len(first.node._core.incarnations.records) == 2)
    return first, store


def has_stepped_down(member: Member) -> Callable[[], bool]:
    return lambda: not member.is_leader()


@pytest.mark.slow
def test_a_leader_steps_down_after_a_failed_write() -> None:
    with Cluster(0) as cluster:
        first, store = wilful_leader(cluster)
        store.fails = store.probes_fail = True

        future = first.node.apply(b"x")

        assert isinstance(future.error(WAIT_TIMEOUT), StorageFailedError | type(None))
        cluster.wait_for(has_stepped_down(first))
        cluster.wait_for(lambda: cluster.leader() is not first)
        stays_so(cluster, "unfit", 5 * PROPAGATION, has_stepped_down(first))
        apply_count(cluster.leader(), 10)

        store.fails = store.probes_fail = False

        assert len(cluster.assert_same_state()) in (10, 11)


@pytest.mark.slow
@pytest.mark.real_time
def test_a_leader_steps_down_after_a_stalled_write() -> None:
    with Cluster(0, configure=setting(disk_stall_timeout=0.3 * SCALE)) as cluster:
        first, store = wilful_leader(cluster)
        store.free.clear()

        future = first.node.apply(b"x")  # the others commit it: our own disk is not needed

        assert future.result(WAIT_TIMEOUT) == 1
        cluster.wait_for(has_stepped_down(first))
        cluster.wait_for(lambda: any(m.is_leader() for m in cluster.running() if m is not first))
        assert isinstance(first.node.apply(b"y").error(WAIT_TIMEOUT), Exception)

        store.free.set()

        assert cluster.assert_same_state()[0] == b"x"


class BlindStore(InmemStore):
    """Cannot be read while `is_blind`."""

    is_blind = False

    def last_index(self) -> int:
        if self.is_blind:
            raise OSError("disk cannot be read")
        return super().last_index()


@pytest.mark.slow
def test_a_store_that_cannot_be_read_when_leadership_ends_is_tried_again() -> None:
    with Cluster(0) as cluster:
        store = BlindStore()
        first = cluster.add(logs=store, stable=store)
        cluster.bootstrap([first])
        cluster.leader()
        for _ in range(2):
            other = cluster.add()
            first.node.add_voter(other.id, other.address).result(WAIT_TIMEOUT)
        apply_count(first, 3)

        store.is_blind = True
        cluster.disconnect(first)
        cluster.wait_for(lambda: first.node._core.storage_error is not None)
        store.is_blind = False
        cluster.heal()

        cluster.wait_for(lambda: first.node._core.storage_error is None)
        assert first.node.failure is None
        for command in (b"1", b"2", b"3"):
            first.node.call(command, WAIT_TIMEOUT)  # leaders may still change
        assert len(cluster.assert_same_state()) == 6


def test_a_damaged_newest_snapshot_does_not_keep_a_peer_out(tmp_path: Path) -> None:
    """An older one is sent, if the log goes on behind it."""

    snapshots = FileSnapshotStore(tmp_path, retain=2)
    with Cluster(0, configure=setting(trailing_logs=5)) as cluster:
        first = cluster.add(snapshots=snapshots)
        cluster.bootstrap([first])
        leader = cluster.leader()
        for count in (20, 2):
            apply_count(leader, count, b"before-%d" % count)
            leader.node.snapshot().result(WAIT_TIMEOUT)
        cluster.wait_for(lambda: leader.node._core.raft_log.first_index() > 1)
        newest = snapshots.list()[0]
        state = tmp_path / "snapshots" / newest.id / "state.bin"
        state.write_bytes(b"spoiled" + state.read_bytes()[7:])

        joiner = cluster.add()
        leader.node.add_voter(joiner.id, joiner.address).result(WAIT_TIMEOUT)

        assert len(cluster.assert_same_state()) == 22
        assert joiner.fsm.restores == 1


@pytest.mark.real_time
def test_a_log_in_segments_is_opened_anew_after_its_stable_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError("disk on fire")

    with (
        SQLiteStore(tmp_path / "raft.db") as stable,
        SegmentLog(tmp_path / "log", stable) as logs,
        Cluster(0) as cluster,
    ):
        first = cluster.add(logs=logs, stable=stable)
        cluster.bootstrap([first])
        apply_count(cluster.leader(), 3)
        with monkeypatch.context() as failing:
            failing.setattr("raft.util.system.pwrite_durably", fail)
            failing.setattr("raft.util.system.pwrite", fail)  # where Python lacks RWF_DSYNC
            stable._database._failure = OSError("disk on fire")  # as a failed write leaves it

            assert first.node.apply(b"x").error(WAIT_TIMEOUT) is not None
            cluster.wait_for(has_stepped_down(first))

        apply_count(cluster.leader(), 3)
        assert logs.last_index() == first.node.last_index()
