"""Makes the writes of a recovery atomic. It takes effect when its snapshot becomes visible.

The cluster id changes before that moment, and the log is dropped after it. A record in the stable
store covers the time in between. After a crash, the next start or recovery reads that record, and
either completes the recovery or restores the old cluster id.
"""

import hashlib
from typing import NamedTuple

from raft.codec import dumps, encode_configuration, loads
from raft.consensus.disk_loss.incarnations import reset_after_recovery
from raft.consensus.state import (
    CLUSTER_ID_KEY,
    RECOVERY_KEY,
    load_cluster_id,
    read_value,
    save_committed_configuration,
)
from raft.consensus.storage.corruption import (
    CORRUPTION_KEY,
    read_former_log_end,
    record_replacing_snapshot,
)
from raft.consensus.storage.raft_log import RaftLog
from raft.errors import SnapshotError
from raft.interfaces import LogStore, SnapshotStore, StableStore
from raft.logs import get_logger
from raft.runtime import THREADS
from raft.types import NO_INDEX, Configuration, EntryID

_log = get_logger(__name__)

_UNFINISHED_KEY = b"UnfinishedRecovery"


class _UnfinishedRecovery(NamedTuple):
    snapshot_id: str
    former_cluster_id: str
    log_end: int  # the last index of the log store when the recovery began


def begin_recovery(logs: LogStore, stable: StableStore, snapshot_id: str) -> None:
    """Record that the stores are about to change. Call this before `change_cluster_id`."""
    record = _UnfinishedRecovery(snapshot_id, load_cluster_id(stable) or "", logs.last_index())
    stable.set(_UNFINISHED_KEY, dumps(list(record)))


def finish_recovery(
    logs: LogStore, stable: StableStore, snapshots: SnapshotStore, snapshot_id: str
) -> None:
    """Drop the log and the records of the old cluster, now that the snapshot is visible."""
    for meta in snapshots.list():
        if meta.unsettled:
            # Remove the snapshot of a user's restore that never committed. The new snapshot either
            # includes that restore, or the restore never took effect.
            snapshots.remove(meta.id)
    newest = next(iter(snapshots.list()), None)
    if newest is None or newest.id != snapshot_id:
        raise SnapshotError(
            f"the store does not list snapshot {snapshot_id} as its newest: check the clock, and"
            " that the store retains new snapshots; the log was not changed"
        )
    reset_after_recovery(stable)
    save_committed_configuration(stable, NO_INDEX)
    record_replacing_snapshot(stable, newest.last)
    RaftLog(THREADS, logs, memory_bytes=0).drop_all(newest.last)
    _clear_corruption_marker(stable)
    stable.set(_UNFINISHED_KEY, b"")


def resolve_interrupted_recovery(
    logs: LogStore, stable: StableStore, snapshots: SnapshotStore
) -> None:
    """Complete or undo a recovery that a crash has interrupted. Do nothing if there is none."""
    record = read_value(stable, _UNFINISHED_KEY, _decode_record, None)
    if record is None:
        return
    newest = next((meta.id for meta in snapshots.list() if not meta.unsettled), None)
    if logs.last_index() not in (record.log_end, NO_INDEX):
        pass  # 0.2.0 ignores the record, and has run on these stores since
    elif newest == record.snapshot_id:
        _log.warning("completing an interrupted recovery")
        finish_recovery(logs, stable, snapshots, record.snapshot_id)
        return
    elif logs.last_index() == record.log_end:
        _log.warning("a recovery was interrupted before it took effect, so run it again")
        stable.set(CLUSTER_ID_KEY, record.former_cluster_id.encode())
    stable.set(_UNFINISHED_KEY, b"")


def _decode_record(data: bytes) -> _UnfinishedRecovery | None:
    return _UnfinishedRecovery(*loads(data)) if data else None


def _clear_corruption_marker(stable: StableStore) -> None:
    """Clear the record that the log is corrupt, since no server can resend the lost entries."""
    upto = read_former_log_end(stable).index
    if upto:
        _log.warning(
            "recovered from a damaged log, entries up to this index may be missing index=%d", upto
        )
        stable.set(CORRUPTION_KEY, b"0")


# ---- the cluster id after recovery ----


def derive_cluster_id(old: str, configuration: Configuration) -> str:
    """Derive the recovered cluster's id. Every server with the same inputs gets the same id."""
    in_order = Configuration(sorted(configuration.servers, key=lambda server: server.id))
    content = b"recovered\0" + old.encode() + b"\0" + encode_configuration(in_order)
    return hashlib.sha256(content).hexdigest()[:32]


def change_cluster_id(
    stable: StableStore, last: EntryID, configuration: Configuration, given: str | None
) -> None:
    """Store the new cluster id. Call this before the new snapshot becomes visible.

    The order matters after a crash. A server with the new id and the old configuration can talk
    only to other recovered servers. A server with the old id and the new configuration would still
    be accepted by the servers of the old cluster.
    """
    old = _cluster_id_before_recovery(stable, last)
    stable.set(RECOVERY_KEY, dumps([old, last.term, last.index]))
    stable.set(CLUSTER_ID_KEY, (given or derive_cluster_id(old, configuration)).encode())


def last_recovered_entry(stable: StableStore) -> EntryID | None:
    """Return the entry at which the previous recovery's snapshot ends, if there was one."""
    record = read_value(stable, RECOVERY_KEY, loads, None)
    return None if record is None else EntryID(*record[1:])


def _cluster_id_before_recovery(stable: StableStore, last: EntryID) -> str:
    """Return the id that the cluster had before this recovery.

    If nothing was appended since the previous recovery, return the id from before that one. A
    server that is recovered twice then gets the same new id as a server that is recovered once.
    """
    if (record := read_value(stable, RECOVERY_KEY, loads, None)) is None:
        return load_cluster_id(stable) or ""
    old, term, index = record
    return str(old) if EntryID(term, index) == last else load_cluster_id(stable) or ""
