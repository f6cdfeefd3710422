"""Reads and verifies the stores of a stopped server, without changing them."""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from raft.consensus.configurations import configuration_of
from raft.consensus.state import HardState, load_cluster_id
from raft.consensus.storage.corruption import read_former_log_end, read_replacing_snapshot
from raft.engine.fsm.faults import halted_at
from raft.engine.lifecycle.interception import Stores
from raft.engine.lifecycle.startup import usable_snapshots
from raft.errors import SnapshotError, StoreError, StoreLockedError
from raft.folder import open_log_store
from raft.interfaces import (
    LogStore,
    SnapshotStore,
    StableStore,
    WithLostEntries,
)
from raft.snapshots import FileSnapshotStore
from raft.stores import SegmentLog
from raft.types import Configuration, Log, Server, SnapshotMeta
from raft.util import system
from raftsqlite import SQLiteStore

_READ_BATCH_BYTES = 4 << 20  # maximum bytes of log entries per read
# Treat a disk with fewer free bytes than this as full. SQLite needs some space even to read.
_MIN_FREE_BYTES = 256 << 10


def inspect_data_directory(folder: Path) -> dict[str, Any]:
    """Read and verify a data directory without modifying it; return a JSON-serializable report."""
    snapshots = FileSnapshotStore(folder, read_only=True)
    with open_read_only(folder) as (store, logs):
        return inspect_stores(Stores(logs, store, snapshots))


def inspect_stores(stores: Stores) -> dict[str, Any]:
    """Return the report of `inspect_data_directory` for open stores."""
    logs, store, snapshots = stores
    hard_state = HardState.load(store)
    usable = usable_snapshots(snapshots.list(), logs, read_replacing_snapshot(store))
    members, since, end = Configuration(), 0, (0, 0)
    if usable:
        members, since = usable[0].configuration, usable[0].configuration_index
        end = usable[0].term, usable[0].index
    damaged = []
    for entry in read_entries(logs):
        if not entry.is_intact():
            damaged.append(entry.index)
            continue
        found = configuration_of(entry)
        if found is not None and entry.index > since:
            members, since = found, entry.index
        end = max(end, (entry.term, entry.index))
    return {
        "cluster_id": load_cluster_id(store),
        "term": hard_state.term,
        "voted_for": hard_state.voted_for,
        "last_term": end[0],
        "last_index": end[1],
        "first_index": logs.first_index(),
        "members": [server_to_dict(server) for server in members.servers],
        "members_since": since,
        "snapshots": [_inspect_snapshot(snapshots, meta) for meta in usable],
        "damaged_entries": damaged,
        "damage": _integrity_error(store),
        "must_reach": read_former_log_end(store).index,
        "halted_at": halted_at(store),
        "lost_entries": list(
            snapshots.lost_entry_files() if isinstance(snapshots, WithLostEntries) else ()
        ),
    }


@contextmanager
def open_read_only(folder: Path) -> Iterator[tuple[SQLiteStore, SQLiteStore | SegmentLog]]:
    """Open the stable store and the log store of a data directory read-only.

    Raises `StoreError` if the directory has no store, or if a running node has locked it.
    """
    if not (folder / "raft.db").exists():
        raise StoreError(
            f"{folder} has no raft.db: specify the data directory that was passed to open_node()"
        )
    try:
        with (
            SQLiteStore(folder / "raft.db", read_only=True) as store,
            closing(open_log_store(folder, store, read_only=True)) as logs,
        ):
            yield store, logs
    except StoreLockedError as error:
        raise StoreLockedError(
            f"a running node is using {folder}: stop its service, and run this again. `raft status`"
            " and `raft backup cluster.raft` work while the node is running"
        ) from error
    except StoreError as error:
        if "disk I/O error" in str(error) and system.free_space(folder).bytes < _MIN_FREE_BYTES:
            raise StoreError(
                f"the disk that holds {folder} is full: free some space and try again"
            ) from error
        raise


def _integrity_error(store: StableStore) -> str:
    """Return the store's integrity error, which would prevent startup, or "" if it has none."""
    try:
        if isinstance(store, SQLiteStore):
            store.check()
    except StoreError as error:
        return str(error)
    return ""


def read_entries(logs: LogStore) -> Iterator[Log]:
    """Yield all entries of a log store, including corrupt ones."""
    index, last = logs.first_index(), logs.last_index()
    while 0 < index <= last:
        if isinstance(logs, SQLiteStore | SegmentLog):
            entries = logs.get_range(index, last, _READ_BATCH_BYTES)
        else:
            entries = [logs.get_log(index)]
        yield from entries
        index = entries[-1].index + 1


def server_to_dict(server: Server) -> dict[str, str]:
    """Return a member as the report lists it."""
    return {"id": server.id, "address": server.address, "suffrage": server.suffrage.name.lower()}


def _inspect_snapshot(snapshots: SnapshotStore, meta: SnapshotMeta) -> dict[str, Any]:
    found = {"id": meta.id, "term": meta.term, "index": meta.index, "bytes": meta.size}
    try:
        snapshots.open(meta.id)[1].close()  # opening a snapshot reads and verifies all of its data
    except SnapshotError as error:
        return found | {"damage": str(error)}
    return found | {"damage": ""}


def has_corruption(report: Mapping[str, Any]) -> bool:
    """Return True if a report from `inspect_data_directory` shows any corruption."""
    snapshots = any(each["damage"] for each in report["snapshots"])
    return bool(report["damaged_entries"] or report["damage"] or report["must_reach"] or snapshots)
