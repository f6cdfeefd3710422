"""The InstallSnapshot receiver (§7; thesis Figure 5.3).

The snapshot data is received on a separate thread. The main thread validates the request at the
start, and checks the term and log again at the end. The existing log is kept only if it contains
the snapshot's last entry.
"""

from dataclasses import replace
from functools import partial

from raft.consensus.core import Core
from raft.consensus.disk_loss.lost_writes import check_leader_history
from raft.consensus.inbox_messages import SnapshotReceived
from raft.consensus.state import mark_restore_finished, mark_restore_started
from raft.consensus.storage.snapshot_writer import copy_snapshot
from raft.consensus.storage.store_recovery import recover_disk
from raft.errors import LogNotFoundError, SnapshotError, StorageFailedError
from raft.messages import RPC, InstallSnapshotRequest, InstallSnapshotResponse, SnapshotReader
from raft.types import (
    NO_ENTRY,
    NO_INDEX,
    NO_TERM,
    SNAPSHOT_VERSION,
    EntryID,
    RaftState,
    SnapshotMeta,
    check_configuration,
)


class SnapshotReceiver:
    """Receives and installs snapshots, one at a time per leader. Owned by the main thread.

    A snapshot from a newer leader supersedes one that is still arriving from an earlier leader
    (§5.1), so a dead leader's transfer cannot block it.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._receiving: RPC | None = None  # the latest request, until it completes or fails
        self._sender = (NO_TERM, "")  # (term, id) of the leader that is sending the snapshot
        self._started_at = 0.0  # start time of the current snapshot transfer
        self._incoming_last_entry = NO_ENTRY  # the last entry included in the incoming snapshot

    def begin(self, rpc: RPC, request: InstallSnapshotRequest) -> None:
        """Validate an InstallSnapshot RPC, and start a thread that receives the snapshot.

        A snapshot that this node does not need is acknowledged immediately.
        """
        core = self._core
        refusal = InstallSnapshotResponse(core.header, core.state.term)
        if request.term < core.state.term:
            rpc.respond(refusal)
            return
        if core.storage_error is not None or rpc.reader is None:
            rpc.respond(None, StorageFailedError(f"{core.local_id} cannot accept a snapshot now"))
            return
        if not 0 <= request.snapshot_version <= SNAPSHOT_VERSION:
            raise SnapshotError(f"unsupported snapshot version {request.snapshot_version}")
        try:
            check_configuration(request.configuration)
        except ValueError as exc:
            # For example, a version 0 snapshot lists its peers in a field that this protocol does
            # not carry.
            text = f"the snapshot's configuration contains no usable peers: {exc}"
            raise SnapshotError(text) from exc
        if request.term > core.state.term or core.state.role is not RaftState.FOLLOWER:
            core.become_follower(request.term)
        core.replication_lag.observe_snapshot(request.last_log_index)
        core.follow_leader(request.header)
        core.adopt_cluster_id(rpc)
        check_leader_history(core, request)
        last = EntryID(request.last_log_term, request.last_log_index)
        if not request.unsettled and (write := core.commit_floor.observe_commit(last)):
            core.write("committed as told", write)
        if self._receiving is None and not (request.unsettled or core.pending_restore.meta):
            core.hooks.on_snapshot_offered(request.last_log_index)
        if self._is_redundant(request):
            if self._receiving is None:  # the replay may have passed the snapshot just now
                core.hooks.on_snapshot_ended()
            rpc.respond(replace(refusal, term=request.term, success=True))
            return
        sender = (request.term, request.header.id)
        if self._receiving is not None and self._sender == sender:
            rpc.respond(replace(refusal, term=request.term))
            return
        # A snapshot from an earlier leader may still be arriving. Fail that request, which ends the
        # transfer, so that its partial snapshot takes up no more disk space.
        if self._receiving is not None:
            self._receiving.respond(None, SnapshotError("superseded by a newer leader's snapshot"))
        # Write the "restore in progress" marker before storing the snapshot. Without the marker, a
        # restart would assume that the FSM has already loaded the snapshot.
        try:
            core.write("restore begins", lambda: mark_restore_started(core.stable, last))
            core.logger.info("receiving snapshot index=%d size=%d", last.index, request.size)
            core.threads.spawn("install", partial(self._receive, rpc, request, rpc.reader))
        except BaseException:
            core.hooks.on_snapshot_ended()
            raise
        self._receiving, self._sender, self._incoming_last_entry = rpc, sender, last
        self._started_at = core.runtime.monotonic()

    def finish(self, received: SnapshotReceived) -> None:
        """Install a received snapshot, unless it became obsolete while it was being stored."""
        core, is_latest = self._core, received.rpc is self._receiving
        if is_latest:
            self._receiving = None
        # The marker must stay while an earlier snapshot is installed but not restored.
        is_restored = core.fsm.restores.failure is None
        if not self._install_and_respond(received) and is_latest and is_restored:
            last = self._incoming_last_entry
            core.disk.submit("restore ended", lambda: mark_restore_finished(core.stable, last))
        if is_latest:
            core.hooks.on_snapshot_ended()
        if core.metrics is not None:
            core.metrics.measure_since("raft.rpc.installSnapshot", self._started_at)

    def _install_and_respond(self, received: SnapshotReceived) -> bool:
        """Install the snapshot if it is still needed, and respond. Return True if installed."""
        core, rpc, meta = self._core, received.rpc, received.meta
        request = rpc.command
        if meta is None or not isinstance(request, InstallSnapshotRequest):
            core.logger.warning("failed to receive snapshot error=%s", received.error)
            rpc.respond(None, received.error or SnapshotError("snapshot was not received"))
            return False
        if not self._is_from_leader(request):
            core.pending_restore.discard(meta)  # or the next startup would load it
            rpc.respond(InstallSnapshotResponse(core.header, core.state.term))
            return False
        if core.storage_error is not None:
            core.pending_restore.discard(meta)
            rpc.respond(None, StorageFailedError(f"the disk of {core.local_id} failed"))
            return False
        is_new = not self._is_redundant(request)
        if is_new:
            core.commit_history.on_snapshot_installed(
                meta.last, request.term_ranges, settled=not meta.unsettled
            )
            self._install(meta, received.newest)
        core.mark_configuration()
        core.state.last_contact = core.runtime.monotonic()
        rpc.respond(InstallSnapshotResponse(core.header, core.state.term, success=True))
        return is_new

    def _is_from_leader(self, request: InstallSnapshotRequest) -> bool:
        """Return True if the sender is still this node's leader in the request's term.

        A snapshot can take a long time to arrive, and the sender may have been removed in the
        meantime. A voter could also claim to lead in another server's term, and finish sending its
        snapshot much later.

        This node's role need not be checked, because only a follower knows another server as its
        leader.
        """
        state = self._core.state
        return request.term == state.term and request.header.id == state.leader[1]

    def _is_redundant(self, request: InstallSnapshotRequest) -> bool:
        """Return True if this node already has the state that the offered snapshot contains.

        Such a snapshot is acknowledged without being installed. Otherwise the leader could resend
        it forever.

        A node that holds an uncommitted snapshot from `Raft.restore` has no state from before that
        restore. If a later leader sends an older snapshot, the restore was lost, and the node needs
        the older snapshot. If the leader that made the restore sends one, the request was merely
        delayed.
        """
        core, index = self._core, request.last_log_index
        own = core.pending_restore.meta
        if own is None and index < core.raft_log.snapshot_boundary().index:
            # The log may be compacted beyond this snapshot. It would then look like the log of
            # another history, and be deleted with the acknowledged entries at its end.
            return True
        if own is None and core.hooks.wants_snapshot(index):
            return False  # this node may have the entries, but cannot apply them, or only slowly
        if own is None:
            # The local log may end before the commit index, if committed entries were lost or never
            # reached this disk. A snapshot beyond the end of the log must then be installed. If it
            # were only acknowledged, this node would reject the entries after it, and the leader
            # would resend them forever.
            return index <= min(core.known_committed_index(), core.raft_log.last().index)
        if (index, request.last_log_term) == (own.index, own.term):
            return True
        return index < own.index and request.term <= own.term

    def _install(self, meta: SnapshotMeta, newest: SnapshotMeta | None) -> None:
        """Replace this node's state with a snapshot that has been stored durably.

        Normally this calls `_advance_to`, and the FSM keeps its state if it has already applied
        that far. If this node holds an uncommitted snapshot from `Raft.restore`, the action depends
        on where the new snapshot ends:

        - At or after the restore: call `_advance_to`. The FSM always loads the new snapshot.
        - Before the restore: the restore was lost, so call `_roll_back_to` with the new snapshot.
        - Before both the restore and `newest`, the latest committed local snapshot: call
          `_roll_back_to` with `newest`.
        """
        core, own = self._core, self._core.pending_restore.meta
        if own is not None and meta.index < own.index:
            if newest is not None and not meta.unsettled and newest.last > meta.last:
                # Use the newer local snapshot from before the restore, because the next startup
                # would assume that the FSM has loaded it.
                meta = newest
                core.write("restore begins", lambda: mark_restore_started(core.stable, newest.last))
            self._roll_back_to(meta)
        else:
            self._advance_to(meta, may_go_back=own is not None)
        if not meta.unsettled:
            core.state.set_commit_index(max(core.state.commit_index, meta.index))
            core.corruption.clear_if_repaired()  # an uncommitted snapshot may still be rolled back
        core.publish_log()
        core.hooks.update_report()  # before the response, because a promotion awaits the restore
        core.logger.info("installed snapshot id=%s index=%d", meta.id, meta.index)

    def _advance_to(self, meta: SnapshotMeta, *, may_go_back: bool) -> None:
        """Advance to a snapshot. Keep the log only if it contains the snapshot's last entry.

        The order of the steps matters. The log is read first, so that nothing has changed yet if
        that entry turns out to be corrupt. The log is deleted last. If the deletion fails, the
        in-memory state is still valid, and reloading the log completes the deletion.
        """
        core, last = self._core, meta.last
        is_held = self._log_contains(last)
        # Tell the FSM to load the snapshot before deleting log entries that it has not applied yet.
        # An FSM that has already applied past the snapshot skips it, unless `may_go_back` is set.
        skips_replay = not may_go_back and core.hooks.skips_replay(meta.index)
        core.fsm.restore(meta, allow_rollback=may_go_back, keeps_queries=skips_replay)
        core.pending_restore.replace(meta)
        core.raft_log.set_snapshot_boundary(last)
        core.state.set_last_snapshot(last)
        if is_held:
            core.membership.restore(meta.configuration_index, meta.configuration)
            core.compaction.update_size_limit(meta)
            if not core.snapshotter.is_interim(meta):
                core.compaction.compact(meta.index)
        else:
            core.membership.reset(meta.configuration_index, meta.configuration)
            core.incarnations.clear_distrust()
            # If the log has a corrupt entry that the snapshot covers, keep the intact entries after
            # it.
            if core.raft_log.salvageable_entries(last):
                core.raft_log.cut_off_at_corruption(NO_INDEX)
                if not recover_disk(core):
                    core.set_storage_error(
                        core.storage_error or StorageFailedError("failed to reload the log")
                    )
            else:
                core.drop_log(last)

    def _roll_back_to(self, meta: SnapshotMeta) -> None:
        """Undo an uncommitted `Raft.restore` that a later leader lacks, by loading snapshot `meta`.

        The log is deleted before the FSM is told to load the snapshot. Otherwise the FSM would be
        ahead of an empty log.
        """
        core, last, end = self._core, meta.last, self._core.raft_log.last()
        core.write("mark", lambda: core.corruption.record_former_end(end))
        core.drop_log(last)
        core.membership.reset(meta.configuration_index, meta.configuration)
        core.fsm.restore(meta)
        core.pending_restore.replace(meta)
        core.state.set_last_snapshot(last, replaces=True)

    def _log_contains(self, last: EntryID) -> bool:
        try:
            return self._core.raft_log.term_at(last.index) == last.term
        except LogNotFoundError:
            return False

    # ---- on the receiving thread ----

    def _receive(self, rpc: RPC, request: InstallSnapshotRequest, reader: SnapshotReader) -> None:
        meta = newest = None
        error: Exception | None = None
        try:
            meta = self._store(request, reader)
            settled = [each for each in self._core.snapshots.list() if not each.unsettled]
            newest = max(settled, key=lambda each: each.last, default=None)
        except Exception as exc:  # noqa: BLE001 - stores and streams: handed to the main thread
            error = exc
        self._core.inbox.post(SnapshotReceived(rpc, meta, error, newest))

    def _store(self, request: InstallSnapshotRequest, reader: SnapshotReader) -> SnapshotMeta:
        meta = SnapshotMeta(
            "",
            request.last_log_index,
            request.last_log_term,
            request.configuration,
            request.configuration_index,
            request.size,
            unsettled=request.unsettled,
        )
        on_stored = partial(self._core.hooks.on_snapshot_stored, meta)
        return copy_snapshot(self._core.snapshots, meta, reader, on_stored)
