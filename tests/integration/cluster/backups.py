"""Takes the snapshots that tests pass to `Raft.restore`."""

from collections.abc import Iterator
from contextlib import contextmanager

from raft import (
    SnapshotMeta,
)
from raft.testing.cluster import Cluster, Member
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count


def take_snapshot(leader: Member) -> tuple[SnapshotMeta, bytes]:
    future = leader.node.snapshot()
    future.result(WAIT_TIMEOUT)
    meta, reader = future.open()
    with reader:
        return meta, reader.read()


@contextmanager
def snapshot_of_five(
    members: int = 3,
) -> Iterator[tuple[Cluster, Member, SnapshotMeta, bytes]]:
    """Give a cluster, and the snapshot of five commands that its leader has taken."""
    with Cluster(members) as cluster:
        leader = cluster.leader()
        apply_count(leader, 5)
        yield cluster, leader, *take_snapshot(leader)


def wait_for_settled(cluster: Cluster) -> None:
    """Wait until no snapshot bears the mark: the disk thread sees to that between its writes."""
    cluster.wait_for(
        lambda: not [s for m in cluster.running() for s in m.snapshots.list() if s.unsettled],
        what="all marks to be gone",
    )
