"""Snapshot stores: one on disk, one in memory, and one that discards snapshots."""

from raft.snapshots.discard import DiscardSnapshotStore
from raft.snapshots.file import FileSnapshotStore
from raft.snapshots.inmem import InmemSnapshotStore

__all__ = ["DiscardSnapshotStore", "FileSnapshotStore", "InmemSnapshotStore"]
