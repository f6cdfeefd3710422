"""Writing a snapshot wholly or not at all, from the state machine or from a stream of bytes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from raft.errors import SnapshotError
from raft.interfaces import FSMSnapshot, SnapshotSink, SnapshotStore, WithRoom
from raft.logs import get_logger
from raft.messages import SnapshotReader
from raft.metrics import Metrics, measure
from raft.runtime import let_pass
from raft.types import SNAPSHOT_VERSION, SnapshotMeta

_CHUNK_BYTES = 256 * 1024

_log = get_logger(__name__)


def write_snapshot(
    snapshots: SnapshotStore,
    meta: SnapshotMeta,
    fill: Callable[[SnapshotSink], None],
    metrics: Metrics | None = None,
) -> SnapshotMeta:
    """Make a snapshot of what `fill` writes durable; return what describes it, with its id.

    Whatever `fill` or the store raises, nothing is kept.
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
        except Exception:  # noqa: BLE001 - a store is foreign code; the first error counts
            _log.exception("cancelling a snapshot failed")
        raise
    return replace(meta, id=sink.id())


def copy_snapshot(
    snapshots: SnapshotStore, meta: SnapshotMeta, reader: SnapshotReader
) -> SnapshotMeta:
    """Make a snapshot of exactly `meta.size` bytes of a stream durable, as `write_snapshot` does.

    Raises `SnapshotError` when there are fewer or more, or no room for so many.
    """
    if isinstance(snapshots, WithRoom):
        snapshots.check_room(meta.size)
    return write_snapshot(snapshots, meta, lambda sink: _copy(reader, sink, meta.size))


def _copy(reader: SnapshotReader, sink: SnapshotSink, size: int) -> None:
    copied = 0
    while chunk := reader.read(_CHUNK_BYTES):
        copied += len(chunk)
        if copied > size:
            break
        sink.write(chunk)
    if copied != size:
        raise SnapshotError(f"snapshot has {copied} bytes instead of {size}")


def persist(view: FSMSnapshot, sink: SnapshotSink) -> None:
    """Have the state machine write a view to a sink; any failure is a `SnapshotError`.

    The sink's end is the caller's affair, whatever the state machine calls. What it closes on the
    way out of an error must not be published. What it cancelled is not a snapshot for which
    entries could be deleted.
    """
    held = _HeldSink(sink)
    try:
        view.persist(held)
    except BaseException as error:
        let_pass(error)
        raise SnapshotError(f"failed to persist snapshot: {error!r}") from error
    if held.is_cancelled:
        raise SnapshotError("failed to persist snapshot: the FSM cancelled it")


class _HeldSink:
    """A sink that the state machine may close or cancel, to no effect yet."""

    def __init__(self, sink: SnapshotSink) -> None:
        self.write = sink.write
        self.id = sink.id
        self.is_cancelled = False

    def close(self) -> None:
        """Do nothing yet."""

    def cancel(self) -> None:
        """Note that the state machine has given up."""
        self.is_cancelled = True
