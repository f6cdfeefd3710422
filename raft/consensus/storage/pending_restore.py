"""Tracks a user restore until it commits, and then keeps or removes its snapshot.

A user restore replaces the cluster's state with a snapshot that the user supplies. Until it
commits, a later leader may overwrite it, like any uncommitted entry. The snapshot store marks such
a snapshot as `unsettled`. The mark survives a restart, and is cleared once the commit index is
known to have reached the snapshot's index.
"""

from collections.abc import Callable

from raft.consensus.storage.writer import DiskWriter
from raft.interfaces import SnapshotStore
from raft.logs import Logger
from raft.types import SnapshotMeta


class PendingRestore:
    """Tracks the snapshot of a user's restore that is not committed yet. Main thread only.

    Invariant: while there is such a snapshot, the log has no entries before it. If the restore is
    overwritten, a leader may therefore have to resend data that this node had already seen
    committed.
    """

    def __init__(self, disk: DiskWriter, snapshots: SnapshotStore, logger: Logger) -> None:
        self._disk = disk
        self._snapshots = snapshots
        self._logger = logger
        self.meta: SnapshotMeta | None = None

    def settle(self, meta: SnapshotMeta) -> None:
        """Make the pending restore permanent, because the commit index has reached it."""
        self.meta = None
        self._run_on_disk_thread(lambda: self._snapshots.settle(meta.id))
        self._logger.info("restored snapshot is committed id=%s index=%d", meta.id, meta.index)

    def replace(self, meta: SnapshotMeta) -> None:
        """Switch to a leader's snapshot, and remove the uncommitted snapshot that it replaces."""
        older, self.meta = self.meta, meta if meta.unsettled else None
        if older is not None:
            self.discard(older)
            self._logger.warning(
                "discarding uncommitted user restore id=%s index=%d", older.id, older.index
            )

    def discard(self, meta: SnapshotMeta) -> None:
        """Schedule the removal of a stored snapshot that must not be used."""
        self._run_on_disk_thread(lambda: self._snapshots.remove(meta.id))

    def _run_on_disk_thread(self, action: Callable[[], None]) -> None:
        """Run a snapshot cleanup on the disk thread.

        A failure is only logged, because the next startup repeats the cleanup.
        """

        def step() -> bool:
            try:
                action()
            except Exception as error:  # noqa: BLE001 - a store may raise anything
                self._logger.warning("failed to clean up snapshots error=%s", error)
            return False

        self._disk.submit_background(step)
