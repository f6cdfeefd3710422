"""Test restarting a single server from its existing stores."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raft import Config
from raft.consensus.follower import Follower
from raft.interfaces import CommitTrackingLogStore, MonotonicLogStore
from raft.snapshots import FileSnapshotStore
from raft.stores import InmemStore, LogCache
from raft.testing.cluster import SCALE, Cluster, Member
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count


class MonotonicStore(InmemStore):
    """A log store that would refuse gaps."""

    def is_monotonic(self) -> bool:
        return True


Restart = Callable[[Cluster, Member], Member]


def trailing(config: Config) -> None:
    config.trailing_logs = 10


def single(configure: Callable[[Config], None], **stores: Any) -> Cluster:
    """Return a cluster of one server over the stores given."""
    cluster = Cluster(0, configure=configure)
    cluster.add(**stores)
    cluster.bootstrap()
    return cluster


def with_snapshot(cluster: Cluster) -> tuple[Member, int]:
    """Apply 100 commands, take a snapshot, wait for compaction; return the index covered."""
    member = cluster.leader()
    apply_count(member, 100)
    member.node.snapshot().result(WAIT_TIMEOUT)
    (meta,) = member.snapshots.list()
    cluster.wait_for(lambda: member.logs.first_index() > 1, what="compaction")
    return member, meta.index


@pytest.fixture
def restart_patiently(monkeypatch: pytest.MonkeyPatch) -> Restart:
    """Restarts a member so that it stays a follower while the test looks at it."""

    def restart(cluster: Cluster, member: Member) -> Member:
        monkeypatch.setattr(
            Follower, "_is_sole_voter", lambda _: False
        )  # the only voter would not wait
        member.config.heartbeat_timeout = member.config.election_timeout = 60.0 * SCALE
        return cluster.restart(member)

    return restart


@pytest.mark.parametrize(
    ("make_store", "contract"),
    [
        pytest.param(InmemStore, None, id="SNP-01"),
        pytest.param(MonotonicStore, MonotonicLogStore, id="SNP-02"),
        pytest.param(InmemStore, CommitTrackingLogStore, id="SNP-03"),
    ],
)
@pytest.mark.parametrize("capacity", [None, 64], ids=["store", "cache"])
def test_the_newest_snapshot_is_restored_before_the_constructor_returns(
    tmp_path: Path,
    make_store: type[InmemStore],
    contract: Any,
    capacity: int | None,
    restart_patiently: Restart,
) -> None:
    """Covers SNP-01, SNP-02 and SNP-03 of tests/scenarios.md."""
    store = make_store()
    logs = store if capacity is None else LogCache(capacity, store)
    assert contract is None or isinstance(logs, contract)
    snapshots = FileSnapshotStore(tmp_path)
    with single(trailing, logs=logs, stable=store, snapshots=snapshots) as cluster:
        member, covered = with_snapshot(cluster)
        ends = (logs.first_index(), logs.last_index())
        assert ends == (covered - 10 + 1, covered)

        restart_patiently(cluster, member)

        assert member.node.applied_index() == covered
        assert len(member.fsm.commands()) == 100
        assert len(snapshots.list()) == 1
        assert (logs.first_index(), logs.last_index()) == ends


def test_a_store_says_whether_it_is_monotonic() -> None:
    """CFG-03; a cache over a store without the capability has none either, instead of False."""
    plain, declaring = InmemStore(), MonotonicStore()

    assert not isinstance(plain, MonotonicLogStore)
    assert not isinstance(LogCache(4, plain), MonotonicLogStore)
    assert declaring.is_monotonic()
    cache = LogCache(4, declaring)
    assert isinstance(cache, MonotonicLogStore)
    assert cache.is_monotonic()
