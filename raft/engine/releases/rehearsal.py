"""Checks that new code can save and restore its state, on a first host and for `raft rehearse`."""

from dataclasses import replace
from io import BytesIO

from raft.consensus.storage.snapshot_writer import persist
from raft.engine.determinism.state_hash import MemorySink
from raft.engine.fsm.faults import safe_repr
from raft.engine.fsm.state_machine import release_view
from raft.engine.fsm.streams import RestoreReader
from raft.engine.versions.tracker import VersionTracker, read_versions
from raft.errors import SnapshotError
from raft.interfaces import fsm_layers, take_fsm_snapshot
from raft.logs import get_logger
from raft.runtime import Runtime
from raft.status.machine_status import status_of
from raft.types import SnapshotMeta

# The snapshots of equal states may differ in size, but do not grow this many times in a row.
_MAX_GROWING_RESTORES = 10

_log = get_logger("raft.engine.lifecycle.rehearsal")  # users may filter by this name


def needs_rehearsal(features: VersionTracker) -> bool:
    """Return False if none of the user's code takes part in snapshots, as with most dataclasses."""
    *wrappers, application = fsm_layers(features.fsm)
    has_own_wrapper = any(not type(each).__module__.startswith("raft.") for each in wrappers)
    return has_own_wrapper or status_of(application).needs_rehearsal


def _save(features: VersionTracker) -> bytes:
    try:
        view = features.add_version_header(take_fsm_snapshot(features.fsm))
    except Exception as error:
        raise SnapshotError(f"snapshot() raised {safe_repr(error)}") from error
    try:
        persist(view, sink := MemorySink())
    finally:
        release_view(view)
    return sink.getvalue()


def _load(features: VersionTracker, meta: SnapshotMeta, data: bytes, runtime: Runtime) -> None:
    reader = RestoreReader(runtime, BytesIO(data), replace(meta, size=len(data)), _log)
    try:
        with reader:
            versions = read_versions(reader)
            features.fsm.restore(reader)
        features.use(versions)
    except Exception as error:
        raise SnapshotError(f"restore() raised {safe_repr(error)} on its own snapshot") from error


def rehearse(features: VersionTracker, meta: SnapshotMeta, runtime: Runtime) -> None:
    """Take a snapshot of the restored state, and restore that. Raise `SnapshotError` on failure."""
    size = len(data := _save(features))
    for _ in range(_MAX_GROWING_RESTORES):
        _load(features, meta, data, runtime)
        before, size = size, len(_save(features))
        if size <= before:
            return
    raise SnapshotError("each restore() makes the state larger, but must replace it")
