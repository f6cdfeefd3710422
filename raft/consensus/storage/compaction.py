"""Log compaction: which entries to delete once a snapshot covers them (thesis 5.1)."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial

from raft.config import Config
from raft.consensus.context import NodeContext
from raft.consensus.state import NodeState
from raft.consensus.storage.pending_restore import PendingRestore
from raft.consensus.storage.raft_log import RaftLog
from raft.consensus.storage.size_index import MIB, LogSizeIndex
from raft.consensus.storage.writer import DiskWriter
from raft.engine.fsm.snapshotter import Snapshotter
from raft.errors import RaftError
from raft.metrics import timed_steps
from raft.types import NO_INDEX, SnapshotMeta, total_size

# Extra entries are kept for a lagging peer, up to this multiple of the log's normal length.
_LAGGING_ENTRIES_FACTOR = 16
# The limit on extra entries that are kept for a lagging peer is never lower than this.
_MIN_LAGGING_ENTRIES = 4096
# The entries that are kept after a snapshot covers them may be as large in total as that snapshot.
# For a small snapshot, the limit is this many MiB instead.
_MIN_RETAINED_MIB = 32
_DEFAULT_TRAILING_LOGS = Config().trailing_logs
_LAGGING_SIZE_FACTOR = 4  # multiplies the retained log's size limit while a peer is lagging
_FREE_SPACE_INTERVAL = 10  # election timeouts between attempts to free space on a full disk
_MEASURED_ENTRIES_PER_STEP = 256


class Compaction:
    """Decides how much of the log to keep. Main thread only; the disk thread does the deleting."""

    def __init__(
        self,
        *,
        context: NodeContext,
        state: NodeState,
        disk: DiskWriter,
        raft_log: RaftLog,
        marks: LogSizeIndex,
        snapshotter: Snapshotter,
        pending_restore: PendingRestore,
    ) -> None:
        self._runtime, self._config = context.runtime, context.config
        self._logger, self._metrics = context.logger, context.metrics
        self._state = state
        self._disk = disk
        self._raft_log = raft_log
        self._size_index = marks
        self._snapshotter = snapshotter
        self._pending_restore = pending_restore
        self.snapshot_size = 0  # of the newest snapshot, in bytes
        # When to try again to free disk space, or None if the disk is not full.
        self._free_space_at: float | None = None

    def update_size_limit(self, meta: SnapshotMeta) -> None:
        """Set the size limit of the retained log to the size of the newest snapshot.

        If a peer is missing more than that, sending the snapshot is faster than sending entries.
        """
        self.snapshot_size = meta.size

    def measure_trailing_entries(self) -> None:
        """Make the stored entries that the snapshot covers count toward the size limit.

        Call at startup. They are never applied again, and may be too many for the start to wait.
        """
        covered = self._raft_log.snapshot_boundary().index
        if NO_INDEX < self._raft_log.first_index() <= covered:
            steps = self._measure_upto(covered)
            self._disk.submit_background(lambda: next(steps, False))

    def _measure_upto(self, last: int) -> Iterator[bool]:
        log, sizes, index = self._raft_log, LogSizeIndex(), NO_INDEX
        # Compaction or a snapshot from the leader may delete entries between two steps.
        while log.first_index() and (index := max(index + 1, log.first_index())) <= last:
            with suppress(RaftError, OSError):  # no state depends on an unreadable entry
                logs = log.entries(index, min(_MEASURED_ENTRIES_PER_STEP, last + 1 - index), MIB)
                index = logs[-1].index
                sizes.add(total_size(logs), index)
            yield True
        self._size_index.before_start = sizes

    def compact(self, snapshot_index: int, peer_indexes: Sequence[int] = ()) -> None:
        """Schedule deletion of the entries that a snapshot covers, except the trailing ones.

        A leader passes its `peer_indexes`, and also keeps what a lagging peer needs, up to a limit.
        Otherwise a peer that is slow to install a snapshot would need another one each time. On a
        full disk, all covered entries are deleted.
        """
        config, marks = self._config, self._size_index
        # A user who asks for more entries gets as much room for each as the default has.
        requested_mib = _MIN_RETAINED_MIB * config.trailing_logs // _DEFAULT_TRAILING_LOGS
        retained_mib = max(_MIN_RETAINED_MIB, self.snapshot_size // MIB, requested_mib)
        upto = min(snapshot_index, self._raft_log.durable_index() - config.trailing_logs)
        upto = max(upto, min(snapshot_index, marks.index_before_last_mib(retained_mib)))
        behind = [i for i in peer_indexes if i < self._raft_log.snapshot_boundary().index]
        if self._disk.is_full:
            upto = snapshot_index
        elif behind:
            max_extra = max(
                _MIN_LAGGING_ENTRIES,
                _LAGGING_ENTRIES_FACTOR * (config.trailing_logs + config.snapshot_threshold),
            )
            floor = max(
                upto - max_extra,
                marks.index_before_last_mib(_LAGGING_SIZE_FACTOR * retained_mib),
            )
            upto = min(upto, max(floor, min(behind)))
        if upto >= (first := self._raft_log.first_index()) > 0:
            step = partial(self._raft_log.compact_step, upto)
            self._disk.submit_background(timed_steps(self._metrics, "raft.compactLogs", step))
            self._logger.info("compacting log first=%d last=%d", first, upto)

    def free_disk_space(self, peer_indexes: Sequence[int] = ()) -> None:
        """Free space on a full disk by compacting the log and taking a new snapshot.

        Called periodically in every role. A small snapshot fits even on a full disk. A large one
        may fit only after the compaction, so a failed snapshot is retried once there is space.

        Does nothing while a user's restore is uncommitted. The restore may still be undone, and the
        data from before it would then be needed.
        """
        now, is_full = self._runtime.monotonic(), self._disk.is_full
        if self._pending_restore.meta is not None:
            return
        if not is_full:
            if self._free_space_at is not None and self._snapshotter.failure:
                self._snapshotter.take_now()
            self._free_space_at = None
        elif self._free_space_at is None or now >= self._free_space_at:
            self._free_space_at = now + _FREE_SPACE_INTERVAL * self._config.election_timeout
            covered = self._raft_log.snapshot_boundary().index
            self.compact(covered, peer_indexes)
            if self._state.applied_index > covered and not self._snapshotter.has_requests():
                self._snapshotter.take_now()
