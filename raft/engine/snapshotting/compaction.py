"""Log compaction: which entries to delete once a snapshot covers them (thesis 5.1)."""

from __future__ import annotations

from raft.engine.context import World
from raft.engine.current_leadership import Leadership
from raft.engine.log.raft_log import RaftLog
from raft.engine.log.size_index import MIB, Marks
from raft.engine.log.writer import Disk
from raft.engine.snapshotting.pending_restore import PendingRestore
from raft.engine.snapshotting.snapshotter import Snapshotter
from raft.engine.state import NodeState
from raft.metrics import timed_steps
from raft.types import SnapshotMeta

# For a lagging peer, keep extra entries: up to this multiple of what the log normally holds.
_PATIENCE = 16
_LEAST_KEPT = 4096  # a lagging peer is always allowed at least this many extra entries
# The log kept behind a snapshot is limited to the snapshot's size, or this many MiB if larger.
_LEAST_MIB = 32
_PATIENCE_MIB = 4  # multiplies the retained log's size limit while a peer is lagging
_ROOM_PERIOD = 10  # election timeouts between attempts to free space on a full disk


class Compaction:
    """Decides how much of the log to keep. Main thread only; the disk thread does the deleting."""

    def __init__(
        self,
        *,
        world: World,
        state: NodeState,
        disk: Disk,
        raft_log: RaftLog,
        marks: Marks,
        snapshotter: Snapshotter,
        pending_restore: PendingRestore,
    ) -> None:
        self._runtime, self._config = world.runtime, world.config
        self._logger, self._metrics = world.logger, world.metrics
        self._state = state
        self._disk = disk
        self._raft_log = raft_log
        self._marks = marks
        self._snapshotter = snapshotter
        self._pending_restore = pending_restore
        self._kept_mib = _LEAST_MIB  # size limit for the entries kept behind a snapshot
        self._room_at: float | None = None  # when to free space again; None unless the disk is full

    def note_size(self, meta: SnapshotMeta) -> None:
        """Set the size limit of the retained log to the size of the newest snapshot.

        If a peer is missing more than that, sending the snapshot is faster than sending entries.
        """
        self._kept_mib = max(_LEAST_MIB, meta.size // MIB)

    def compact(self, snapshot_index: int, leadership: Leadership | None) -> None:
        """Schedule deletion of the entries that a snapshot covers, except the trailing ones.

        Entries that a lagging peer still needs are also kept, up to a limit. Otherwise a peer that
        is slow to install a snapshot would need another one each time. On a full disk, all covered
        entries are deleted.
        """
        config, marks = self._config, self._marks
        upto = min(snapshot_index, self._raft_log.durable_index() - config.trailing_logs)
        upto = max(upto, min(snapshot_index, marks.before(self._kept_mib)))
        peer_indexes = [] if leadership is None else leadership.peer_indexes()
        behind = [i for i in peer_indexes if i < self._raft_log.boundary().index]
        if self._disk.is_full:
            upto = snapshot_index
        elif behind:
            most = max(_LEAST_KEPT, _PATIENCE * (config.trailing_logs + config.snapshot_threshold))
            least = max(upto - most, marks.before(_PATIENCE_MIB * self._kept_mib))
            upto = min(upto, max(least, min(behind)))
        if upto >= self._raft_log.first_index() > 0:
            first = self._raft_log.first_index()
            self._disk.submit_background(
                timed_steps(
                    self._metrics, "raft.compactLogs", lambda: self._raft_log.compact_step(upto)
                )
            )
            self._logger.info("compacting log first=%d last=%d", first, upto)

    def make_room(self, leadership: Leadership | None) -> None:
        """Free space on a full disk by compacting the log and taking a new snapshot.

        Called periodically in every role. A small snapshot fits even on a full disk. A large one
        may fit only after the compaction, so a failed snapshot is retried once there is space. Does
        nothing while a user restore is uncommitted, because the earlier data may still be needed.
        """
        now, is_full = self._runtime.monotonic(), self._disk.is_full
        if self._pending_restore.meta is not None:
            return
        if not is_full:
            if self._room_at is not None and self._snapshotter.failure:
                self._snapshotter.take_now(lambda _: None)
            self._room_at = None
        elif self._room_at is None or now >= self._room_at:
            self._room_at = now + _ROOM_PERIOD * self._config.election_timeout
            covered = self._raft_log.boundary().index
            self.compact(covered, leadership)
            if self._state.applied_index > covered and not self._snapshotter.is_asked():
                self._snapshotter.take_now(lambda _: None)
