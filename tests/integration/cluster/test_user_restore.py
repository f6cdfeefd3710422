"""Test user restore, which replaces a cluster's state with a snapshot (SNP-16 to SNP-39)."""

import io
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest

from raft import (
    NotLeaderError,
    RaftError,
    RestoreInProgressError,
    SnapshotError,
    SnapshotMeta,
    StorageFailedError,
)
from raft.consensus.restore import user_restore
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import Cluster, Member
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.backups import snapshot_of_five, take_snapshot, wait_for_settled
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, compact, setting

pytestmark = pytest.mark.slow

ROOM = 1 << 24  # for commands that come while a snapshot is copied


class MonotonicStore(InmemStore):
    """A log store that says it may refuse gaps."""

    def is_monotonic(self) -> bool:
        return True


def make_cluster(*, monotonic: bool) -> Cluster:
    cluster = Cluster(0, bootstrap=False)
    for _ in range(3):
        cluster.add(logs=MonotonicStore() if monotonic else None)
    cluster.bootstrap()
    return cluster


def commands(first: int, last: int) -> list[bytes]:
    return [b"test-%d" % n for n in range(first, last + 1)]


def apply_range(leader: Member, first: int, last: int) -> None:
    for future in [leader.node.apply(command) for command in commands(first, last)]:
        future.result(WAIT_TIMEOUT)


@pytest.mark.parametrize("fresh", [False, True])
@pytest.mark.parametrize("monotonic", [False, True])
@pytest.mark.parametrize("offset", [0, 1, 2, 100, 1000, 10 * ROOM])
def test_a_snapshot_replaces_everything(offset: int, monotonic: bool, fresh: bool) -> None:
    """SNP-16, SNP-17, SNP-18, SNP-19, SNP-20, SNP-21, SNP-22, SNP-23, SNP-24, SNP-25, SNP-26,
    SNP-27, SNP-28, SNP-29, SNP-30, SNP-31, SNP-32, SNP-33, SNP-34, SNP-35, SNP-36, SNP-37, SNP-38,
    SNP-39: indexes are left out, and a no-op stands behind them. Our log has no hole on any store,
    so it always begins with that no-op; the original's begins there on a monotonic store only.
    """
    with ExitStack() as stack:
        cluster = stack.enter_context(make_cluster(monotonic=monotonic))
        leader = cluster.leader()
        apply_range(leader, 0, 9)
        meta, data = take_snapshot(leader)
        apply_range(leader, 10, 19)
        if fresh:
            cluster = stack.enter_context(make_cluster(monotonic=monotonic))
            leader = cluster.leader()
            leader.node.barrier().result(WAIT_TIMEOUT)
        last = leader.node.last_index()
        meta = replace(meta, index=meta.index + offset)

        leader.node.restore(meta, io.BytesIO(data), WAIT_TIMEOUT)

        expected = max(last + ROOM, meta.index + 1) + 1
        assert leader.node.last_index() == expected
        assert leader.fsm.commands() == commands(0, 9)
        cluster.wait_for(
            lambda: {m.logs.first_index() for m in cluster.running()} == {expected},
            what="all logs to begin behind the restore",
        )
        apply_range(leader, 20, 29)
        assert cluster.assert_same_state() == commands(0, 9) + commands(20, 29)
        wait_for_settled(cluster)


def test_followers_can_be_read_as_soon_as_a_restore_has_returned() -> None:
    with Cluster(5) as cluster:
        leader = cluster.leader()
        apply_range(leader, 0, 4)
        meta, data = take_snapshot(leader)
        for _ in range(5):
            apply_range(leader, 5, 5)

            leader.node.restore(meta, io.BytesIO(data), WAIT_TIMEOUT)

            reads = [(each, each.node.read_barrier(WAIT_TIMEOUT)) for each in cluster.running()]
            for member, read in reads:
                read.result(WAIT_TIMEOUT)
                assert member.fsm.commands() == commands(0, 4)


class HeldReader(io.BytesIO):
    """A snapshot whose reading waits until the test lets it go on."""

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self.is_read = threading.Event()
        self.may_go_on = threading.Event()

    def read(self, size: int | None = -1, /) -> bytes:
        self.is_read.set()
        self.may_go_on.wait(WAIT_TIMEOUT)
        return super().read(size)


def restoring(leader: Member, meta: SnapshotMeta, reader: io.BytesIO) -> Callable[[], object]:
    """Restore on a thread of its own; return what waits for it and gives its error or None."""
    outcome: list[object] = []

    def restore() -> None:
        try:
            leader.node.restore(meta, reader, WAIT_TIMEOUT)
            outcome.append(None)
        except RaftError as error:
            outcome.append(error)

    thread = threading.Thread(target=restore, daemon=True)
    thread.start()

    def wait() -> object:
        thread.join(WAIT_TIMEOUT)
        return outcome[0]

    return wait


