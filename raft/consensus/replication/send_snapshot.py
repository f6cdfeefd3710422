"""Sends the leader's newest snapshot to one peer (§7), and tracks the transfer's progress."""

from typing import NamedTuple

from raft.consensus.inbox_messages import SnapshotNeeded
from raft.consensus.replication.heartbeat import ReplicationContext
from raft.consensus.storage.raft_log import is_snapshot_usable
from raft.engine.fsm.streams import CountingReader
from raft.errors import RaftError, SnapshotError
from raft.messages import InstallSnapshotRequest, InstallSnapshotResponse, SnapshotReader
from raft.metrics import count
from raft.runtime import Event
from raft.types import NO_INDEX, Server, SnapshotMeta


class SupersededError(Exception):
    """The log or a snapshot has an entry of a later term, so this node is no longer the leader."""


class SnapshotTransfer(NamedTuple):
    """A snapshot transfer in progress."""

    started_at: float
    last_index: int = NO_INDEX  # index of the last entry that the snapshot covers
    size: int = 0
    reader: CountingReader | None = None  # None until the snapshot has been opened

    def __str__(self) -> str:
        sent = self.reader.count() if self.reader is not None else 0
        return f"snapshot {100 * sent // max(self.size, 1)} %"


class SnapshotSender:
    """Sends snapshots to one peer on its replication thread. Any thread may read `transfer`."""

    def __init__(self, context: ReplicationContext) -> None:
        self._context = context
        self.transfer: SnapshotTransfer | None = None

    def send(self, server: Server, stopped: Event) -> tuple[SnapshotMeta, InstallSnapshotResponse]:
        """Send the newest snapshot, and return its metadata and the peer's response.

        Blocks for the whole transfer, which is limited to `snapshot_send_rate`. Setting `stopped`
        aborts it.
        """
        self.transfer = SnapshotTransfer(self._context.runtime.monotonic())
        try:
            return self._send(server, stopped, self.transfer.started_at)
        except RaftError, OSError:
            count(self._context.metrics, "raft.replication.failedSnapshots", peer_id=server.id)
            raise
        finally:
            self.transfer = None

    def _send(
        self, server: Server, stopped: Event, started_at: float
    ) -> tuple[SnapshotMeta, InstallSnapshotResponse]:
        context = self._context
        meta, source = _open_newest_snapshot(context)
        reader = CountingReader(
            context.runtime, source, rate=context.config.snapshot_send_rate, stopped=stopped
        )
        try:
            if meta.term > context.term:
                raise SupersededError
            request = InstallSnapshotRequest(
                context.header,
                context.term,
                meta.index,
                meta.term,
                meta.configuration,
                meta.configuration_index,
                meta.size,
                unsettled=meta.unsettled,
                term_ranges=context.term_ranges(),
            )
            context.logger.info(
                "sending snapshot id=%s peer=%s size=%d", meta.id, server.id, meta.size
            )
            count(context.metrics, "raft.replication.snapshots", peer_id=server.id)
            self.transfer = SnapshotTransfer(started_at, meta.index, meta.size, reader)
            began = context.runtime.monotonic()
            response = context.transport.install_snapshot(
                server.id, server.address, request, reader
            )
            if context.metrics is not None:
                context.metrics.measure_peer_since(
                    "raft.replication.installSnapshot", began, server.id
                )
            return meta, response
        finally:
            reader.close()


def _open_newest_snapshot(context: ReplicationContext) -> tuple[SnapshotMeta, SnapshotReader]:
    """Open the newest readable snapshot that this node's own log builds on.

    A newer snapshot that is only stored so far is skipped, because this node may still reject it.
    An older one is skipped if the log has lost its last term, which the next AppendEntries needs.
    So is one whose state is known to be wrong.
    If no snapshot can be opened, request a new one and raise `SnapshotError`.
    """
    log = context.log
    for meta in context.snapshots.list():
        if (
            meta.index > log.snapshot_boundary().index
            or meta.index <= context.last_invalid_snapshot()
            or not is_snapshot_usable(meta, log)
            or log.is_term_compacted(meta.index)
        ):
            continue
        try:
            return context.snapshots.open(meta.id)
        except (SnapshotError, OSError) as error:
            context.logger.error("snapshot cannot be read id=%s error=%s", meta.id, error)
    context.post(SnapshotNeeded(context.term))
    raise SnapshotError("the log was compacted, but no readable snapshot is available to send")
