"""A snapshot store that discards every snapshot.

Use it for log benchmarks and purely in-memory clusters. The log is still compacted, but no snapshot
can be restored, so a member that needs a compacted entry can never catch up.
"""

from collections.abc import Sequence

from raft.errors import SnapshotError
from raft.interfaces import SnapshotSink
from raft.messages import SnapshotReader
from raft.types import SNAPSHOT_VERSION, Configuration, SnapshotMeta


class DiscardSnapshotStore:
    """A `SnapshotStore` that discards every snapshot. Thread-safe."""

    def create(
        self,
        version: int,
        index: int,
        term: int,
        configuration: Configuration,
        configuration_index: int,
        *,
        unsettled: bool = False,
    ) -> SnapshotSink:
        """Return a sink that discards all data written to it."""
        if version != SNAPSHOT_VERSION:
            raise SnapshotError(f"unsupported snapshot version {version}")
        return DiscardSnapshotSink()

    def list(self) -> Sequence[SnapshotMeta]:
        """Return an empty list, because no snapshots are kept."""
        return []

    def open(self, snapshot_id: str) -> tuple[SnapshotMeta, SnapshotReader]:
        """Raise `SnapshotError`, because no snapshots are kept."""
        raise SnapshotError(
            f"cannot open snapshot {snapshot_id}: it was discarded, because this store keeps no"
            " snapshots"
        )

    def settle(self, snapshot_id: str) -> None:
        """Do nothing, because no snapshots are kept."""

    def remove(self, snapshot_id: str) -> None:
        """Do nothing, because no snapshots are kept."""


class DiscardSnapshotSink:
    """A `SnapshotSink` that discards all data written to it."""

    def write(self, data: bytes, /) -> int:
        """Discard `data` and return its length."""
        return len(data)

    def close(self) -> None:
        """Do nothing."""

    def cancel(self) -> None:
        """Do nothing."""

    def flush(self) -> None:
        """Do nothing, because `close` finishes the snapshot."""

    def id(self) -> str:
        """Return the id that all discarded snapshots share."""
        return "discard"