@pytest.mark.real_time
def test_writes_go_on_until_all_of_a_snapshot_is_there() -> None:
    with snapshot_of_five() as (cluster, leader, meta, data):
        reader = HeldReader(data)
        wait = restoring(leader, meta, reader)
        assert reader.is_read.wait(WAIT_TIMEOUT)

        assert leader.node.apply(b"replaced").result(WAIT_TIMEOUT) == 6
        with pytest.raises(RestoreInProgressError, match="another snapshot"):
            leader.node.restore(meta, io.BytesIO(data), WAIT_TIMEOUT)
        reader.may_go_on.set()

        assert wait() is None
        assert len(cluster.assert_same_state()) == 5


@pytest.mark.parametrize("cause", ["the members have changed", "3 entries were written"])
@pytest.mark.real_time
def test_a_snapshot_whose_place_is_gone_when_it_is_there_changes_nothing(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "entries" in cause:
        monkeypatch.setattr(user_restore, "_RESERVED_INDEXES", 3)
    with snapshot_of_five() as (cluster, leader, meta, data):
        reader = HeldReader(data)
        wait = restoring(leader, meta, reader)
        assert reader.is_read.wait(WAIT_TIMEOUT)
        apply_count(leader, 3)
        if "members" in cause:
            leader.node.add_nonvoter("n9", "n9:1").result(WAIT_TIMEOUT)

        reader.may_go_on.set()

        error = wait()
        assert isinstance(error, RestoreInProgressError)
        assert cause in str(error)
        assert leader.node.apply(b"x").result(WAIT_TIMEOUT) == 9
        assert len(cluster.assert_same_state()) == 9
        wait_for_settled(cluster)


@pytest.mark.real_time
def test_writes_are_refused_while_the_state_machine_tries_a_snapshot() -> None:
    is_tried, may_go_on = threading.Event(), threading.Event()

    class Slow(RecordingFSM):
        def restore(self, reader: Any) -> None:
            is_tried.set()
            may_go_on.wait(WAIT_TIMEOUT)
            super().restore(reader)

    with Cluster(3, make_fsm=Slow) as cluster:
        leader = cluster.leader()
        apply_count(leader, 5)
        meta, data = take_snapshot(leader)
        wait = restoring(leader, meta, io.BytesIO(data))
        assert is_tried.wait(WAIT_TIMEOUT)

        refused = [
            leader.node.apply(b"x"),
            leader.node.barrier(),
            leader.node.add_nonvoter("n9", "n9:1"),
            leader.node.leadership_transfer(),
        ]

        assert {type(future.error(WAIT_TIMEOUT)) for future in refused} == {RestoreInProgressError}
        may_go_on.set()
        assert wait() is None
        assert leader.node.apply(b"x").result(WAIT_TIMEOUT) == 6


@pytest.mark.parametrize(
    ("wrong", "longer", "said"),
    [
        pytest.param({}, -1, "bytes instead of", id="too few bytes"),
        pytest.param({}, 1, "bytes instead of", id="too many bytes"),
        pytest.param({"version": -1}, 0, "unsupported snapshot version -1", id="no version"),
        pytest.param({"version": 2}, 0, "unsupported snapshot version 2", id="a later version"),
        pytest.param({"index": -1}, 0, "is out of range", id="no index"),
        pytest.param({"index": 2**62}, 0, "is out of range", id="an index nobody believes"),
        pytest.param({"index": 2**64}, 0, "is out of range", id="an index of 65 bits"),
    ],
)
def test_a_snapshot_that_is_not_as_it_says_changes_nothing(
    wrong: dict[str, Any], longer: int, said: str
) -> None:
    """The others refuse such an index: the leader alone would have it, and commit no more."""
    with snapshot_of_five() as (cluster, leader, meta, data):
        content = io.BytesIO((data + b"x")[: len(data) + longer])

        with pytest.raises(SnapshotError, match=said):
            leader.node.restore(replace(meta, checksum="", **wrong), content, WAIT_TIMEOUT)

        assert not any(listed.unsettled for listed in leader.snapshots.list())
        assert leader.node.apply(b"x").result(WAIT_TIMEOUT) == 6
        assert len(cluster.assert_same_state()) == 6


def test_a_snapshot_of_a_very_late_index_leaves_room_for_the_next() -> None:
    """Otherwise the cluster could never read its own backups."""
    with snapshot_of_five(1) as (_cluster, leader, meta, data):
        leader.node.restore(replace(meta, index=2**62 - 1), io.BytesIO(data), WAIT_TIMEOUT)

        apply_count(leader, 2)
        again, data = take_snapshot(leader)
        leader.node.restore(again, io.BytesIO(data), WAIT_TIMEOUT)

        assert leader.node.apply(b"x").result(WAIT_TIMEOUT) == 8


def test_a_reader_that_fails_changes_nothing() -> None:
    class Broken(io.BytesIO):
        def read(self, size: int | None = -1, /) -> bytes:
            raise OSError("gone")

    with Cluster(1) as cluster:
        leader = cluster.leader()
        apply_count(leader, 5)
        meta, _ = take_snapshot(leader)

        with pytest.raises(SnapshotError, match="gone"):
            leader.node.restore(meta, Broken(), WAIT_TIMEOUT)

        assert leader.node.apply(b"x").result(WAIT_TIMEOUT) == 6


class Hesitant(InmemSnapshotStore):
    """Stores a snapshot given by hand, and says that it failed; so it may with its removal."""

    def __init__(self, *, may_remove: bool) -> None:
        super().__init__()
        self._may_remove = may_remove

    def _add(self, meta: SnapshotMeta, data: bytes) -> None:
        super()._add(meta, data)
        if meta.unsettled:
            raise OSError("is it there?")

    def remove(self, snapshot_id: str) -> None:
        if not self._may_remove:
            raise OSError("will it go?")
        super().remove(snapshot_id)


@pytest.mark.parametrize(
    ("may_remove", "error"), [(True, SnapshotError), (False, StorageFailedError)]
)
def test_a_snapshot_that_may_be_stored_is_taken_back_or_its_outcome_unknown(
    may_remove: bool, error: type[RaftError]
) -> None:
    """A restart would start from it."""
    with Cluster(0, bootstrap=False) as cluster:
        member = cluster.add(snapshots=Hesitant(may_remove=may_remove))
        cluster.bootstrap()
        leader = cluster.leader()
        apply_count(leader, 5)
        meta, data = take_snapshot(leader)

        with pytest.raises(error, match="is it there"):
            leader.node.restore(meta, io.BytesIO(data), WAIT_TIMEOUT)

        assert [m for m in member.snapshots.list() if m.unsettled] == [] or not may_remove
        assert cluster.leader().node.apply(b"x").result(WAIT_TIMEOUT) == 6


def test_writes_after_a_failed_restore_rollback_survive_a_restart() -> None:
    """A later term proves that it never happened. In the same one it would take the log's place."""
    with Cluster(0, bootstrap=False) as cluster:
        member = cluster.add(snapshots=Hesitant(may_remove=False))
        cluster.bootstrap()
        apply_count(cluster.leader(), 5)
        term = member.node.current_term()
        meta, data = take_snapshot(member)
        with pytest.raises(StorageFailedError, match="take effect after a restart"):
            member.node.restore(replace(meta, index=1000), io.BytesIO(data), WAIT_TIMEOUT)
        cluster.wait_for(lambda: member.node.current_term() > term)
        apply_count(cluster.leader(), 3, b"later")

        cluster.restart(member)
        cluster.leader().node.barrier().result(WAIT_TIMEOUT)

        assert len(cluster.assert_same_state()) == 8


def test_only_a_leader_restores() -> None:
    with snapshot_of_five() as (cluster, _leader, meta, data):
        follower = cluster.followers()[0]

        with pytest.raises(NotLeaderError):
            follower.node.restore(meta, io.BytesIO(data), WAIT_TIMEOUT)


@pytest.mark.real_time
def test_leadership_lost_while_copying_leaves_the_cluster_as_it_was() -> None:
    """Covers user restore: what only the old leader has stored is removed there, too."""
    with Cluster(3) as cluster:
        old = cluster.leader()
        apply_count(old, 5)
        meta, data = take_snapshot(old)
        reader = HeldReader(data)
        wait = restoring(old, meta, reader)
        assert reader.is_read.wait(WAIT_TIMEOUT)

        cluster.disconnect(old)
        error = wait()
        assert isinstance(error, RaftError)
        reader.may_go_on.set()
        cluster.heal()

        leader = cluster.leader()
        apply_count(leader, 5)
        assert len(cluster.assert_same_state()) == 10
        wait_for_settled(cluster)


@pytest.mark.real_time
def test_a_restore_that_only_its_leader_has_is_given_up() -> None:
    """Covers a user restore on an isolated leader: the others' next snapshot replaces it."""

    with Cluster(3, configure=setting(trailing_logs=0)) as cluster:
        old = cluster.leader()
        apply_count(old, 5)
        meta, data = take_snapshot(old)
        apply_count(old, 5)
        followers = cluster.followers()
        cluster.assert_same_state()
        reader = HeldReader(data)
        wait = restoring(old, meta, reader)
        assert reader.is_read.wait(WAIT_TIMEOUT)
        for follower in followers:
            cluster.cut(old, follower)  # heartbeats fail, the lease still runs
        reader.may_go_on.set()
        assert isinstance(wait(), RaftError)
        cluster.disconnect(old)

        leader = cluster.leader()
        apply_count(leader, 5)
        compact(leader.node, leader.logs, without=[old.id])
        cluster.heal()

        assert len(cluster.assert_same_state()) == 15
        wait_for_settled(cluster)


def test_a_restore_survives_its_leader_once_a_majority_has_it() -> None:
    with snapshot_of_five() as (cluster, leader, meta, data):
        apply_count(leader, 5)

        leader.node.restore(meta, io.BytesIO(data), WAIT_TIMEOUT)
        cluster.stop(leader)

        assert len(cluster.assert_same_state()) == 5
        apply_count(cluster.leader(), 1)
        cluster.restart(leader)
        assert len(cluster.assert_same_state()) == 6
