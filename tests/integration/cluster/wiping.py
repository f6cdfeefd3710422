"""Helpers for tests in which a voter loses its disk."""

from raft.snapshots import InmemSnapshotStore
from raft.testing.cluster import Cluster, Member, WatchedStore
from tests.integration.cluster.helpers import WAIT_TIMEOUT


def wipe(cluster: Cluster, member: Member) -> None:
    """Replace the stores of a stopped server with empty ones."""
    store = WatchedStore(member.id, cluster.invariants)
    member.logs = member.stable = store
    member.snapshots = InmemSnapshotStore()
    cluster.invariants.rebuilt(member.id)


def has_vote(at, member):
    return at.node.get_configuration().result(WAIT_TIMEOUT).has_vote(member.id)
