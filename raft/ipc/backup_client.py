"""The client's side of a backup or restore. `raft.ipc.backup_transfer` has the node's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, cast

from raft.compat.texts import is_unknown_method
from raft.errors import NotAppliedError, OutcomeUnknownError, RaftError, SnapshotError
from raft.logs import get_logger
from raft.messages import SnapshotReader
from raft.snapshots.archive import (
    PathOrFile,
    Progress,
    ProgressReader,
    open_backup,
    write_backup,
)
from raft.snapshots.crc64 import CheckedReader
from raft.snapshots.metadata import decode_metadata, encode_metadata, with_checksum
from raft.types import SnapshotMeta

_log = get_logger("raft.ipc.backup_transfer")  # the released name

_CHUNK_BYTES = 56 * 1024  # bytes per chunk, small enough for a message between servers
_STALL_ADVICE = (
    "The restore may still take effect, so check the state once the cluster takes writes. If it was"
    " not restored and the leader has logged a stall, `restore` may hold the interpreter lock:"
    " raise heartbeat_timeout and election_timeout above the stall with `raft config set-all`,"
    " and restore again"
)

SendRequest = Callable[..., Any]


def pack_metadata(meta: SnapshotMeta) -> bytes:
    """Encode the metadata of a snapshot for a transfer."""
    return encode_metadata(meta, int(meta.checksum, 16) if meta.checksum else None)


def unpack_metadata(data: bytes) -> SnapshotMeta:
    """Decode the result of `pack_metadata`."""
    meta, crc = decode_metadata(data)
    return meta if crc is None else with_checksum(meta, crc)


class _RemoteSnapshotReader:
    """A file-like reader for a snapshot that a node has opened for backup."""

    def __init__(self, ask: SendRequest, number: bytes) -> None:
        self._send_request = ask
        self._transfer_id = number
        self._is_at_end = False  # the node then has dropped the transfer

    def read(self, size: int = -1, /) -> bytes:
        """Return the next chunk of the snapshot, or b"" at the end."""
        if self._is_at_end:
            return b""
        size = size if size > 0 else _CHUNK_BYTES
        data: bytes = self._send_request("read_state", self._transfer_id, size)
        self._is_at_end = not data
        return data

    def close(self) -> None:
        """Ask the node to close the snapshot, in case it was not read to the end."""
        with suppress(RaftError):
            self._send_request("read_state", self._transfer_id, 0)


def _warn_of_stale_backup() -> None:
    _log.warning("backup may be stale, because no majority has confirmed its state")


def download_backup(
    ask: SendRequest,
    path: PathOrFile,
    *,
    described: SnapshotMeta | None = None,
    progress: Progress | None = None,
    on_stale: Callable[[], None] = _warn_of_stale_backup,
) -> int:
    """Write the state of a node to a backup file; return the index of its last entry.

    Calls `on_stale` if the node reports that the backup may lack acknowledged writes.
    """
    number, packed, *current_at = _open_state(ask, described)
    meta = unpack_metadata(packed)
    reader = ProgressReader(_RemoteSnapshotReader(ask, number), meta.size, progress)
    try:
        index = write_backup(meta, reader, path).index
    finally:
        reader.close()
    if current_at == [0]:
        on_stale()
    elif current_at:
        with suppress(RaftError, TimeoutError):  # the backup is complete nonetheless
            ask("record_backup", *current_at)
    return index


def download_replaced_state(
    ask: SendRequest, path: str, saved: int, progress: Progress | None
) -> None:
    """Update a backup that ends at entry `saved` to the state that a restore has just replaced.

    After an error, the file is unchanged.
    """

    def read_from_leader(_: str, number: bytes, size: int) -> Any:
        return ask("read_replaced_state", number, min(size, _CHUNK_BYTES))

    number, packed = ask("open_replaced_state")
    meta = unpack_metadata(packed)
    with closing(_RemoteSnapshotReader(read_from_leader, number)) as reader:
        if meta.index < saved:  # that is from an earlier restore
            raise SnapshotError("another server has become the leader")
        if meta.index > saved:
            write_backup(meta, ProgressReader(reader, meta.size, progress), path)


@contextmanager
def open_remote_state(ask: SendRequest) -> Iterator[tuple[SnapshotMeta, SnapshotReader, bool]]:
    """Open a snapshot of a node, without counting it as a backup. Its reader verifies it.

    The last value is False if the node reports that the snapshot may lack acknowledged writes.
    """
    number, packed, *current_at = _open_state(ask, None)
    meta = unpack_metadata(packed)
    with closing(_RemoteSnapshotReader(ask, number)) as reader:
        yield meta, CheckedReader(reader, meta) if meta.checksum else reader, current_at != [0]


def open_stored_snapshot(ask: SendRequest, snapshot_id: str) -> tuple[SnapshotMeta, SnapshotReader]:
    """Open a snapshot that a node already has. The caller must close the reader."""
    number, packed = ask("open_snapshot", snapshot_id)
    return unpack_metadata(packed), _RemoteSnapshotReader(ask, number)


def _open_state(ask: SendRequest, described: SnapshotMeta | None) -> list[Any]:
    request = (
        ["open_current_state"] if described is None else ["open_described_state", described.id]
    )
    try:
        return cast(list[Any], ask(*request))
    except NotAppliedError as error:
        if not is_unknown_method(error):  # earlier releases lack these requests
            raise
    return cast(list[Any], ask("open_state"))


def upload_backup(
    ask: SendRequest,
    path: PathOrFile,
    *,
    verify: bool = True,
    progress: Progress | None = None,
    is_forced: bool = False,
) -> int:
    """Replace the state of all servers by a backup file; return the index of its last entry."""
    with open_backup(path, verify=verify) as (meta, content):
        return upload_snapshot(ask, meta, content, progress, is_forced=is_forced)


def upload_snapshot(
    ask: SendRequest,
    meta: SnapshotMeta,
    content: SnapshotReader,
    progress: Progress | None,
    *,
    is_forced: bool = False,
) -> int:
    """Like `upload_backup`, for the content of a snapshot."""
    reader = ProgressReader(content, meta.size, progress)
    number, offset = ask("begin_restore", pack_metadata(meta)), 0
    try:
        if is_forced:  # the caller has saved the state, or has given it up
            with suppress(NotAppliedError):  # 0.5.0 lacks this request
                ask("force_restore", number)
        while data := reader.read(_CHUNK_BYTES):
            ask("write_restore", number, offset, data)
            offset += len(data)
    except Exception:
        with suppress(RaftError, TimeoutError):  # older releases lack this request
            ask("drop_copy", number)
        raise
    try:
        return cast(int, ask("restore", number))
    except OutcomeUnknownError as error:
        if "heartbeat_timeout" not in str(error):  # the leader is silent, or too old to say this
            error.args = (f"{error}. {_STALL_ADVICE}", *error.args[1:])
        raise


def describe_state(ask: SendRequest) -> SnapshotMeta | None:
    """Return snapshot metadata for the node's current state, or None if the cluster is new."""
    packed = ask("describe_state")
    return unpack_metadata(packed) if packed else None
