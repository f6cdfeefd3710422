"""Saves the state that a user restore replaces, so that the restore can be undone.

The state machine also returns to this snapshot if it cannot load the user's. Commands are rejected
meanwhile. A restore may be the cure for a state machine that hangs, so every wait has an end.
"""

from collections.abc import Callable
from contextlib import suppress

from raft.consensus.core import Core
from raft.errors import SnapshotError, describe_error
from raft.futures import SnapshotFuture
from raft.runtime import Deadline, Event
from raft.types import EntryID, SnapshotMeta

_POLL_INTERVAL = 0.005  # seconds
_APPLY_TIMEOUTS = 5  # election timeouts for which one command may hold up the restore
_SNAPSHOT_TIMEOUT = 60.0  # seconds for which the snapshot may write nothing


class _StalledError(Exception):
    pass


def snapshot_whole_log(
    core: Core, last: EntryID, stopped: Event, *, is_forced: bool
) -> SnapshotMeta | None:
    """Return a snapshot that ends at `last`, or None if none can be taken. Blocks.

    The commit index would not do: later entries may still commit, and followers acknowledge them.
    Raises `SnapshotError` if the snapshot fails, unless the restore `is_forced`.
    """

    def wait_until(is_done: Callable[[], bool], timeout: float) -> None:
        seen, deadline = None, Deadline(core.runtime, timeout)
        while not is_done():
            if seen != (seen := (core.state.applied_index, core.snapshotter.written_bytes)):
                deadline = Deadline(core.runtime, timeout)
            if deadline.is_over() or stopped.wait(_POLL_INTERVAL):
                raise _StalledError("the state machine makes no progress")

    try:
        for meta in core.snapshots.list():
            # The store deletes an interim snapshot as soon as the restored one is committed.
            if meta.last == last and not core.snapshotter.is_interim(meta):
                with suppress(SnapshotError):
                    core.snapshots.open(meta.id)[1].close()  # which verifies it
                    return meta
        timeout = _APPLY_TIMEOUTS * core.config.election_timeout
        wait_until(lambda: core.state.applied_index >= last.index, timeout)
        core.snapshotter.request(future := SnapshotFuture())
        wait_until(future.done, _SNAPSHOT_TIMEOUT)
        taken = future.result()
        return next((meta for meta in core.snapshots.list() if meta.id == taken), None)
    except Exception as error:  # from the user's state machine or store
        if not (is_forced or isinstance(error, _StalledError)):
            raise SnapshotError(
                f"could not snapshot the current state, so nothing was replaced: {error}. To"
                " discard that state, use `raft restore --yes`"
            ) from error
        if not stopped.is_set():
            core.logger.warning(
                "restoring without saving the state error=%s", describe_error(error)
            )
        return None
