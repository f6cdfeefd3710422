"""Streams snapshots between a node and a client's file, for `raft backup` and `raft restore`.

The protocol carries file contents instead of paths, because the node may be on another host or see
a different file system. A backup is verified in full before it takes effect.
"""

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from raft.backup import (
    as_backup,
    catch_up,
    record_backup,
    take_and_open_snapshot,
)
from raft.errors import LogNotFoundError, NotAppliedError, RaftError, SnapshotError
from raft.interfaces import WithRoom
from raft.ipc.backup_client import pack_metadata, unpack_metadata
from raft.ipc.node_internals import force_restore, internals_of, replaced_snapshot
from raft.ipc.restore_upload import RestoreUpload
from raft.messages import SnapshotReader
from raft.node import Raft
from raft.runtime import THREADS
from raft.types import LogType, RaftState, SnapshotMeta, check_type

# Log entries to scan for a command when deciding whether a cluster is new.
_MAX_NEW_CLUSTER_ENTRIES = 1000
_MAX_TRANSFERS = 16  # concurrent transfers per node; each holds an open file
_MAX_READ_BYTES = 1 << 20  # bytes returned by one `read_state` request
# Seconds after which an idle transfer is dropped. A transfer normally ends with its client's
# connection, but the leader is not notified if the node that forwards for the client crashes.
_IDLE_TIMEOUT = 600.0
_UNKNOWN_TRANSFER_MESSAGE = (
    "the node no longer has this backup or restore in progress: start it again"
)


@dataclass(slots=True)
class _Transfer:
    meta: SnapshotMeta
    content: Any  # the snapshot reader for a backup, or the `RestoreUpload` for a restore
    used_at: float


