"""One segment of a `SegmentLog`: a file of frames that grows at its end."""

from __future__ import annotations

import errno
import os
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from raft.logs import get_logger
from raft.stores.frames import Frame
from raft.util.files import check_holes, open_file, sync, sync_directory

_log = get_logger(__name__)

_BLOCK = 512  # bytes that a disk cannot read when it cannot read one of them, at least
_ROOM_BYTES = 1 << 20  # of zeros after the end of the newest
NO_SPACE = (errno.ENOSPC, errno.EDQUOT)

# macOS has neither this, nor a write that waits for the disk.
_sync = getattr(os, "fdatasync", sync)
_DSYNC = getattr(os, "RWF_DSYNC", 0)
_NO_DSYNC = (errno.EOPNOTSUPP, errno.ENOSYS)  # the answers of gVisor, and of Linux before 4.7


class Segment(NamedTuple):
    """A file, and the index of its first entry."""

    sequence: int  # a later file has a higher one
    first: int
    path: str

    def read(self, offset: int = 0, size: int = -1) -> bytes:
        """Return a part of the file, or no bytes if the file is missing."""
        try:
            with open(open_file(self.path), "rb") as file:
                if size < 0:
                    check_holes(self.path, file.fileno())
                file.seek(offset)
                return file.read(size)
        except FileNotFoundError:
            return b""

    def rescue(self, offset: int = 0, size: int = -1) -> bytes:
        """Return a part of the file, with zeros for the blocks that the disk cannot read."""
        try:
            return self.read(offset, size)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        end = self.size() if size < 0 else offset + size
        cuts = [offset, *range(offset - offset % _BLOCK + _BLOCK, end, _BLOCK), end]
        if len(cuts) == 2:
            return bytes(end - offset)
        return b"".join(self.rescue(start, stop - start) for start, stop in pairwise(cuts))

    def size(self) -> int:
        """Return how many bytes the file has."""
        try:
            return os.stat(self.path).st_size
        except FileNotFoundError:
            return 0

    def remove(self) -> None:
        """Remove the file, or leave that to the next start."""
        try:
            os.unlink(self.path)
        except OSError as error:
            _log.warning("cannot remove a segment path=%s cause=%s", self.path, error)


class Places:
    """Where in a segment which entries are."""

    def __init__(self, places: Iterable[tuple[int, int, int]] = ()) -> None:
        self._firsts = array("Q")
        self._starts = array("Q", [0])  # and where the last frame ends
        for first, start, end in places:
            self.add(first, start, end)

    @classmethod
    def of(cls, frames: Iterable[Frame]) -> Places:
        """Return the places of these frames."""
        return cls((frame.first, frame.start, frame.content().stop) for frame in frames)

    def add(self, first: int, start: int, end: int) -> None:
        """Note that a frame whose first entry is `first` goes from `start` to `end`."""
        self._starts[-1] = start
        self._starts.append(end)
        self._firsts.append(first)  # last: those who read look here first

    def find(self, first: int, last: int, max_bytes: int) -> tuple[int, int]:
        """Return the offset and the size of what to read for these entries.

        That is at least one frame, and not much more than `max_bytes`. A size of -1 means the rest.
        """
        if not self._firsts:
            return 0, -1
        begin = max(0, bisect_right(self._firsts, first) - 1)
        end = bisect_right(self._firsts, last)
        start = self._starts[begin]
        end = min(end, max(begin + 1, bisect_left(self._starts, start + max_bytes)))
        return start, self._starts[end] - start


class SegmentEnd:
    """The newest segment, to whose end frames are added."""

    def __init__(self, path: str, flags: int, content: bytes, start: int = 0) -> None:
        """Have `content` durable in a file, from `start` on."""
        self.position = start  # of the next frame
        self._path = path
        self._refuses_dsync = False
        self._descriptor = open_file(path, os.O_WRONLY | flags)
        try:
            self._size = os.fstat(self._descriptor).st_size  # there is room after the end
            self.write(content)
            self.make_room()
            _sync(self._descriptor)
        except BaseException:
            self.close()
            raise

    def append(self, frame: bytes) -> None:
        """Add a frame durably: with one call if possible, for each lets other threads run first."""
        if self._write_durably(frame):
            self._advance(len(frame))
        else:
            self.write(frame)
            _sync(self._descriptor)

    def _write_durably(self, frame: bytes) -> bool:
        """Try to write and sync in one call; tell whether all of the frame is on the disk."""
        if _DSYNC and not self._refuses_dsync:
            try:
                return os.pwritev(self._descriptor, [frame], self.position, _DSYNC) == len(frame)
            except OSError as error:
                if error.errno not in _NO_DSYNC:
                    raise
                self._refuses_dsync = True
        return False

    def write(self, frame: bytes) -> None:
        """Add a frame without waiting for the disk."""
        done = 0
        while done < len(frame):  # once, but for more than 2 GB, and before a disk is full
            left = memoryview(frame)[done:]
            done += os.pwrite(self._descriptor, left, self.position + done)
        self._advance(done)

    def _advance(self, count: int) -> None:
        self.position += count
        if self.position > self._size:
            self._size = self.position

    def check_name(self) -> None:
        """Raise `OSError` if somebody has removed the file: with this process it would be gone."""
        if not os.fstat(self._descriptor).st_nlink:
            raise OSError(errno.ENOENT, "removed while the log is open", self._path)

    def make_room(self) -> bool:
        """Have zeros after the end, if there are few; tell whether some were written.

        To write over them takes less time than to make the file longer.
        """
        if self._size - self.position >= _ROOM_BYTES // 2:
            return False
        try:
            self._size += os.pwrite(self._descriptor, bytes(_ROOM_BYTES), self._size)
        except OSError as error:
            if error.errno not in NO_SPACE:  # there the frames may still have some
                raise
        return True

    def keep_room(self) -> None:
        """Make room durably, before it is needed."""
        if self.make_room():
            _sync(self._descriptor)

    def room(self) -> int:
        """Return how many bytes of the file are not in use."""
        return self._size - self.position

    def rename(self, path: str) -> None:
        """Give the file a name, durably; it may have that already."""
        os.rename(self._path, path)
        self._path = path
        sync_directory(os.path.dirname(path))

    def close(self) -> None:
        """Close the file; may be called twice."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
