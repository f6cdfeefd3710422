"""Sends the leader's newest snapshot to one peer (§7), and tracks the transfer's progress."""

from __future__ import annotations

from typing import NamedTuple

from raft.engine.fsm.streams import CountingReader
from raft.engine.inbox_messages import SnapshotWanted
from raft.engine.log.raft_log import is_usable
from raft.engine.replication.heartbeat import Links
from raft.errors import RaftError, SnapshotError
from raft.messages import InstallSnapshotRequest, InstallSnapshotResponse, SnapshotReader
from raft.metrics import count
from raft.runtime import Event
from raft.types import NO_INDEX, Server, SnapshotMeta


class SupersededError(Exception):
    """The log or the snapshot has an entry of a later term, so this leadership has ended."""


class Transfer(NamedTuple):
    """A snapshot transfer in progress."""

    since: float
    end: int = NO_INDEX  # index of the last entry that the snapshot covers
    size: int = 0
    reader: CountingReader | None = None  # None until the snapshot has been opened

    def __str__(self) -> str:
        sent = self.reader.count() if self.reader is not None else 0
        return f"snapshot {100 * sent // max(self.size, 1)} %"


class SnapshotSender:
    """Sends snapshots to one peer on its replication thread. Any thread may read `transfer`."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self.transfer: Transfer | None = None

    def send(self, server: Server, stopped: Event) -> tuple[SnapshotMeta, InstallSnapshotResponse]:
        """Send the newest snapshot, and return its metadata and the peer's response.

        Blocks for the whole transfer, which is limited to `snapshot_send_rate`. Setting `stopped`
        aborts it.
        """
        self.transfer = Transfer(self._links.runtime.monotonic())
        try:
            return self._send(server, stopped, self.transfer.since)
        except (RaftError, OSError):
            count(self._links.metrics, "raft.replication.failedSnapshots", peer_id=server.id)
            raise
        finally:
            self.transfer = None

    def _send(
        self, server: Server, stopped: Event, since: float
    ) -> tuple[SnapshotMeta, InstallSnapshotResponse]:
        links = self._links
        meta, source = _open_newest_snapshot(links)
        reader = CountingReader(
            links.runtime, source, rate=links.config.snapshot_send_rate, stopped=stopped
        )
        try:
            if meta.term > links.term:
                raise SupersededError
            request = InstallSnapshotRequest(
                links.header,
                links.term,
                meta.index,
                meta.term,
                meta.configuration,
                meta.configuration_index,
                meta.size,
                unsettled=meta.unsettled,
            )
            links.logger.info(
                "sending snapshot id=%s peer=%s size=%d", meta.id, server.id, meta.size
            )
            count(links.metrics, "raft.replication.snapshots", peer_id=server.id)
            self.transfer = Transfer(since, meta.index, meta.size, reader)
            began = links.runtime.monotonic()
            answer = links.transport.install_snapshot(server.id, server.address, request, reader)
            if links.metrics is not None:
                links.metrics.peer_since("raft.replication.installSnapshot", began, server.id)
            return meta, answer
        finally:
            reader.close()


def _open_newest_snapshot(links: Links) -> tuple[SnapshotMeta, SnapshotReader]:
    """Open the newest readable snapshot that this node has itself adopted.

    A snapshot that is stored but not yet adopted is skipped, because this node may still reject it.
    If none can be opened, request a new snapshot and raise `SnapshotError`.
    """
    for meta in links.snapshots.list():
        if meta.index > links.log.boundary().index or not is_usable(meta, links.log):
            continue
        try:
            return links.snapshots.open(meta.id)
        except (SnapshotError, OSError) as error:
            links.logger.error("snapshot cannot be read id=%s error=%s", meta.id, error)
    links.post(SnapshotWanted(links.term))
    raise SnapshotError("the log was compacted, but no readable snapshot is available to send")
