"""Corruption check and preallocation for SQLite's write-ahead log (WAL).

SQLite treats a frame with a bad checksum as the end of the WAL, and silently discards the rest,
even acknowledged transactions. A power failure can leave such a frame only in the last transaction,
because each commit is durable before the next transaction begins. So a frame that continues the
checksum of a commit proves that everything up to that commit was once durable. A bad frame in that
part is corruption, not a torn write. The check must run before SQLite opens the WAL.

The file format is described at https://www.sqlite.org/fileformat2.html#the_write_ahead_log.
"""

import errno
import mmap
import os
import struct
import sys
from array import array

from raft.errors import StoreError
from raft.util import system
from raft.util.files import open_file
from raft.util.system import sync
from raftsqlite.locking import REBUILD_ADVICE

# WAL header: magic, version, page size, checkpoint count, two salts, and a two-word checksum.
_WAL_HEADER = struct.Struct(">8I")
# Frame header: page number, database size after the commit (0 in other frames), two salts, and the
# two-word cumulative checksum.
_FRAME_HEADER = struct.Struct(">6I")
_CHECKSUMMED_HEADER_BYTES = 8  # leading bytes of a frame header that the frame's checksum covers
_MAGIC = 0x377F0682  # if the file sets the lowest bit, checksums use big-endian words
_PAGE_SIZES = frozenset(1 << bits for bits in range(9, 17))
_MASK = 0xFFFFFFFF
# Bytes of zeros that `preallocate_wal` appends per call; takes a few milliseconds.
_PREALLOCATE_STEP_BYTES = 1 << 20

Checksum = tuple[int, int]


def check_write_ahead_log(path: str) -> None:
    """Raise `StoreError` if corruption in the write-ahead log has lost durable transactions.

    Corruption of the last transaction goes undetected, because it looks like a torn write. This
    reads the whole file at 25 to 50 ms per megabyte. The file exists at startup only after a crash,
    and has a few megabytes.
    """
    try:
        with open(open_file(path), "rb") as file:
            header = file.read(_WAL_HEADER.size)
            if len(header) < _WAL_HEADER.size or not file.peek(1):
                return
            magic, _, page_size, _, *salts, first, second = _WAL_HEADER.unpack(header)
            big_endian = bool(magic & 1)
            header_sum = _checksum(header[:-8], big_endian, (0, 0))
            is_valid = magic & ~1 == _MAGIC and page_size in _PAGE_SIZES
            if not is_valid or header_sum != (first, second):
                # This is not a torn write: the header is synced before any frame.
                raise _corrupt_wal_error(path, 0)
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                frames = _WalFrames(data, page_size, tuple(salts), big_endian)
                bad, before = frames.first_invalid(header_sum)
                if frames.has_later_transaction(bad, before):
                    raise _corrupt_wal_error(path, frames.offset(bad))
    except FileNotFoundError:
        pass


def preallocate_wal(path: str, size: int) -> bool:
    """Extend the write-ahead log towards `size` bytes, by appending up to 1 MiB of zeros.

    Return True if no further call is needed: the file has reached `size`, or the disk is full. The
    WAL must already have its header.

    SQLite treats the zeros as the end of the WAL and overwrites them. A commit that overwrites
    costs one disk sync, whereas a commit that extends the file costs two on many disks.
    """
    descriptor = open_file(path, os.O_WRONLY)
    try:
        length = os.fstat(descriptor).st_size
        if length < size:
            length += system.pwrite(
                descriptor, bytes(min(size - length, _PREALLOCATE_STEP_BYTES)), length
            )
            sync(descriptor)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        return True  # stop preallocating; the disk may still have space for a commit
    finally:
        os.close(descriptor)
    return length >= size


def _corrupt_wal_error(path: str, position: int) -> StoreError:
    return StoreError(
        f"the write-ahead log {path} is damaged at byte {position}, and durable entries or votes"
        f" after that offset are lost. Nothing was changed; {REBUILD_ADVICE}"
    )


class _WalFrames:
    """The frames of a write-ahead log, including stale ones from before its last reset."""

    def __init__(
        self, data: mmap.mmap, page_size: int, salts: tuple[int, ...], big_endian: bool
    ) -> None:
        self._data = data
        self._salts = salts
        self._big_endian = big_endian
        self._frame_size = _FRAME_HEADER.size + page_size
        self.count = (len(data) - _WAL_HEADER.size) // self._frame_size

    def offset(self, number: int) -> int:
        """Return the byte offset of frame `number`."""
        return _WAL_HEADER.size + number * self._frame_size

    def first_invalid(self, before: Checksum) -> tuple[int, Checksum]:
        """Return the number of the first frame that SQLite rejects, and the checksum before it."""
        for number in range(self.count):
            _, salts, found = self._header(number)
            if salts != self._salts or found != self._frame_checksum(number, before):
                return number, before
            before = found
        return self.count, before

    def has_later_transaction(self, bad: int, before: Checksum) -> bool:
        """Return True if a transaction began after a commit at or beyond frame `bad`.

        That proves that the bad frame was once durable.
        """
        numbers = range(bad + 1, self.count)
        if numbers and self._follows_commit(bad + 1, self._frame_checksum(bad, before)):
            return True  # the bad frame is a commit, and only its salts or checksum are corrupt
        return any(self._follows_commit(n, self._header(n - 1)[2]) for n in numbers)

    def _follows_commit(self, number: int, before: Checksum) -> bool:
        """Return True if frame `number` follows a commit frame and continues its checksum."""
        commit, _, _ = self._header(number - 1)
        _, salts, found = self._header(number)
        return (
            commit != 0 and salts == self._salts and found == self._frame_checksum(number, before)
        )

    def _header(self, number: int) -> tuple[int, tuple[int, ...], Checksum]:
        _, commit, *salts, first, second = _FRAME_HEADER.unpack_from(
            self._data, self.offset(number)
        )
        return commit, tuple(salts), (first, second)

    def _frame_checksum(self, number: int, before: Checksum) -> Checksum:
        start = self.offset(number)
        page = self._data[start + _FRAME_HEADER.size : start + self._frame_size]
        return _checksum(
            self._data[start : start + _CHECKSUMMED_HEADER_BYTES] + page, self._big_endian, before
        )


def _checksum(data: bytes, big_endian: bool, before: Checksum) -> Checksum:
    words = array("I", data)
    if big_endian != (sys.byteorder == "big"):
        words.byteswap()
    first, second = before
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & _MASK
        second = (second + odd + first) & _MASK
    return first, second
