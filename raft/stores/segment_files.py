"""The segment files of a `SegmentLog`, and the record of them that the stable store keeps."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache

from raft.errors import StoreError, StoreVersionError
from raft.interfaces import StableStore
from raft.stores.frames import KEY_BYTES, Frame, decode_entries, find_frames, is_intact
from raft.stores.segments import FrameIndex, Segment, SegmentWriter
from raft.types import SEGMENT_LOG_KEY, Log
from raft.util.stable_keys import read_key

_VERSION = 1
_SEGMENT_FILE_NAME = re.compile(r"(\d+)-(\d+)\.log")
_REBUILD_ADVICE = "Rebuild this server from its peers (`raft help rebuilding a server`)"

Segments = tuple[Segment, ...]
"""Segments in index order. Each supersedes earlier segments from its own first index on."""


class SegmentFiles:
    """Creates, finds and reads the segment files in one directory.

    `writer` is the writer of the newest segment. It is None before the first write and after
    `close`. Only one thread may write at a time, but any thread may read.
    """

    def __init__(self, folder: str, stable: StableStore, new_key: bytes) -> None:
        self.key = (
            new_key  # marks every frame; `list_segments` replaces it with an existing log's key
        )
        self.writer: SegmentWriter | None = None
        self._folder = folder
        self._stable = stable
        # Cache the frame indexes of older segments, because building one reads the whole file.
        self._cached_frame_index = lru_cache(maxsize=4)(self._build_frame_index)

    def read(
        self,
        segment: Segment,
        frame_index: FrameIndex | None,
        first: int,
        last: int,
        max_bytes: int,
    ) -> Iterator[Log]:
        """Yield the readable entries of `segment` from `first` to `last`, up to about `max_bytes`.

        `frame_index` is the in-memory frame index of the newest segment, or None for an older
        segment.
        """
        frame_index = frame_index or self._cached_frame_index(segment)
        data = segment.read_skipping_errors(*frame_index.find(first, last, max_bytes))
        for frame in find_frames(data, self.key):
            yield from decode_entries(data, frame, first, last)

    def _build_frame_index(self, segment: Segment) -> FrameIndex:
        return FrameIndex.from_frames(find_frames(segment.read_skipping_errors(), self.key))

    # ---- writing ----

    def start_segment(self, segments: Segments, first: int, content: bytes) -> Segments:
        """Durably create a new segment that contains `content`, and make it the one to append to.

        Return the new list of segments, without those that the new segment supersedes completely.
        """
        newest = self._next_segment(segments, first)
        unfinished = os.path.join(self._folder, "unfinished")
        try:
            self._activate(newest, SegmentWriter(unfinished, os.O_CREAT | os.O_TRUNC, content))
        except BaseException:
            with suppress(FileNotFoundError):
                os.unlink(unfinished)  # do not leave a partial file on a disk that may be full
            raise
        return _with_newest(segments, newest)

    def resume(self, segments: Segments, start: int, written: bytes) -> Segments:
        """Reopen the newest segment for appending, after rewriting `written` at offset `start`.

        The segment gets a new sequence number, so that a rolled-back copy of the directory is
        detected. The old file name remains valid for current readers. Return the new list of
        segments.
        """
        older = segments[-1]
        newest = self._next_segment(segments, older.first)
        try:
            os.link(older.path, newest.path)
        except OSError:  # some file systems have no hard links, so copy the whole segment
            return self.start_segment(
                segments, older.first, older.read_skipping_errors(0, start) + written
            )
        self._activate(newest, SegmentWriter(newest.path, 0, written, start))
        return _with_newest(segments, newest)

    def _next_segment(self, segments: Segments, first: int) -> Segment:
        sequence = segments[-1].sequence + 1 if segments else 1
        return Segment(sequence, first, os.path.join(self._folder, f"{sequence:08d}-{first}.log"))

    def _activate(self, newest: Segment, writer: SegmentWriter) -> None:
        """Give a segment its final name, record it in the stable store, and switch writes to it."""
        try:
            writer.rename(newest.path)
            self._record_newest(newest.sequence)
        except BaseException:
            writer.close()
            raise
        self.close()
        self.writer = writer

    def close(self) -> None:
        """Close the writer of the newest segment."""
        if self.writer is not None:
            self.writer.close()
        self.writer = None

    # ---- discovery and recovery ----

    def list_segments(self, *, read_only: bool, migrating: bool) -> Segments:
        """Return all segments in the directory, in order of creation.

        `migrating` means that the log is about to be migrated from the stable store. Segments left
        by a failed migration are then deleted, because the old store may have changed since.

        Raises `StoreError` if the newest segment is missing, or if the segments belong to another
        stable store.
        """
        try:
            names = os.listdir(self._folder)
        except FileNotFoundError:
            names = []
        found = sorted(
            Segment(int(match[1]), int(match[2]), os.path.join(self._folder, match[0]))
            for match in filter(None, map(_SEGMENT_FILE_NAME.fullmatch, names))
        )
        if (record := read_key(self._stable.get, SEGMENT_LOG_KEY)) is None:
            if found:
                raise StoreError(
                    f"the log in {self._folder} does not belong to {self._stable!r}. Pass the"
                    " stable store that it was created with. If that store is lost:"
                    f" {_REBUILD_ADVICE}"
                )
            if not read_only:
                self._record_newest(0)
            return ()
        version, key, sequence = record.split()
        if int(version) > _VERSION:
            raise StoreVersionError(
                f"{self._folder} was written by a newer version of this library: upgrade the"
                " library"
            )
        self.key = bytes.fromhex(key.decode())
        # Reject a periodic key, such as all zeros, because it could match at many offsets of a
        # file.
        if len(self.key) != KEY_BYTES or self.key in (2 * self.key)[1:-1]:
            raise StoreError(
                f"the log in {self._folder} cannot be read: the stored key that identifies its"
                f" frames is invalid. {_REBUILD_ADVICE}"
            )
        if migrating:
            for segment in found:
                os.unlink(segment.path)
            return ()
        if int(sequence) > (found[-1].sequence if found else 0):
            raise StoreError(
                f"{self._folder} is missing its newest segment, {int(sequence):08d}-*.log, which"
                f" held acknowledged entries. {_REBUILD_ADVICE}"
            )
        return tuple(found)

    def load_newest(self, newest: Segment) -> tuple[list[Frame], int, bytes]:
        """Read the newest segment during recovery.

        Return its frames, the offset of the last frame that has entries, and the bytes from that
        offset to the end of the last frame. A torn final frame is dropped.
        """
        content = newest.read_skipping_errors()
        frames = find_frames(content, self.key)
        if len(frames) > 1 and not is_intact(content, frames[-1]):
            # A torn write: a completed write would be followed by a confirmation frame.
            frames.pop()
        if not frames:
            raise StoreError(
                f"{newest.path} is damaged: nothing in it can be read. {_REBUILD_ADVICE}"
            )
        start = max((frame.start for frame in frames if frame.entry_count), default=0)
        try:
            # Read to the end of the file, because an unreadable block there could hold an entry.
            written = newest.read(start)
        except OSError as error:
            raise StoreError(
                f"cannot read the end of {newest.path}: {error}. If this persists:"
                f" {_REBUILD_ADVICE}"
            ) from error
        return frames, start, written[: frames[-1].payload_slice().stop - start]

    def _record_newest(self, sequence: int) -> None:
        """Record the format version, frame key and newest sequence number in the stable store."""
        record = f"{_VERSION} {self.key.hex()} {sequence}"
        self._stable.set(SEGMENT_LOG_KEY, record.encode())


def live_segments(found: Segments) -> Segments:
    """Return the segments that are not completely superseded by a later segment."""
    segments: Segments = ()
    for segment in found:
        segments = _with_newest(segments, segment)
    return segments


def _with_newest(segments: Sequence[Segment], newest: Segment) -> Segments:
    return *(each for each in segments if each.first < newest.first), newest
