"""Stops a node that uses releases, so that other code can follow. Runs on the shutdown thread."""

from __future__ import annotations

from contextlib import suppress

from raft.engine.core import Core
from raft.engine.fsm.releases import SEALED
from raft.engine.inbox_messages import ReportChanged
from raft.errors import RaftError
from raft.futures import SnapshotFuture
from raft.runtime import Deadline

_POLL_INTERVAL = 0.02  # seconds
_LEADER_TIMEOUTS = 4  # election timeouts to wait for a leader


def ask_to_stop(core: Core) -> None:
    """Wait until the leader has sealed the release, or has found that it need not."""
    release, runtime = core.features.release, core.runtime
    release.is_stopping = True
    core.inbox.post(ReportChanged())
    deadline = Deadline(runtime, core.config.shutdown_timeout)
    answered_at = runtime.monotonic()
    while not deadline.is_over():
        if not core.state.published().configuration.has_vote(core.local_id):
            return
        try:
            if core.leader_client.read_index(core.release_report().encode()).index:
                return
            answered_at = runtime.monotonic()
        except (RaftError, OSError):
            is_at_end = core.state.applied_index >= core.state.published().last_log.index
            if release.label == SEALED and is_at_end:
                return
            if runtime.monotonic() > answered_at + _LEADER_TIMEOUTS * core.config.election_timeout:
                break
        if core.main_exited.wait(_POLL_INTERVAL):
            return
    if core.release_report().state == "active":
        core.logger.warning(
            "stopping without a leader's consent, so this release may have to run once more"
            " release=%s",
            release.own,
        )


def save_state(core: Core, future: SnapshotFuture) -> None:
    """Take a snapshot, which the next release restores: as its state, or else as a rehearsal."""
    release, snapshotter = core.features.release, core.snapshotter
    if not release.label or core.fsm.restores.failure is not None:
        return
    _wait_for_snapshots(core)
    if release.label == SEALED:
        is_saved = core.state.published().last_snapshot.index >= release.since
    else:
        is_saved = core.fsm.persistent is not None
    if not is_saved:
        snapshotter.request(future)
        _wait_for_snapshots(core)
        with suppress(TimeoutError):
            is_saved = future.exception(0) is None
    if is_saved:  # no replay will need a hash of the state, for which `snapshot` is called again
        core.fsm.checks.replay.has_acknowledged = False
    elif snapshotter.failure:
        core.logger.warning("failed to take a snapshot at the stop error=%s", snapshotter.failure)


def _wait_for_snapshots(core: Core) -> None:
    """Wait for the snapshot thread, until it has written nothing for `shutdown_timeout`."""
    snapshotter, written = core.snapshotter, -1
    while written != (written := snapshotter.written_bytes):
        deadline = Deadline(core.runtime, core.config.shutdown_timeout)
        while not deadline.is_over():
            if not snapshotter.is_busy() or core.main_exited.wait(_POLL_INTERVAL):
                return
