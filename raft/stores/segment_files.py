"""The segment files of a `SegmentLog`, and the record of them that the stable store keeps."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache

from raft.errors import KeyNotFoundError, StoreError, StoreVersionError
from raft.interfaces import StableStore
from raft.stores.frames import KEY_BYTES, Frame, entries_of, find_frames, is_intact
from raft.stores.segments import Places, Segment, SegmentEnd
from raft.types import SEGMENT_LOG_KEY, Log

_VERSION = 1
_NAME = re.compile(r"(\d+)-(\d+)\.log")
_REBUILD = "Rebuild this server from its peers (`raft help backup`)"

Segments = tuple[Segment, ...]
"""Segments in index order. Each supersedes earlier segments from its own first index on."""


class SegmentFiles:
    """Creates, finds and reads the segment files in one directory.

    `end` is the writer of the newest segment. It is None before the first write and after `close`.
    Only one thread may write at a time, but any thread may read.
    """

    def __init__(self, folder: str, stable: StableStore, new_key: bytes) -> None:
        self.key = new_key  # marks every frame; `find` replaces it with an existing log's key
        self.end: SegmentEnd | None = None
        self._folder = folder
        self._stable = stable
        # Cache the frame indexes of older segments, because building one reads the whole file.
        self._places_of = lru_cache(maxsize=4)(self._find_places)

    def read(
        self, segment: Segment, places: Places | None, first: int, last: int, max_bytes: int
    ) -> Iterator[Log]:
        """Yield the readable entries of `segment` from `first` to `last`, up to about `max_bytes`.

        `places` is the in-memory frame index of the newest segment, or None for an older segment.
        """
        places = places or self._places_of(segment)
        data = segment.rescue(*places.find(first, last, max_bytes))
        for frame in find_frames(data, self.key):
            yield from entries_of(data, frame, first, last)

    def _find_places(self, segment: Segment) -> Places:
        return Places.of(find_frames(segment.rescue(), self.key))

    # ---- writing ----

    def begin(self, segments: Segments, first: int, content: bytes) -> Segments:
        """Durably create a new segment that contains `content`, and make it the one to append to.

        Return the new list of segments, without those that the new segment supersedes completely.
        """
        newest = self._following(segments, first)
        unfinished = os.path.join(self._folder, "unfinished")
        try:
            self._take(newest, SegmentEnd(unfinished, os.O_CREAT | os.O_TRUNC, content))
        except BaseException:
            with suppress(FileNotFoundError):
                os.unlink(unfinished)  # do not leave a partial file on a disk that may be full
            raise
        return _with(segments, newest)

    def resume(self, segments: Segments, start: int, written: bytes) -> Segments:
        """Reopen the newest segment for appending, after rewriting `written` at offset `start`.

        The segment gets a new sequence number, so that a rolled-back copy of the directory is
        detected. The old file name remains valid for current readers. Return the new list of
        segments.
        """
        older = segments[-1]
        newest = self._following(segments, older.first)
        try:
            os.link(older.path, newest.path)
        except OSError:  # some file systems have no hard links, so copy the whole segment
            return self.begin(segments, older.first, older.rescue(0, start) + written)
        self._take(newest, SegmentEnd(newest.path, 0, written, start))
        return _with(segments, newest)

    def _following(self, segments: Segments, first: int) -> Segment:
        sequence = segments[-1].sequence + 1 if segments else 1
        return Segment(sequence, first, os.path.join(self._folder, f"{sequence:08d}-{first}.log"))

    def _take(self, newest: Segment, end: SegmentEnd) -> None:
        """Give a segment its final name, record it in the stable store, and switch writes to it."""
        try:
            end.rename(newest.path)
            self._note(newest.sequence)
        except BaseException:
            end.close()
            raise
        self.close()
        self.end = end

    def close(self) -> None:
        """Close the writer of the newest segment."""
        if self.end is not None:
            self.end.close()
        self.end = None

    # ---- discovery and recovery ----

    def find(self, *, read_only: bool, moves: bool) -> Segments:
        """Return all segments in the directory, in order of creation.

        `moves` means that the log is about to be migrated from the stable store. Segments left by a
        failed migration are then deleted, because the old store may have changed since.

        Raises `StoreError` if the newest segment is missing, or if the segments belong to another
        stable store.
        """
        try:
            names = os.listdir(self._folder)
        except FileNotFoundError:
            names = []
        found = sorted(
            Segment(int(match[1]), int(match[2]), os.path.join(self._folder, match[0]))
            for match in filter(None, map(_NAME.fullmatch, names))
        )
        try:
            version, key, sequence = self._stable.get(SEGMENT_LOG_KEY).split()
        except KeyNotFoundError:
            if found:
                raise StoreError(
                    f"the log in {self._folder} does not belong to {self._stable!r}. Pass the"
                    f" stable store that it was created with. If that store is lost: {_REBUILD}"
                ) from None
            if not read_only:
                self._note(0)
            return ()
        if int(version) > _VERSION:
            raise StoreVersionError(f"{self._folder} was written by a newer version: upgrade")
        self.key = bytes.fromhex(key.decode())
        # Reject a periodic key, such as all zeros, because it could match at many offsets of a
        # file.
        if len(self.key) != KEY_BYTES or self.key in (2 * self.key)[1:-1]:
            raise StoreError(f"{self._folder} has an invalid frame key. {_REBUILD}")
        if moves:
            for segment in found:
                os.unlink(segment.path)
            return ()
        if int(sequence) > (found[-1].sequence if found else 0):
            raise StoreError(
                f"{self._folder} is missing its newest segment, {int(sequence):08d}-*.log, which"
                f" held acknowledged entries. {_REBUILD}"
            )
        return tuple(found)

    def load(self, newest: Segment) -> tuple[list[Frame], int, bytes]:
        """Read the newest segment during recovery.

        Return its frames, the offset of the last frame that has entries, and the bytes from that
        offset to the end of the last frame. A torn final frame is dropped.
        """
        content = newest.rescue()
        frames = find_frames(content, self.key)
        if len(frames) > 1 and not is_intact(content, frames[-1]):
            # A torn write: a completed write would be followed by a confirmation frame.
            frames.pop()
        if not frames:
            raise StoreError(f"{newest.path} is damaged: nothing in it can be read. {_REBUILD}")
        start = max((frame.start for frame in frames if frame.length), default=0)
        try:
            # Read to the end of the file, because an unreadable block there could hold an entry.
            written = newest.read(start)
        except OSError as error:
            raise StoreError(
                f"cannot read the end of {newest.path}: {error}. If this persists: {_REBUILD}"
            ) from error
        return frames, start, written[: frames[-1].content().stop - start]

    def _note(self, sequence: int) -> None:
        """Record the format version, frame key and newest sequence number in the stable store."""
        note = f"{_VERSION} {self.key.hex()} {sequence}"
        self._stable.set(SEGMENT_LOG_KEY, note.encode())


def visible(found: Segments) -> Segments:
    """Return the segments that are not completely superseded by a later segment."""
    segments: Segments = ()
    for segment in found:
        segments = _with(segments, segment)
    return segments


def _with(segments: Sequence[Segment], newest: Segment) -> Segments:
    return *(each for each in segments if each.first < newest.first), newest
