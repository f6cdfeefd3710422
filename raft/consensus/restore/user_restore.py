"""User restore: replaces the state of the whole cluster with a snapshot that the user supplies.

The snapshot gets the leader's term, and an unused index beyond both the leader's log and the
snapshot's original index. It then behaves like an entry that is appended but not committed. It may
be lost with its leader, and it is marked as uncommitted until the commit index reaches it. A no-op
entry after the snapshot commits it, so the caller's future completes once a majority has installed
the snapshot.

The snapshot's source may be slow or hang, so the leader accepts commands until the whole snapshot
is stored. A snapshot store needs to know the index before it receives the data. The leader
therefore picks an index far enough ahead to leave room for the commands that arrive in the
meantime. It then rejects commands, and saves the state that the restore replaces.

Loading the snapshot may stall each process, heartbeats included. So the leader's heartbeats
announce its own load (see `restoring_leader.py`), and its lease outlasts that of the
followers. Both only postpone an election. A restore is never retried or resumed in a later term,
where it could overwrite writes that were acknowledged after it.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from raft.consensus.core import Core
from raft.consensus.inbox_messages import (
    Apply,
    LeaderCallback,
    RestoreStored,
    TailWriteFailed,
    UserRestore,
    VerifyLeader,
)
from raft.consensus.replication.peers import Peers
from raft.consensus.restore.replaced_state import snapshot_whole_log
from raft.consensus.state import mark_restore_finished, mark_restore_started
from raft.consensus.storage.snapshot_writer import copy_snapshot
from raft.consensus.storage.writer import Write
from raft.consensus.validation import MAX_INDEX
from raft.engine.fsm.restores import MAX_STALL_TIMEOUTS, TrialRestore
from raft.engine.fsm.streams import CountingReader
from raft.errors import (
    LeadershipLostError,
    NoThreadError,
    RaftError,
    RestoreInProgressError,
    SnapshotError,
    StorageFailedError,
)
from raft.futures import Future
from raft.metrics import timed
from raft.runtime import Event
from raft.types import NO_INDEX, SNAPSHOT_VERSION, EntryID, LogType, ServerID, SnapshotMeta
lazy from raft.engine.leader_hooks import LeaderHooks

# The cap on a supplied snapshot's index, so that the log has room to grow after it.
_MAX_SOURCE_INDEX = MAX_INDEX // 2
# The number of log indexes reserved for entries that are appended while the snapshot is being
# copied. At 20,000 entries per second, they last 14 minutes.
_RESERVED_INDEXES = 1 << 24


@dataclass(slots=True)
class _Restore:
    """The state of a user restore in progress."""

    message: UserRestore
    meta: SnapshotMeta  # the planned metadata, replaced by the actual metadata once stored
    stopped: Event
    started_at: float
    label: str  # that the hooks store in the snapshot
    is_stored: bool = False  # True once the snapshot is fully stored; commands are then rejected
    has_replaced_log: bool = False
    # Appends the entries that must directly follow the restored snapshot.
    append_followup_entries: Callable[[], None] = lambda: None
    # Set while the leader's FSM is loading the snapshot to check that it is usable.
    trial: TrialRestore | None = None
    replaced: SnapshotMeta | None = None  # the snapshot of the whole log before the restore


class UserRestores:
    """Runs the `Raft.restore` requests of a leader, one at a time.

    The leader rejects new entries from the time the snapshot is stored until the snapshot has
    replaced the log. At the start of that period, the `abort_pending` callback fails the leader's
    pending requests. The callback returns an error if the restore cannot proceed.

    Main thread only, unless a method says otherwise.
    """

    def __init__(
        self,
        core: Core,
        term: int,
        dispatch: Callable[[Apply], int],
        abort_pending: Callable[[], RaftError | None],
        verify: Callable[[VerifyLeader], None],
        hooks: Callable[[], LeaderHooks],
    ) -> None:
        self._core = core
        self._term = term
        self._dispatch = dispatch
        self._abort_pending = abort_pending
        self._hooks = hooks
        self._verify = verify
        self._current: _Restore | None = None
        self._stored_at = math.inf  # when the latest restore's snapshot was stored
        self._no_op_index = NO_INDEX  # of the entry that completes the latest restore

    def is_loading(self) -> bool:
        """Return True from when a snapshot is stored until it has replaced the log. Thread-safe."""
        current = self._current
        return current is not None and current.is_stored

    def awaits_commit(self) -> bool:
        """Return True until the no-op after a restore commits. The snapshot may commit earlier."""
        return self._core.state.commit_index < self._no_op_index

    def is_in_progress(self) -> bool:
        """Return True from the start of a restore's upload until its no-op commits."""
        return self._current is not None or self.awaits_commit()

    def _own_stall(self) -> float:
        """Return the seconds of this process's latest stall during the current restore, or 0.0."""
        pause, is_restoring = self._core.last_pause, self.is_loading() or self.awaits_commit()
        if not is_restoring or pause is None or pause.ended_at < self._stored_at:
            return 0.0
        return pause.seconds

    def excuse_stalled(
        self, contacts: dict[ServerID, float], peers: Peers
    ) -> dict[ServerID, float]:
        """Return the last contacts for the lease. Peers that may be loading count as in contact.

        So do those that this server could not hear. The lease forgives only one long stall, but
        saving the old state and loading the new one are two in a row.
        """
        if not (self.awaits_commit() or self._own_stall()):
            return contacts
        now, alive = self._core.runtime.monotonic(), peers.alive()
        oldest = now - MAX_STALL_TIMEOUTS * self._core.config.election_timeout
        return {i: now if i in alive and at > oldest else at for i, at in contacts.items()}

    def leadership_lost_error(self) -> LeadershipLostError:
        """Return the error for the uncommitted entries, with advice if a restore has stalled."""
        text = "leadership lost while committing log"
        if seconds := self._own_stall():
            cause = f"This server stalled for {seconds:.1f} s while it loaded a backup"
        elif self.awaits_commit():
            seconds = self._core.runtime.monotonic() - self._stored_at
            cause = "No majority has confirmed the backup. The servers are unreachable or stalled"
        else:
            return LeadershipLostError(text)
        timeout = math.ceil(2 * max(seconds, self._core.config.election_timeout))
        error = LeadershipLostError(
            f"{text}. {cause}, as when `restore` holds the interpreter lock. Check the state. If it"
            f" was not restored, run `raft config set-all heartbeat_timeout={timeout}"
            f" election_timeout={timeout}` (or `reload_config` on each server), restore again, and"
            " then set them back"
        )
        error._has_advice = True
        return error

    def rejection(self) -> RestoreInProgressError | None:
        """Return the error for new entries while a restore is replacing the log, or else None."""
        if not self.is_loading():
            return None
        return RestoreInProgressError("a snapshot is being restored")

    def _check(self, message: UserRestore) -> None:
        """Raise if the snapshot is invalid, or if a restore or membership change is pending."""
        core = self._core
        if self._current is not None:
            raise RestoreInProgressError("another snapshot is being restored")
        if not 0 <= message.meta.version <= SNAPSHOT_VERSION:
            raise SnapshotError(f"unsupported snapshot version {message.meta.version}")
        index = message.meta.index
        if not 0 <= index < MAX_INDEX:
            # Other servers would reject such an index, so the restore could never commit.
            raise SnapshotError(f"snapshot index {index} is out of range")
        if core.pending_restore.meta is not None:
            raise RestoreInProgressError("the previously restored snapshot is not committed yet")
        members = core.membership
        if not members.is_stable():
            raise RestoreInProgressError(
                f"cannot restore now: the configuration change at index {members.latest_index} is"
                " not committed yet (the last committed configuration is at index"
                f" {members.committed_index}). Try again"
            )

    def begin(self, message: UserRestore) -> None:
        """Assign the snapshot an index and term, and copy it to the store on a new thread."""
        core, source = self._core, message.meta
        label = self._hooks().admit_restore()
        self._check(message)
        meta = SnapshotMeta(
            "",
            max(
                core.raft_log.last_index() + _RESERVED_INDEXES,
                min(source.index, _MAX_SOURCE_INDEX) + 1,
            ),
            self._term,
            core.membership.latest,
            core.membership.latest_index,
            source.size,
            unsettled=True,
        )
        core.logger.info("starting user restore index=%d size=%d", meta.index, meta.size)
        current = _Restore(message, meta, core.runtime.event(), core.runtime.monotonic(), label)
        core.threads.spawn("restore", lambda: self._copy(current))
        self._current = current

    def _copy(self, restore: _Restore) -> None:
        core = self._core
        reader = CountingReader(core.runtime, restore.message.reader, stopped=restore.stopped)
        meta: SnapshotMeta | None = None
        error: Exception | None = None
        try:
            labelled = self._hooks().relabel(restore.meta, reader, restore.label)
            meta = copy_snapshot(core.snapshots, *labelled)
        except Exception as exc:  # noqa: BLE001 - stores and the user's reader: the caller's answer
            error = self._remove_failed_snapshot(restore.meta, exc)
        core.inbox.post(RestoreStored(self._term, restore, meta, error))

    def _remove_failed_snapshot[E: Exception](
        self, meta: SnapshotMeta, error: E
    ) -> E | StorageFailedError:
        """Remove the snapshot of a failed restore, so that a restart does not load it.

        Return the error for the caller. That is `error`, or a `StorageFailedError` if the removal
        fails too. In that case the outcome is unknown and the leader must step down.
        """
        snapshots = self._core.snapshots
        try:
            for snapshot in snapshots.list():
                if snapshot.unsettled and snapshot.last == meta.last:
                    snapshots.remove(snapshot.id)
        except Exception as exc:  # noqa: BLE001 - a store is foreign code
            return StorageFailedError(
                f"the restore failed: {error!r}; its snapshot could not be removed"
                f" and may take effect after a restart: {exc!r}"
            )
        return error

    def on_snapshot_stored(self, message: RestoreStored) -> bool:
        """Reject further commands, and save the state that the stored snapshot will replace.

        Fail the restore instead if the snapshot could not be stored, or is no longer valid. Return
        False if the message does not belong to the current restore.
        """
        current, core, meta = self._current, self._core, message.meta
        if current is None or message.restore is not current:
            return False
        if meta is None:
            error = message.error
            if not isinstance(error, RaftError):
                error = SnapshotError(f"the supplied snapshot could not be stored: {error!r}")
            self._fail_restore(current, error)
            return True
        if refusal := self._check_still_valid(meta, current.label) or self._abort_pending():
            core.pending_restore.discard(meta)
            self._fail_restore(current, refusal)
            return True
        current.meta, current.is_stored = meta, True
        self._stored_at = core.runtime.monotonic()
        # Heartbeats now announce the restore. A majority should have one before anything stalls.
        announced = core.runtime.event()
        heartbeats: Future[None] = Future()
        # Without pre-vote, one uninformed voter can end the term, so all get the whole wait.
        if not core.config.pre_vote_disabled:
            heartbeats.add_done_callback(lambda _: announced.set())
        self._verify(VerifyLeader(heartbeats))
        save_state = partial(self._save_state, current, core.raft_log.last(), announced)
        try:
            core.threads.spawn("restore", save_state)
        except NoThreadError as no_thread:
            self._fail_restore(current, self._remove_failed_snapshot(meta, no_thread))
        return True

    def _save_state(self, restore: _Restore, last: EntryID, announced: Event) -> None:
        """Take the snapshot of the state that is to be replaced. Runs on its own thread."""
        announced.wait(self._core.config.leader_lease_timeout / 2)
        refusal: RaftError | None = None
        try:
            restore.replaced = snapshot_whole_log(
                self._core, last, restore.stopped, is_forced=restore.message.is_forced
            )
        except SnapshotError as error:
            refusal = self._remove_failed_snapshot(restore.meta, error)
        self._post(partial(self._begin_test_load, restore, refusal))

    def _post(self, step: Callable[[], None]) -> None:
        self._core.inbox.post(LeaderCallback(self._term, step))

    def _begin_test_load(self, current: _Restore, refusal: RaftError | None) -> None:
        """Load the stored snapshot into the leader's FSM, to check that it is usable."""
        core, meta = self._core, current.meta
        if current is not self._current:
            return
        if refusal is not None:
            self._fail_restore(current, refusal)
            return
        check, current.append_followup_entries = self._hooks().plan_restore(current.message.meta.id)
        trial = current.trial = TrialRestore(meta, partial(self._on_test_load_done, current), check)

        def begin(write: Write) -> None:
            if write.error is None:
                core.fsm.restores.start_trial(trial)
            else:
                core.inbox.post(TailWriteFailed(write.error))

        last = meta.last
        core.disk.submit("restore begins", lambda: mark_restore_started(core.stable, last), begin)

    def _check_still_valid(self, meta: SnapshotMeta, label: str) -> RestoreInProgressError | None:
        """Return an error if membership changes or new entries have invalidated the snapshot."""
        if self._core.membership.latest_index != meta.configuration_index:
            cause = "the members have changed"
        elif change := self._hooks().describe_label_change(label):
            cause = change
        elif self._core.raft_log.last_index() >= meta.index:
            cause = f"{_RESERVED_INDEXES:,} entries were written"
        else:
            return None
        return RestoreInProgressError(
            f"{cause} while the snapshot was copied, so nothing was replaced. Try again"
        )

    def _fail_restore(self, restore: _Restore, error: RaftError) -> None:
        """Fail a restore that had no effect.

        After a `StorageFailedError` the outcome is unknown, so make the leader step down instead.
        """
        if isinstance(error, StorageFailedError):
            # The snapshot may still be on disk, so the leader must append no more entries in this
            # term. After a restart, the snapshot would appear to follow those entries and would
            # replace them.
            self._core.inbox.post(TailWriteFailed(error))
            return
        self._current = None
        restore.message.fail(error)
        self._core.logger.warning("user restore failed error=%s", error)

    def _on_test_load_done(self, restore: _Restore, error: RaftError | None) -> None:
        """Tell the main thread whether the FSM could load the snapshot. Runs on the FSM thread."""
        if error is not None:
            error = self._remove_failed_snapshot(restore.meta, error)
        else:
            self._core.snapshotter.kept_states.keep_replaced(restore.replaced)
        self._post(partial(self._finish_test_load, restore, error))

    def _finish_test_load(self, current: _Restore, error: RaftError | None) -> None:
        """Discard the log in favor of the user's snapshot, if the leader's FSM could load it.

        If loading failed with `error`, fail the restore instead. Until this point the log is
        unchanged, and the snapshot has not been sent to any peer. A bad backup therefore only
        causes an error for the caller, and no server loses its state.
        """
        core = self._core
        if current is not self._current or current.trial is None:
            return
        meta, trial, current.trial = current.meta, current.trial, None
        last = meta.last
        if error is not None:
            # Clear the "restore in progress" marker only if the FSM has returned to its earlier
            # state. If the FSM has failed, its state is not intact and the marker must stay.
            if core.fsm.restores.failure is None:
                core.disk.submit("restore ended", lambda: mark_restore_finished(core.stable, last))
            self._fail_restore(current, error)
            return
        current.has_replaced_log = True
        self._no_op_index = meta.index + 1
        # Advance the FSM first, because entries that it has not applied are about to be deleted.
        core.fsm.accept_trial(trial)
        core.raft_log.set_snapshot_boundary(last)
        core.pending_restore.meta = meta
        core.state.set_last_snapshot(last)

        def replace_log() -> None:
            core.raft_log.drop_all(last)
            mark_restore_finished(core.stable, last)  # the FSM's state now matches the log

        action = timed(core.metrics, "raft.removeOldLogs", replace_log)
        replaced = LeaderCallback(self._term, partial(self._append_commit_entry, current))
        core.write_then_post("replace log", action, replaced)

    def _append_commit_entry(self, current: _Restore) -> None:
        """Append the no-op that commits the restore and completes the caller's future."""
        if current is not self._current:
            return
        self._current = None
        if self._core.metrics is not None:
            self._core.metrics.measure_since("raft.restoreUserSnapshot", current.started_at)
        self._dispatch(Apply(LogType.NOOP, b"", b"", current.message.future))
        current.append_followup_entries()
        self._core.publish_log()

    def on_leadership_lost(self, error: RaftError) -> None:
        """Abort the current restore when leadership ends. It may or may not take effect."""
        current, self._current = self._current, None
        if current is None:
            return
        current.stopped.set()
        if current.trial is not None:
            self._core.fsm.restores.cancel_trial(current.trial)
        if current.is_stored and not current.has_replaced_log:
            self._core.pending_restore.discard(current.meta)
        current.message.fail(error)
