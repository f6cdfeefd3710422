"""Checksums of a snapshot's prefixes, so that its start can be verified without reading the rest.

A checkpoint is the CRC of the first bytes of a snapshot. Each one covers at least twice as many
bytes as the one before, so verification reads at most about twice as far as the caller does.

`FileSnapshotStore` keeps them in a separate file, which hashicorp/raft ignores.
The file only saves time: if it is missing or damaged, the whole snapshot is verified instead.
"""

import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import BinaryIO, NamedTuple

from raft.errors import SnapshotCorruptError, SnapshotError
from raft.snapshots.crc64 import crc64
from raft.types import SnapshotMeta
from raft.util import system

MIN_SNAPSHOT_BYTES = 4 << 20  # smaller snapshots are quick to verify, and get no checkpoints

_RECORD = struct.Struct(">QQ")
MAX_FILE_BYTES = 64 * _RECORD.size
_BLOCK_BYTES = 1 << 18  # bytes checksummed at a time


class Checkpoint(NamedTuple):
    """The CRC-64 of the first `size` bytes of a snapshot."""

    size: int
    crc: int


def encode_checkpoints(checkpoints: Sequence[Checkpoint]) -> bytes:
    """Return the content of a checkpoint file. The last checkpoint covers the whole snapshot."""
    return b"".join(_RECORD.pack(*checkpoint) for checkpoint in checkpoints)


def decode_checkpoints(data: bytes, whole: Checkpoint) -> Sequence[Checkpoint]:
    """Return the checkpoints in a file, or none if it does not fit the snapshot `whole`."""
    if len(data) % _RECORD.size:
        return []
    found = [Checkpoint(*fields) for fields in _RECORD.iter_unpack(data)]
    sizes = [checkpoint.size for checkpoint in found]
    return found if found[-1:] == [whole] and sizes == sorted(sizes) else []


class PrefixCheckedReader:
    """Reads a snapshot's file, and verifies each part before returning any of it. Not thread-safe.

    `on_damage` is called when the content turns out to be damaged or unreadable.
    """

    def __init__(
        self,
        file: BinaryIO,
        meta: SnapshotMeta,
        checkpoints: Sequence[Checkpoint],
        on_damage: Callable[[], None],
    ) -> None:
        self._file = file
        self._meta = meta
        self._remaining = deque(checkpoints)
        self._on_damage = on_damage
        self._checksummed = Checkpoint(0, 0)
        self._verified_bytes = self._position = 0

    def read(self, size: int = -1, /) -> bytes:
        """Return the next `size` bytes. Raises `SnapshotCorruptError` if they may be damaged."""
        rest = self._meta.size - self._position
        size = rest if size < 0 else min(size, rest)
        try:
            self._verify(self._position + size)
            data = self._file.read(size)
        except OSError as error:
            self._on_damage()
            raise SnapshotError(f"cannot read snapshot {self._meta.id}: {error}") from error
        self._position += len(data)
        return data

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def _verify(self, end: int) -> None:
        # After a mismatch, try the next checkpoint: the checkpoint may be what is damaged.
        while self._verified_bytes < end:
            if not self._remaining:
                self._on_damage()
                raise SnapshotCorruptError(
                    f"snapshot {self._meta.id} is damaged: its checksum does not match"
                )
            expected = self._remaining[0]
            size, crc = self._checksummed
            while block := system.pread(
                self._file.fileno(), min(_BLOCK_BYTES, expected.size - size), size
            ):
                size, crc = size + len(block), crc64(block, crc)
            self._checksummed = Checkpoint(size, crc)
            if self._checksummed == self._remaining.popleft():
                self._verified_bytes = size
