"""Writes a snapshot atomically, either from the state machine or from a byte stream."""

from collections.abc import Callable
from dataclasses import replace

from raft._snapshot_file import write_view
from raft.engine.fsm.faults import safe_repr
from raft.errors import SnapshotError
from raft.interfaces import FSMSnapshot, SnapshotSink, SnapshotStore, WithRoom
from raft.logs import get_logger
from raft.messages import SnapshotReader
from raft.metrics import Metrics, measure
from raft.runtime import reraise_if_thread_exit
from raft.types import SNAPSHOT_VERSION, SnapshotMeta

_CHUNK_BYTES = 256 * 1024

_log = get_logger("raft.engine.snapshotting.writer")  # users may filter by this name


def write_snapshot(
    snapshots: SnapshotStore,
    meta: SnapshotMeta,
    fill: Callable[[SnapshotSink], None],
    metrics: Metrics | None = None,
) -> SnapshotMeta:
    """Durably store what `fill` writes as a snapshot, and return its metadata with the new id.

    If `fill` or the store raises, the partial snapshot is discarded and the error propagates.
    """
    with measure(metrics, "raft.snapshot.create"):
        sink = snapshots.create(
            SNAPSHOT_VERSION,
            meta.index,
            meta.term,
            meta.configuration,
            meta.configuration_index,
            unsettled=meta.unsettled,
        )
    try:
        with measure(metrics, "raft.snapshot.persist"):
            fill(sink)
        sink.close()
    except BaseException:
        try:
            sink.cancel()
        except Exception:  # noqa: BLE001 - a store error must not hide the original one
            _log.exception("cancelling a snapshot failed")
        raise
    return replace(meta, id=sink.id())


def copy_snapshot(
    snapshots: SnapshotStore,
    meta: SnapshotMeta,
    reader: SnapshotReader,
    on_created: Callable[[str], None] = lambda _: None,
) -> SnapshotMeta:
    """Durably store a stream of exactly `meta.size` bytes as a snapshot, like `write_snapshot`.

    Raises `SnapshotError` if the stream has a different length, or the store has too little space.
    """
    if isinstance(snapshots, WithRoom):
        snapshots.check_room(meta.size)

    def fill(sink: SnapshotSink) -> None:
        on_created(sink.id())
        _copy(reader, sink, meta.size)

    return write_snapshot(snapshots, meta, fill)


def _copy(reader: SnapshotReader, sink: SnapshotSink, size: int) -> None:
    copied = 0
    while chunk := reader.read(_CHUNK_BYTES):
        copied += len(chunk)
        if copied > size:
            break
        sink.write(chunk)
    if copied != size:
        raise SnapshotError(f"snapshot has {copied} bytes instead of {size}")


def persist(
    view: FSMSnapshot, sink: SnapshotSink, on_write: Callable[[int], None] | None = None
) -> None:
    """Write an FSM snapshot view to `sink`. Raises `SnapshotError` on any failure.

    The FSM gets a wrapper of `sink`, and only the caller closes or cancels the real sink. The
    reason is that an FSM may close its sink while an exception unwinds, which must not publish a
    partial snapshot.

    If the FSM cancels its sink, this function raises. The log is then not compacted for a snapshot
    that does not exist.
    """
    held = _GuardedSink(sink, on_write)
    try:
        write_view(view, held)
    except BaseException as error:
        reraise_if_thread_exit(error)
        raise SnapshotError(f"failed to persist snapshot: {safe_repr(error)}") from error
    if held.is_cancelled:
        raise SnapshotError("failed to persist snapshot: the FSM cancelled it")


class _GuardedSink:
    """A sink wrapper that keeps the FSM from closing or cancelling the real sink."""

    def __init__(self, sink: SnapshotSink, on_write: Callable[[int], None] | None) -> None:
        def write(data: bytes, /) -> int:
            count = sink.write(data)
            if on_write is not None:
                on_write(count or 0)
            return count

        self.write = sink.write if on_write is None else write
        self.id = sink.id
        self.is_cancelled = False

    def flush(self) -> None:
        """Do nothing, because only a complete snapshot needs to be durable."""

    def close(self) -> None:
        """Do nothing. `write_snapshot` closes the real sink after the FSM has succeeded."""

    def cancel(self) -> None:
        """Record that the FSM has cancelled the snapshot."""
        self.is_cancelled = True
