"""Replacing the state of the whole cluster by a user's snapshot (departure 19, restores by users).

The snapshot takes an index that no entry has, behind the leader's log and behind its own, and the
term of the leader. It is like an entry that is appended and not committed: it may be lost with its
leader, and until a commit index at or above it is known it carries a mark. A no-op behind it is
what commits it, so the caller is answered when a majority has installed it.

The source of a snapshot may be slow, or hang, so commands go on until all of it is stored. A store
wants the index first. So the index leaves room for the commands that come meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from raft.engine.core import Core
from raft.engine.fsm.restores import Trial
from raft.engine.fsm.streams import CountingReader
from raft.engine.inbox_messages import Apply, ForLeader, RestoreStored, TailWriteFailed, UserRestore
from raft.engine.log.writer import Write
from raft.engine.roles.leadership.upgrades import Upgrades
from raft.engine.snapshotting.writer import copy_snapshot
from raft.engine.state import end_restore, note_restore
from raft.engine.validation import LARGEST_INDEX
from raft.errors import RaftError, RestoreInProgressError, SnapshotError, StorageFailedError
from raft.metrics import timed
from raft.runtime import Event
from raft.types import SNAPSHOT_VERSION, LogType, SnapshotMeta

E = TypeVar("E", bound=Exception)

_LARGEST_TAKEN = LARGEST_INDEX // 2  # of an index from elsewhere: the log must have room after it
_ROOM = 1 << 24  # entries while the snapshot is copied: 14 minutes at 20,000 a second


@dataclass(slots=True)
class _Restore:
    """The restore under way."""

    message: UserRestore
    meta: SnapshotMeta  # as it will be stored, then as it is
    stopped: Event
    began: float
    is_stored: bool = False  # all of it is here: from now on commands are refused
    follow: Callable[[], None] = lambda: None  # appends what comes right behind it
    trial: Trial | None = None  # while our own FSM tries it


class UserRestores:
    """The user restores of one leadership, one at a time. Main thread only, but for the copying.

    Nothing is appended from `stored` until the log has been replaced: the leader refuses.
    `give_way` has it answer those who wait then, or returns why it cannot.
    """

    def __init__(
        self,
        core: Core,
        term: int,
        dispatch: Callable[[Apply], int],
        give_way: Callable[[], RaftError | None],
        upgrades: Upgrades,
    ) -> None:
        self._core = core
        self._term = term
        self._dispatch = dispatch
        self._give_way = give_way
        self._upgrades = upgrades
        self._current: _Restore | None = None

    def refusal(self) -> RestoreInProgressError | None:
        """Return what new entries are refused with while a restore is under way."""
        if self._current is None or not self._current.is_stored:
            return None
        return RestoreInProgressError("a snapshot is being restored")

    def check(self, message: UserRestore) -> None:
        """Raise if this snapshot cannot be restored now."""
        core = self._core
        if self._current is not None:
            raise RestoreInProgressError("another snapshot is being restored")
        if not 0 <= message.meta.version <= SNAPSHOT_VERSION:
            raise SnapshotError(f"unsupported snapshot version {message.meta.version}")
        index = message.meta.index
        if not 0 <= index < LARGEST_INDEX:
            # No other server would believe it, so it could never be committed.
            raise SnapshotError(f"no snapshot can end at index {index}")
        if core.pending_restore.meta is not None:
            raise RestoreInProgressError("the snapshot restored before is not committed yet")
        members = core.membership
        if not members.is_stable():
            raise RestoreInProgressError(
                f"cannot restore now: the configuration at {members.latest_index} is not committed"
                f" yet, only that at {members.committed_index}. Try again"
            )

    def begin(self, message: UserRestore) -> None:
        """Give the snapshot its place, and have it copied on a thread of its own."""
        core, theirs = self._core, message.meta
        meta = SnapshotMeta(
            "",
            max(core.raft_log.last_index() + _ROOM, min(theirs.index, _LARGEST_TAKEN) + 1),
            self._term,
            core.membership.latest,
            core.membership.latest_index,
            theirs.size,
            unsettled=True,
        )
        core.logger.info("restoring snapshot given by hand index=%d size=%d", meta.index, meta.size)
        current = _Restore(message, meta, core.runtime.event(), core.runtime.monotonic())
        core.threads.spawn("restore", lambda: self._copy(current))
        self._current = current

    def _copy(self, restore: _Restore) -> None:
        core = self._core
        reader = CountingReader(core.runtime, restore.message.reader, stopped=restore.stopped)
        meta: SnapshotMeta | None = None
        error: Exception | None = None
        try:
            meta = copy_snapshot(core.snapshots, restore.meta, reader)
        except Exception as exc:  # noqa: BLE001 - stores and the user's reader: the caller's answer
            error = self._take_back(restore.meta, exc)
        core.inbox.post(RestoreStored(self._term, restore, meta, error))

    def _take_back(self, meta: SnapshotMeta, error: E) -> E | StorageFailedError:
        """Remove what is there of a snapshot that is not used: a restart would start from it.

        Returns the caller's answer: should that fail, too, the outcome is unknown, and the leader
        must leave.
        """
        snapshots = self._core.snapshots
        try:
            for left in snapshots.list():
                if left.unsettled and (left.index, left.term) == (meta.index, meta.term):
                    snapshots.remove(left.id)
        except Exception as exc:  # noqa: BLE001 - a store is foreign code
            return StorageFailedError(
                f"the snapshot given could not be used: {error!r}; it may be there all the same"
                f" and take hold after a restart: {exc!r}"
            )
        return error

    def stored(self, message: RestoreStored) -> bool:
        """Have our own FSM try a snapshot that is durable; False when it is not ours any more."""
        current, core, meta = self._current, self._core, message.meta
        if current is None or message.restore is not current:
            return False
        if meta is None:
            error = message.error
            self._refuse(
                current,
                error
                if isinstance(error, RaftError)
                else SnapshotError(f"the snapshot given could not be stored: {error!r}"),
            )
            return True
        if refusal := self._outrun(meta) or self._give_way():
            core.pending_restore.forget(meta)
            self._refuse(current, refusal)
            return True
        current.meta, current.is_stored = meta, True
        who_lacks, current.follow = self._upgrades.plan_restore()
        trial = current.trial = Trial(meta, partial(self._tried, current), who_lacks)

        def begin(write: Write) -> None:
            if write.error is None:
                core.fsm.restores.try_out(trial)
            else:
                core.inbox.post(TailWriteFailed(write.error))

        last = meta.last
        core.disk.submit("restore begins", lambda: note_restore(core.stable, last), begin)
        return True

    def _outrun(self, meta: SnapshotMeta) -> RestoreInProgressError | None:
        """Return why a snapshot's place in the log is gone, now that it is copied."""
        if self._core.membership.latest_index != meta.configuration_index:
            cause = "the members have changed"
        elif self._core.raft_log.last_index() >= meta.index:
            cause = f"{_ROOM:,} entries were written"
        else:
            return None
        return RestoreInProgressError(
            f"{cause} while the snapshot was copied, so nothing was replaced. Try again"
        )

    def _refuse(self, restore: _Restore, error: RaftError) -> None:
        """Tell the caller that nothing was changed; or leave, if that is not certain."""
        if isinstance(error, StorageFailedError):
            # Behind entries of this term a restart would take it for what came after them.
            self._core.inbox.post(TailWriteFailed(error))
            return
        self._current = None
        restore.message.fail(error)
        self._core.logger.warning("snapshot given by hand is not used error=%s", error)

    def _tried(self, restore: _Restore, error: RaftError | None) -> None:
        """On the FSM thread."""
        if error is not None:
            error = self._take_back(restore.meta, error)
        self._core.inbox.post(ForLeader(self._term, partial(self._go_on, restore, error)))

    def _go_on(self, restore: _Restore, error: RaftError | None) -> None:
        """Take a snapshot over that our own FSM holds by now; one that it refused never was.

        Only now anything is recorded or sent: whatever is wrong with a backup costs its caller an
        error, and no server its state.
        """
        current, core = self._current, self._core
        if current is None or restore is not current or current.trial is None:
            return
        meta, trial, current.trial = current.meta, current.trial, None
        last = meta.last
        if error is not None:
            if core.fsm.restores.poison is None:  # else it could not go back to a whole state
                core.disk.submit("restore ended", lambda: end_restore(core.stable, last))
            self._refuse(current, error)
            return
        # The FSM goes on first: entries that it still wanted may be gone in a moment.
        core.fsm.accept(trial)
        core.raft_log.set_boundary(last)
        core.pending_restore.meta = meta
        core.state.set_last_snapshot(last)

        def replace_log() -> None:
            core.raft_log.drop_all(last)
            end_restore(core.stable, last)  # what the state machine holds is the log's by now

        core.disk.submit(
            "replace log",
            timed(core.metrics, "raft.removeOldLogs", replace_log),
            lambda write: self._log_replaced(current, write),
        )

    def _log_replaced(self, restore: _Restore, write: Write) -> None:
        """On the disk thread."""
        if write.error is not None:
            self._core.inbox.post(TailWriteFailed(write.error))
        else:
            self._core.inbox.post(ForLeader(self._term, partial(self._replaced, restore)))

    def _replaced(self, restore: _Restore) -> None:
        """Append what commits the restore; its caller is answered with it."""
        current = self._current
        if current is None or restore is not current:
            return
        self._current = None
        if self._core.metrics is not None:
            self._core.metrics.since("raft.restoreUserSnapshot", current.began)
        self._dispatch(Apply(LogType.NOOP, b"", b"", current.message.future))
        current.follow()
        self._core.publish_log()

    def leave(self, loss: RaftError) -> None:
        """Answer the caller: leadership is over, and the restore may or may not take hold."""
        current, self._current = self._current, None
        if current is None:
            return
        current.stopped.set()
        if current.trial is not None:
            self._core.fsm.restores.give_up(current.trial)
            self._core.pending_restore.forget(current.meta)
        current.message.fail(loss)