class BackupTransfers:
    """The backup and restore transfers in progress on one node.

    Each client request runs on its own thread, so methods may block and may run concurrently.
    """

    def __init__(self, node: Raft) -> None:
        self._node = node
        self._transfers: dict[bytes, _Transfer] = {}
        self._slots = threading.Semaphore(_MAX_TRANSFERS)  # only acquired without blocking
        self._is_closed = False

    def methods(self) -> dict[str, Callable[..., Any]]:
        """Return the handlers for backup and restore requests, by request name."""
        return {
            "open_current_state": self.open_current_state,
            "record_backup": self.record_backup,
            "open_described_state": self.open_described_state,
            "open_snapshot": self.open_snapshot,
            "open_replaced_state": self.open_replaced_state,
            "read_replaced_state": self.read_replaced_state,
            "describe_state": self.describe_state,
            "read_state": self.read_state,
            "begin_restore": self.begin_restore,
            "force_restore": self.force_restore,
            "write_restore": self.write_restore,
            "restore": self.restore,
            "drop_copy": self.drop_copy,
        }

    def close(self) -> None:
        """Abort all transfers and close their files."""
        self._is_closed = True
        for number in list(self._transfers):
            self._drop(number)

    def _add(self, begin: Callable[[], tuple[SnapshotMeta, object]]) -> tuple[bytes, SnapshotMeta]:
        """Start a transfer, and return its id and snapshot metadata.

        Drops idle transfers first. Raises `NotAppliedError` if too many are still in progress.
        """
        for number, copy in list(self._transfers.items()):
            if THREADS.monotonic() - copy.used_at > _IDLE_TIMEOUT:
                self._drop(number)
        if not self._slots.acquire(blocking=False):
            raise NotAppliedError(
                "too many backups and restores are in progress on this node (the limit is"
                f" {_MAX_TRANSFERS}): try again when one has finished, or stop the programs"
                " that started them"
            )
        try:
            meta, content = begin()
        except BaseException:
            self._slots.release()
            raise
        number = os.urandom(16)
        self._transfers[number] = _Transfer(meta, content, THREADS.monotonic())
        return number, meta

    def _drop(self, number: bytes) -> None:
        copy = self._transfers.pop(number, None)
        if copy is not None:
            self._release(copy)

    def _release(self, copy: _Transfer) -> None:
        self._slots.release()
        with suppress(OSError):  # the data is no longer needed
            copy.content.close()

    def _find(self, number: bytes) -> _Transfer:
        copy = self._transfers.get(number)
        if copy is None:
            raise SnapshotError(_UNKNOWN_TRANSFER_MESSAGE)
        copy.used_at = THREADS.monotonic()
        return copy

    def open_current_state(self) -> list[Any]:
        """Take a snapshot for a backup.

        Return the transfer id, the encoded metadata, and the value for `record_backup`, which is 0
        if the snapshot may lack acknowledged writes.
        """
        current_at = catch_up(self._node)
        number, meta = self._add(lambda: take_and_open_snapshot(self._node))
        return [number, pack_metadata(meta), current_at]

    def record_backup(self, current_at: int) -> None:
        """Count a backup that the client has written completely as the cluster's last one."""
        check_type("the time of a backup", current_at, int)
        record_backup(self._node, current_at)

    def open_described_state(self, snapshot_id: str) -> list[bytes]:
        """Open the snapshot that `describe_state` took, or a new one if that is not intact."""

        def begin() -> tuple[SnapshotMeta, SnapshotReader]:
            with suppress(SnapshotError):
                meta, reader = internals_of(self._node).snapshots.open(snapshot_id)
                if not meta.unsettled:
                    return as_backup(meta, reader, self._node.cluster_id())
                reader.close()
            return take_and_open_snapshot(self._node)

        number, meta = self._add(begin)
        return [number, pack_metadata(meta)]

    def open_snapshot(self, snapshot_id: str) -> list[bytes]:
        """Open a stored snapshot. Never take a new one."""
        number, meta = self._add(lambda: internals_of(self._node).snapshots.open(snapshot_id))
        return [number, pack_metadata(meta)]

    def open_replaced_state(self) -> list[bytes]:
        """Open the state that the leader's last restore has replaced."""
        self._require_leader()
        if (replaced := replaced_snapshot(self._node)) is None:
            raise SnapshotError("the leader has not saved the state that was replaced")
        store, cluster_id = internals_of(self._node).snapshots, self._node.cluster_id()
        number, meta = self._add(lambda: as_backup(*store.open(replaced.id), cluster_id))
        return [number, pack_metadata(meta)]

    def read_replaced_state(self, number: bytes, size: int) -> bytes:
        """Like `read_state`, for a transfer on the leader."""
        if number not in self._transfers:
            self._require_leader()
        return self.read_state(number, size)

    def describe_state(self) -> bytes:
        """Return encoded snapshot metadata for the current state, or b"" if the cluster is new.

        A cluster is new if its log is short, uncompacted and contains no command.
        """
        logs, last = internals_of(self._node).log_store, self._node.last_index()
        try:
            first = (
                logs.get_log(index).type
                for index in range(1, min(last, _MAX_NEW_CLUSTER_ENTRIES) + 1)
            )
            if LogType.COMMAND not in first and last <= _MAX_NEW_CLUSTER_ENTRIES:
                return b""
        except LogNotFoundError:
            pass  # the log has been compacted, so the cluster is not new
        catch_up(self._node)
        meta, reader = take_and_open_snapshot(self._node)
        reader.close()
        return pack_metadata(meta)

    def read_state(self, number: bytes, size: int) -> bytes:
        """Return the next chunk of a backup, or b"" at the end, which closes the transfer.

        A `size` of 0 closes the transfer early.
        """
        size = size if 0 <= size <= _MAX_READ_BYTES else _MAX_READ_BYTES
        data = b""
        if size:
            copy = self._find(number)
            data = cast(bytes, copy.content.read(size))
        if not data:
            self._drop(number)
        return data

    def begin_restore(self, packed: bytes) -> bytes:
        """Check that there is room for an uploaded backup, and return the transfer id."""
        self._require_leader()
        meta, store = unpack_metadata(packed), internals_of(self._node).snapshots
        if isinstance(store, WithRoom):
            store.check_room(meta.size)
        upload = RestoreUpload(meta.size, partial(self._node.restore, meta))
        return self._add(lambda: (meta, upload))[0]

    def force_restore(self, number: bytes) -> None:
        """Let an upload that has no data yet replace even a state that cannot be saved."""
        if number not in self._transfers:
            self._require_leader()
        transfer = self._find(number)
        transfer.content.restore = partial(force_restore, self._node, transfer.meta)

    def write_restore(self, number: bytes, offset: int, data: bytes) -> None:
        """Write one chunk of an uploaded backup at `offset`. Repeating a write is harmless."""
        if number not in self._transfers:
            self._require_leader()
        self._find(number).content.write(offset, data)

    def restore(self, number: bytes) -> int:
        """Restore the cluster from a fully uploaded backup, and return the backup's last index."""
        if number not in self._transfers:
            self._require_leader()
        # So that no other thread closes the file mid-restore.
        copy = self._transfers.pop(number, None)
        if copy is None:
            raise SnapshotError(_UNKNOWN_TRANSFER_MESSAGE)
        try:
            copy.content.finish()
        finally:
            self._release(copy)
        return copy.meta.index

    def drop_copy(self, number: bytes) -> None:
        """Abort a transfer. On a follower, an unknown id raises `NotLeaderError`."""
        if number not in self._transfers and not self._is_closed:
            self._require_leader()
        self._drop(number)

    def _require_leader(self) -> None:
        """Raise `NotLeaderError` on a non-leader, so that the request gets forwarded."""
        if self._node.state() is not RaftState.LEADER:
            raise internals_of(self._node).not_leader_error()


class ConnectionTransfers:
    """Tracks the transfers that one connection has started, to abort them when it closes."""

    def __init__(self, run: Callable[[str, Sequence[Any]], Any]) -> None:
        self._run = run
        self.transfer_ids: set[bytes] = set()

    def run(self, method: str, arguments: Sequence[Any]) -> Any:
        """Run an admin request, and record any transfer that it starts or ends. Thread-safe."""
        if method in ("restore", "drop_copy"):
            self.transfer_ids.discard(arguments[0])  # first, so a disconnect cannot abort a restore
        result = self._run(method, arguments)
        if method.startswith("open_"):
            self.transfer_ids.add(result[0])
        elif method == "begin_restore":
            self.transfer_ids.add(result)
        elif method in ("read_state", "read_replaced_state") and not result:
            self.transfer_ids.discard(arguments[0])
        return result

    def abort_all(self) -> None:
        """Abort this connection's transfers. May block while contacting the leader."""
        for number in list(self.transfer_ids):
            with suppress(RaftError, TimeoutError):  # `_IDLE_TIMEOUT` is the fallback
                self.run("drop_copy", [number])
