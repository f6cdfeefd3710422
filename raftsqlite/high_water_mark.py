"""A high-water mark, kept in a separate file, that detects when a store has lost data.

SQLite silently truncates a corrupt write-ahead log, a corrupt page may hide its last rows, and an
old copy of the database looks as valid as the current one. The store therefore records its position
in the mark file after each commit. When it is opened, it must have reached that position.

Updates to the mark are never synced, so they are cheap. A power failure may leave an older mark or
none, which only weakens the check. The mark is never ahead of the store, because it is written
after the commit is durable.
"""

import os
import struct
import zlib
from typing import NamedTuple

from raft.errors import StoreError
from raft.logs import get_logger
from raft.types import NO_INDEX
from raft.util import system
from raft.util.files import open_file
from raft.util.system import sync
from raftsqlite.locking import REBUILD_ADVICE

_log = get_logger(__name__)

_RECORD = struct.Struct(">QQI")  # sequence, last index, and a CRC32 of both


class StorePosition(NamedTuple):
    """A point in the write history of a store. Later positions compare greater.

    `sequence` counts key writes and truncations of the log's tail. While it stays the same, the
    last index only grows.
    """

    sequence: int = 0
    last_index: int = NO_INDEX


class HighWaterMark:
    """The high-water mark of one store, kept in `<store_path>.mark`. Use under the store's lock.

    The mark is disabled for a store that does not sync its commits, because it could get ahead of
    them.
    """

    def __init__(self, store_path: str, *, enabled: bool) -> None:
        self.position = StorePosition()  # the store's current position
        self._store_path = store_path
        self._path = store_path + ".mark"
        self._enabled = enabled
        self._descriptor: int | None = None  # opened by the first call to `check`

    def check(self, position: StorePosition) -> None:
        """Verify the position of a store that was just opened, and record it as the new mark.

        Raises `StoreError` if the store is behind the mark, which means that it has lost data.
        """
        if self._enabled:
            self.check_not_empty_copy(position)
        try:
            marked = self._read()
        except OSError as exc:
            raise StoreError(
                f"cannot read {self._path}, the high-water mark of {self._store_path}: {exc}."
                " Check that this process has permission to read and write the file"
            ) from exc
        _check_not_behind(self._store_path, position, marked)
        self.advance(position)

    def check_not_empty_copy(self, position: StorePosition) -> None:
        """Raise `StoreError` if the store is empty and has no mark file.

        Such a store is a copy that was taken without its write-ahead log.
        """
        if position == StorePosition() and not os.path.exists(self._path):
            raise StoreError(
                f"{self._store_path} is empty and {self._path} is missing. The store was probably"
                f" copied while open, without its write-ahead log {self._store_path}-wal, which"
                " held all the data. Use backup() to copy an open store, or copy all files of a"
                " stopped one. If the store never held data, remove it; otherwise"
                f" {REBUILD_ADVICE}"
            )

    def check_read_only(self, position: StorePosition) -> None:
        """Raise `StoreError` if the store is behind the mark or the mark cannot be read.

        Unlike `check`, this writes nothing.
        """
        self.check_not_empty_copy(position)
        try:
            with open(open_file(self._path), "rb") as file:
                marked = _decode_record(file.read(_RECORD.size))
        except FileNotFoundError:
            return
        except OSError as exc:
            raise StoreError(f"cannot read {self._path}: {exc}") from exc
        _check_not_behind(self._store_path, position, marked)

    def advance(self, position: StorePosition) -> None:
        """Record `position` as the new mark. Everything up to it must already be durable."""
        self.position = position
        if self._descriptor is None:
            return
        record = _RECORD.pack(*position, _crc(position))
        try:
            system.pwrite(self._descriptor, record, 0)
        # Not fatal: the commit has succeeded, and the older mark is still a valid lower bound.
        except OSError as exc:
            _log.warning("cannot update high-water mark path=%s cause=%s", self._path, exc)
            self.close()

    def close(self) -> None:
        """Close the mark file. Safe in a forked child, which has its own descriptor."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def _read(self) -> StorePosition:
        """Return the recorded position, or the zero position if there is no valid record."""
        if not self._enabled:
            return StorePosition()
        if self._descriptor is None:
            self._descriptor = open_file(self._path, os.O_RDWR | os.O_CREAT)
        return _decode_record(system.pread(self._descriptor, _RECORD.size, 0))


def create_mark_file(store_path: str) -> None:
    """Durably create the mark file of a new store, so that every store has one from the start.

    An existing mark file is kept, because it may be the evidence that an earlier store was lost.
    """
    try:
        descriptor = open_file(store_path + ".mark", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    except FileExistsError:
        return
    try:
        system.pwrite(descriptor, _RECORD.pack(*StorePosition(), _crc(StorePosition())), 0)
        sync(descriptor)
    finally:
        os.close(descriptor)


def _decode_record(record: bytes) -> StorePosition:
    if len(record) < _RECORD.size:
        return StorePosition()
    sequence, last_index, crc = _RECORD.unpack(record)
    position = StorePosition(sequence, last_index)
    return position if crc == _crc(position) else StorePosition()


def _crc(position: StorePosition) -> int:
    return zlib.crc32(b"%d %d" % position)


def _check_not_behind(store_path: str, position: StorePosition, marked: StorePosition) -> None:
    if position < marked:
        raise StoreError(
            f"{store_path} has lost acknowledged entries or votes: it ends at entry"
            f" {position.last_index} (sequence {position.sequence}), but had reached entry"
            f" {marked.last_index} (sequence {marked.sequence}). If this directory was copied from"
            " another server, rename the copy and do not remove any server. If no peer is left and"
            f" you restored an older copy on purpose, remove only {store_path}.mark; otherwise"
            f" {REBUILD_ADVICE}"
        )
