"""Stops a node that uses releases, so that other code can follow. Runs on the shutdown thread."""

from contextlib import suppress

from raft.consensus.inbox_messages import ReportChanged
from raft.engine.fsm.application_locks import is_locked
from raft.engine.releases.labels import SEALED
from raft.engine.services import Services
from raft.errors import RaftError
from raft.futures import SnapshotFuture
from raft.runtime import THREADS
from raft.status.release_state import ReleaseState

_POLL_INTERVAL = 0.02  # seconds
_LEADER_TIMEOUTS = 4  # election timeouts to wait for a leader
# Multiplies `shutdown_timeout` while the next release may need this server's sealed state. Giving
# up is no better than being killed then, because the old code must run again either way.
_SEALED_FACTOR = 30
_LOCK_SECONDS = 2.0  # longer than the handler of SIGTERM keeps the main thread


class _Backlog:
    """The entries that a server had not applied when its stop began. A seal has to follow them."""

    def __init__(self, core: Services, began: float) -> None:
        self._core, self._end = core, core.state.last_log_index()
        self._applied, self._progress_at = core.state.applied_index, began
        self._latest = began + (_SEALED_FACTOR - 1) * core.config.shutdown_timeout

    def progress_at(self) -> float:
        """Return when the backlog last shrank, but no time that would exceed the stop's bound."""
        applied = min(self._core.state.applied_index, self._end)
        if applied > self._applied:
            self._applied, self._progress_at = applied, self._core.runtime.monotonic()
        return min(self._progress_at, self._latest)


def is_stopping_under_lock(core: Services) -> bool:
    """Return True if the application keeps a lock that `snapshot` needs.

    It may be waiting for the stop under that lock, so the state cannot be saved.
    """
    core.snapshotter.takes_idle_snapshots = False
    if core.runtime is not THREADS or core.fsm.activity()[0] or core.snapshotter.is_busy():
        return False  # the state machine may hold its lock itself
    if not is_locked(core.fsm_layers[-1], ["snapshot"], _LOCK_SECONDS) or core.fsm.activity()[0]:
        return False
    core.logger.warning(
        "stopping without a snapshot, because the application holds a lock that snapshot() needs,"
        " so this release may have to run once more release=%s",
        core.features.release.own,
    )
    return True


def ask_to_stop(core: Services, began: float) -> None:
    """Wait until the others have the sealed state, or the leader has found that they need none."""
    release, runtime = core.features.release, core.runtime
    release.is_stopping = True
    core.inbox.post(ReportChanged())
    answered_at = began
    # The leader sends the sealed state. If its snapshot costs an election, it must stay for that.
    may_be_sender = core.snapshotter.is_busy()
    backlog = _Backlog(core, began)
    while _may_wait(core, began, backlog.progress_at()):
        may_be_sender |= core.leader_client.is_local_leader()
        if not core.state.published().configuration.has_vote(core.local_id):
            return
        try:
            if core.leader_client.may_stop(core.release_report()):
                return
            answered_at = runtime.monotonic()
        except RaftError, OSError:
            is_at_end = core.state.applied_index >= core.state.published().last_log.index
            has_had_release = release.record or release.label or core.fsm.standby()
            if core.storage_error is not None or not has_had_release:
                return  # this server can save nothing, or has never run under a release
            if release.label == SEALED and is_at_end and not may_be_sender:
                return
            if release.label == SEALED and core.snapshotter.was_taking(answered_at):
                answered_at = runtime.monotonic()
            if runtime.monotonic() > answered_at + _LEADER_TIMEOUTS * core.config.election_timeout:
                break
        if core.main_exited.wait(_POLL_INTERVAL):
            return
    if core.release_report().state == ReleaseState.ACTIVE:
        core.logger.warning(
            "stopping without a leader's consent, so keep this release's code, which may have to"
            " run once more release=%s",
            release.own,
        )


def time_spent_on_apply(core: Services, began: float) -> float:
    """Return the seconds for which the stop, which `began` at that time, has waited for one batch.

    All steps of a stop share one `shutdown_timeout` for that, because `apply` may never return.
    """
    since = core.fsm.applying_since
    return 0.0 if since is None else core.runtime.monotonic() - max(since, began)


def _may_wait(core: Services, began: float, progress_at: float) -> bool:
    """Return True until the stop, which `began` at that time, has waited long enough."""
    release, timeout = core.features.release, core.config.shutdown_timeout
    if time_spent_on_apply(core, began) >= timeout:
        return False
    is_needed = release.label == SEALED and not (release.is_inherited or core.fsm.standby())
    end = began + _SEALED_FACTOR * timeout if is_needed else began
    return core.runtime.monotonic() < max(end, progress_at + timeout)


def save_state(core: Services, future: SnapshotFuture, began: float) -> None:
    """Take a snapshot, which the next release restores: as its state, or else as a rehearsal."""
    release, snapshotter = core.features.release, core.snapshotter
    if not release.label or core.fsm.restores.failure is not None:
        return
    _wait_for_snapshots(core, began)
    if release.label == SEALED and not release.proves_effects:
        is_saved = core.state.published().last_snapshot.index >= release.since
    else:
        is_saved = core.fsm.persistent is not None
    if not is_saved:
        snapshotter.request(future, is_interim=True)
        _wait_for_snapshots(core, began)
        with suppress(TimeoutError):
            is_saved = future.exception(0) is None
    error = "it outlasted shutdown_timeout" if snapshotter.is_busy() else snapshotter.failure
    if error and not is_saved:
        core.logger.warning("failed to take a snapshot at the stop error=%s", error)


def _wait_for_snapshots(core: Services, began: float) -> None:
    """Wait for the snapshot thread, until it has written nothing for too long."""
    snapshotter, written = core.snapshotter, -1
    while written != (written := snapshotter.written_bytes):
        progress_at = core.runtime.monotonic()
        while _may_wait(core, began, progress_at):
            if not snapshotter.is_busy() or core.main_exited.wait(_POLL_INTERVAL):
                return
