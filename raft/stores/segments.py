"""Reading and writing one segment of a `SegmentLog`: an append-only file of frames."""

import errno
import os
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from raft.logs import get_logger
from raft.stores.frames import Frame
from raft.util import system
from raft.util.files import check_not_sparse, open_file
from raft.util.system import sync_directory

_log = get_logger(__name__)

_SECTOR_BYTES = 512  # bytes per disk sector, the smallest unit that can become unreadable
_PREALLOCATE_BYTES = 1 << 20  # bytes of zeros preallocated at the end of the newest segment
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


class Segment(NamedTuple):
    """A segment file, and the index of the first log entry in it."""

    sequence: int  # increases with each new segment file
    first: int
    path: str

    def read(self, offset: int = 0, size: int = -1) -> bytes:
        """Read `size` bytes at `offset`, or the rest if `size` is -1.

        Return b"" if the file does not exist.
        """
        try:
            with open(open_file(self.path), "rb") as file:
                if size < 0:
                    check_not_sparse(self.path, file.fileno())
                file.seek(offset)
                return file.read(size)
        except FileNotFoundError:
            return b""

    def read_skipping_errors(self, offset: int = 0, size: int = -1) -> bytes:
        """Read like `read`, but substitute zeros for sectors that fail with an I/O error."""
        try:
            return self.read(offset, size)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        end = self.size() if size < 0 else offset + size
        cuts = [
            offset,
            *range(offset - offset % _SECTOR_BYTES + _SECTOR_BYTES, end, _SECTOR_BYTES),
            end,
        ]
        if len(cuts) == 2:
            return bytes(end - offset)
        return b"".join(
            self.read_skipping_errors(start, stop - start) for start, stop in pairwise(cuts)
        )

    def size(self) -> int:
        """Return the file's size in bytes, or 0 if it does not exist."""
        try:
            return os.stat(self.path).st_size
        except FileNotFoundError:
            return 0

    def remove(self) -> None:
        """Delete the file. A failure is only logged, because the next startup tries again."""
        try:
            os.unlink(self.path)
        except OSError as error:
            _log.warning("cannot remove a segment path=%s cause=%s", self.path, error)


class FrameIndex:
    """Maps log indexes to the byte offsets of the frames in one segment."""

    def __init__(self, frames: Iterable[tuple[int, int, int]] = ()) -> None:
        self._first_indexes = array("Q")
        self._offsets = array("Q", [0])  # offset of each frame, then the end of the last frame
        for first, start, end in frames:
            self.add(first, start, end)

    @classmethod
    def from_frames(cls, frames: Iterable[Frame]) -> FrameIndex:
        """Build the index for `frames`."""
        return cls((frame.first, frame.start, frame.payload_slice().stop) for frame in frames)

    def add(self, first: int, start: int, end: int) -> None:
        """Record a frame with first log index `first` that spans the bytes `start` to `end`."""
        self._offsets[-1] = start
        self._offsets.append(end)
        # Update `_first_indexes` last, because readers consult it first and do not take a lock.
        self._first_indexes.append(first)

    def find(self, first: int, last: int, max_bytes: int) -> tuple[int, int]:
        """Return the offset and size of the bytes that hold the entries from `first` to `last`.

        The range covers at least one frame, and stops at the first frame boundary that reaches
        `max_bytes`. A size of -1 means the rest of the file.
        """
        if not self._first_indexes:
            return 0, -1
        begin = max(0, bisect_right(self._first_indexes, first) - 1)
        end = bisect_right(self._first_indexes, last)
        start = self._offsets[begin]
        end = min(end, max(begin + 1, bisect_left(self._offsets, start + max_bytes)))
        return start, self._offsets[end] - start


class SegmentWriter:
    """Appends frames to the newest segment file."""

    def __init__(self, path: str, flags: int, content: bytes, start: int = 0) -> None:
        """Open the file, write `content` at offset `start`, and sync it."""
        self.position = start  # byte offset at which the next frame is written
        self._path = path
        self._dsync_unsupported = False
        self._descriptor = open_file(path, os.O_WRONLY | flags)
        try:
            self._size = os.fstat(self._descriptor).st_size  # includes the preallocated space
            self.write(content)
            self.preallocate()
            system.sync_data(self._descriptor)
        except BaseException:
            self.close()
            raise

    def append(self, frame: bytes) -> None:
        """Append a frame durably.

        Use a single system call if possible, because each call releases the GIL and must then wait
        to get it back.
        """
        if self._write_durably(frame):
            self._advance(len(frame))
        else:
            self.write(frame)
            system.sync_data(self._descriptor)

    def _write_durably(self, frame: bytes) -> bool:
        """Try to write and sync in one system call. Return True if the whole frame is durable."""
        if self._dsync_unsupported:
            return False
        written = system.pwrite_durably(self._descriptor, frame, self.position)
        self._dsync_unsupported = written is None
        return written == len(frame)

    def write(self, frame: bytes) -> None:
        """Append a frame without syncing it to disk."""
        done = 0
        while done < len(frame):  # a write is partial only above 2 GB or on a nearly full disk
            left = memoryview(frame)[done:]
            done += system.pwrite(self._descriptor, left, self.position + done)
        self._advance(done)

    def _advance(self, count: int) -> None:
        self.position += count
        if self.position > self._size:
            self._size = self.position

    def check_not_deleted(self) -> None:
        """Raise `OSError` if the file was deleted, since its data would vanish at process exit."""
        if not os.fstat(self._descriptor).st_nlink:
            raise OSError(errno.ENOENT, "removed while the log is open", self._path)

    def preallocate(self) -> bool:
        """Preallocate zeros at the end of the file if few are left. Return True if that was needed.

        Overwriting zeros is faster than extending the file.
        """
        if self._size - self.position >= _PREALLOCATE_BYTES // 2:
            return False
        try:
            self._size += system.pwrite(self._descriptor, bytes(_PREALLOCATE_BYTES), self._size)
        except OSError as error:
            # Ignore a full disk, where the next frames may still fit.
            if error.errno not in DISK_FULL_ERRNOS:
                raise
        return True

    def preallocate_durably(self) -> None:
        """Preallocate space if little is left, and sync it, so that later appends are fast."""
        if self.preallocate():
            system.sync_data(self._descriptor)

    def unused_bytes(self) -> int:
        """Return the number of preallocated bytes that are still unused."""
        return self._size - self.position

    def rename(self, path: str) -> None:
        """Durably rename the file to `path`, which may be its current name."""
        os.rename(self._path, path)
        self._path = path
        sync_directory(os.path.dirname(path))

    def close(self) -> None:
        """Close the file. Idempotent."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
