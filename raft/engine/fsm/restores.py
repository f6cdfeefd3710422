"""Restores the FSM from snapshots, and recovers from failed restores.

Restoring is mandatory for the node's own snapshots, a leader's snapshot, and a committed user
restore. If such a restore fails, the FSM is marked as failed and the restore is retried, starting
with the newest usable snapshot. A snapshot that a user supplies is first restored as a trial,
before anything about it is recorded. If the trial fails, the FSM is rolled back to its previous
state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raft.engine.context import World
from raft.engine.fsm.faults import shown
from raft.engine.fsm.state_machine import StateMachine
from raft.engine.log.raft_log import RaftLog, is_usable
from raft.errors import RestoreFailedError, SnapshotError, TooOldError
from raft.interfaces import SnapshotStore
from raft.runtime import Gate, Lock, backoff, let_pass
from raft.types import SnapshotMeta

_RETRY_BASE = 0.1  # seconds before a failed restore is retried; doubles after each failure
_RETRY_CAP = 30.0


@dataclass(slots=True)
class Trial:
    """A trial restore of a snapshot that a user supplied.

    `on_done` is called with None on success, and with the error on failure.
    """

    meta: SnapshotMeta
    on_done: Callable[[RestoreFailedError | None], None]
    # Called after the restore. Returns a message if some voter does not support the restored state,
    # and an empty string otherwise.
    who_lacks: Callable[[], str] = str
    has_begun: bool = False
    # Set when the leadership that requested the trial ends. The FSM is then rolled back.
    is_over: bool = False


class Restores:
    """The pending restores of one FSM. Any thread may request one; the FSM thread performs it.

    `lock` is the runner's lock, and guards `wish`, `trial` and `poison`. `news` wakes the FSM
    thread.

    Invariant: while `wish`, `trial` or `poison` is set, the FSM applies no entries, captures no
    snapshots and serves no reads.
    """

    def __init__(
        self,
        world: World,
        lock: Lock,
        news: Gate,
        machine: StateMachine,
        log: RaftLog,
        snapshots: SnapshotStore,
    ) -> None:
        self._runtime, self._logger = world.runtime, world.logger
        self._lock = lock
        self._news = news
        self._machine = machine
        self._log = log
        self._snapshots = snapshots
        self._failures = 0
        self._retry_at = 0.0
        # A failed trial and its error, which is reported only after the FSM has been rolled back.
        self._refused: tuple[Trial, RestoreFailedError] | None = None
        self.wish: SnapshotMeta | None = None  # the snapshot that must be restored next
        self.trial: Trial | None = None
        # The error that keeps the FSM from applying entries, until a restore succeeds.
        self.poison: BaseException | None = None

    # ---- any thread ----

    def try_out(self, trial: Trial) -> None:
        """Schedule a trial restore of a user's snapshot, and report the outcome to `on_done`.

        After a successful trial, the FSM stays paused until the runner accepts the trial or
        `give_up` cancels it.
        """
        with self._lock:
            self.trial = trial
            self._news.open()

    def give_up(self, trial: Trial) -> None:
        """Cancel a trial restore. If it has already begun, the FSM is rolled back."""
        with self._lock:
            trial.is_over = True
            self._news.open()

    # ---- the caller holds the lock ----

    def are_done(self) -> bool:
        """Return True if no restore is pending and the FSM has not failed."""
        return self.wish is None and self.trial is None and self.poison is None

    def ask(self, meta: SnapshotMeta) -> None:
        """Request an immediate restore of a snapshot, cancelling any retry delay."""
        self.wish = meta
        self._retry_at = 0.0

    def delay(self) -> float | None:
        """Return the seconds until `perform` has work to do, or None if no work is scheduled."""
        trial = self.trial
        if trial is not None and (trial.is_over or not trial.has_begun):
            return 0.0
        if self.wish is None:
            return None
        return max(0.0, self._retry_at - self._runtime.monotonic())

    # ---- called on the FSM thread ----

    def perform(self) -> SnapshotMeta | None:
        """Run the pending trial, rollback or mandatory restore.

        Return the snapshot if a mandatory restore succeeded, and None for the other kinds of work.
        If a mandatory restore fails, mark the FSM as failed and re-raise the error.
        """
        with self._lock:
            trial, wish = self.trial, self.wish
        if trial is not None and trial.is_over:
            if trial.has_begun:
                self._go_back(trial)
            else:
                self._end_trial(trial)
            return None
        if trial is not None and not trial.has_begun:
            self._try(trial)
            return None
        return None if wish is None else self._restore(wish)

    def start_over(self) -> bool:
        """Request a restore because the next entries to apply have been compacted.

        This happens if a leader's snapshot has just arrived, or if the FSM fell back to an older
        snapshot after the newest one failed, and the log was dropped afterwards. Return False if
        there is no usable snapshot.
        """
        another = self._another_snapshot()
        with self._lock:
            self.wish = self.wish or another
            return self.wish is not None

    def _restore(self, meta: SnapshotMeta) -> SnapshotMeta:
        try:
            self._machine.restore(meta, self._runtime)
        except BaseException as error:
            let_pass(error)
            self._failed(meta, error)
            self._tell_refused(error)
            raise
        self._logger.info("restored from snapshot id=%s index=%d", meta.id, meta.index)
        with self._lock:
            if self.wish is meta:
                self.wish = None
            self.poison = None
            self._failures = 0
        self._tell_refused(None)
        return meta

    def _failed(self, meta: SnapshotMeta, error: BaseException) -> None:
        """Mark the FSM as failed, reset its position, and schedule a retry with backoff.

        A `TooOldError` is not retried, because the application's version cannot change while it
        runs. Only a new snapshot from a leader causes another attempt.
        """
        another = None if isinstance(error, TooOldError) else self._another_snapshot() or meta
        self._machine.forget()
        with self._lock:
            self.poison = error
            self._failures += 1
            if self.wish is None or self.wish is meta:
                self.wish = another
            delay = backoff(_RETRY_BASE, self._failures, _RETRY_CAP)
            self._retry_at = 0.0 if another is None else self._runtime.monotonic() + delay
        self._logger.error("restore failed id=%s index=%d", meta.id, meta.index, exc_info=error)

    def _another_snapshot(self) -> SnapshotMeta | None:
        """Return the next snapshot to try, or None if there is none.

        Successive failures cycle through the snapshots that the log can continue from.
        """
        try:
            listed = [meta for meta in self._snapshots.list() if is_usable(meta, self._log)]
        except Exception:  # noqa: BLE001 - any store error; the caller falls back
            return None
        return listed[self._failures % len(listed)] if listed else None

    # ---- trials ----

    def _end_trial(self, trial: Trial) -> None:
        with self._lock:
            if self.trial is trial:
                self.trial = None

    def _try(self, trial: Trial) -> None:
        trial.has_begun = True
        try:
            reader = self._machine.open(trial.meta, self._runtime)
        except Exception as error:  # noqa: BLE001 - any store error; the FSM is untouched
            self._end_trial(trial)
            trial.on_done(_refusal(error))
            return
        try:
            self._machine.restore_from(trial.meta, reader)
            if who := trial.who_lacks():
                raise SnapshotError(who)
        except BaseException as error:  # noqa: BLE001 - the user's code may raise anything
            let_pass(error)
            self._refused = (trial, _refusal(error))
            self._go_back(trial)
            return
        trial.on_done(None)

    def _go_back(self, trial: Trial) -> None:
        """Schedule a rollback of a trial: restore the newest snapshot, then replay the log.

        The rollback is requested and the trial is cleared in one critical section. Otherwise a read
        in between could be served from the state that the trial left behind.
        """
        another = self._another_snapshot()
        self._machine.forget()
        with self._lock:
            self.wish = self.wish or another or trial.meta
            self._retry_at = 0.0
            if self.trial is trial:
                self.trial = None

    def _tell_refused(self, error: BaseException | None) -> None:
        """Report a failed trial after its rollback has ended. `error` is the rollback's error."""
        refused, self._refused = self._refused, None
        if refused is None:
            return
        trial, reason = refused
        if error is not None:
            reason = RestoreFailedError(
                f"{reason}; nor could the state before be restored here: {shown(error)}. Nothing"
                " was changed in the cluster, which needs another leader"
            )
        trial.on_done(reason)


def describe_poison(poison: BaseException) -> str:
    """Return a message that explains why a failed FSM is not applying entries."""
    if isinstance(poison, TooOldError):
        return str(poison)
    return f"the FSM could not be restored: {poison}"


def _refusal(error: BaseException) -> RestoreFailedError:
    refusal = RestoreFailedError(
        f"the state machine cannot restore the snapshot given: {shown(error)}. Nothing was changed"
    )
    refusal.__cause__ = error
    return refusal
