"""An in-memory snapshot store, for tests and simulations.

As in the other stores, a snapshot becomes visible when its sink is closed. This differs from
hashicorp/raft's in-memory store, which replaces the previous snapshot as soon as a new one is
created.
"""

import io
from collections.abc import Callable, Sequence
from dataclasses import replace

from raft.errors import SnapshotError
from raft.interfaces import SnapshotSink
from raft.messages import SnapshotReader
from raft.runtime import THREADS, Runtime
from raft.snapshots.crc64 import crc64
from raft.snapshots.metadata import with_checksum
from raft.types import SNAPSHOT_VERSION, Configuration, SnapshotMeta


class InmemSnapshotStore:
    """An in-memory `SnapshotStore`. Thread-safe.

    It keeps the newest committed snapshot, and the newest uncommitted (`unsettled`) one.
    """

    def __init__(self, *, runtime: Runtime = THREADS) -> None:
        self._runtime = runtime
        self._lock = runtime.lock()  # guards all fields below
        self._snapshots: dict[bool, tuple[SnapshotMeta, bytes]] = {}  # keyed by `meta.unsettled`
        self._last_timestamp = 0

    def create(
        self,
        version: int,
        index: int,
        term: int,
        configuration: Configuration,
        configuration_index: int,
        *,
        unsettled: bool = False,
    ) -> SnapshotSink:
        """Start a snapshot and return its sink. Closing the sink replaces the older snapshot."""
        if version != SNAPSHOT_VERSION:
            raise SnapshotError(f"unsupported snapshot version {version}")
        with self._lock:
            stamp = max(self._runtime.wall_time_ns() // 1_000_000, self._last_timestamp + 1)
            self._last_timestamp = stamp
        meta = SnapshotMeta(
            f"{term}-{index}-{stamp}",
            index,
            term,
            configuration,
            configuration_index,
            version=version,
            unsettled=unsettled,
        )
        return InmemSnapshotSink(meta, self._add)

    def list(self) -> Sequence[SnapshotMeta]:
        """Return the metadata of the stored snapshots, newest first."""
        with self._lock:
            return sorted(
                (meta for meta, _ in self._snapshots.values()), key=_sort_key, reverse=True
            )

    def open(self, snapshot_id: str) -> tuple[SnapshotMeta, SnapshotReader]:
        """Return a snapshot's metadata and a reader of its content, or raise `SnapshotError`."""
        with self._lock:
            for meta, data in self._snapshots.values():
                if meta.id == snapshot_id:
                    return with_checksum(meta, crc64(data)), io.BytesIO(data)
        raise SnapshotError(f"there is no snapshot {snapshot_id!r}")

    def settle(self, snapshot_id: str) -> None:
        """Clear a snapshot's `unsettled` flag. It then replaces an older committed snapshot."""
        with self._lock:
            meta, data = self._snapshots.get(True, (None, b""))
            if meta is not None and meta.id == snapshot_id:
                del self._snapshots[True]
                self._put_if_newer(replace(meta, unsettled=False), data)

    def remove(self, snapshot_id: str) -> None:
        """Remove a snapshot. Do nothing if it does not exist."""
        with self._lock:
            self._snapshots = {
                u: kept for u, kept in self._snapshots.items() if kept[0].id != snapshot_id
            }

    def _add(self, meta: SnapshotMeta, data: bytes) -> None:
        with self._lock:
            self._put_if_newer(meta, data)

    def _put_if_newer(self, meta: SnapshotMeta, data: bytes) -> None:
        older = self._snapshots.get(meta.unsettled)
        if older is None or _sort_key(older[0]) < _sort_key(meta):
            self._snapshots[meta.unsettled] = (meta, data)


def _sort_key(meta: SnapshotMeta) -> tuple[int, int, str]:
    return meta.term, meta.index, meta.id


class InmemSnapshotSink:
    """A `SnapshotSink` that buffers one snapshot in memory. Not thread-safe."""

    def __init__(self, meta: SnapshotMeta, keep: Callable[[SnapshotMeta, bytes], None]) -> None:
        self._meta = meta
        self._on_close = keep
        self._data = bytearray()
        self._done = False

    def write(self, data: bytes, /) -> int:
        """Append bytes to the snapshot."""
        if self._done:
            raise SnapshotError(f"snapshot {self._meta.id} is closed")
        self._data += data
        return memoryview(data).nbytes

    def close(self) -> None:
        """Finish the snapshot and hand it to the store, where it replaces an older one."""
        if not self._done:
            self._done = True
            self._on_close(replace(self._meta, size=len(self._data)), bytes(self._data))

    def cancel(self) -> None:
        """Discard the snapshot."""
        self._done = True

    def flush(self) -> None:
        """Do nothing, because `close` finishes the snapshot."""

    def id(self) -> str:
        """Return the snapshot's id."""
        return self._meta.id
