"""The files of a `SegmentLog`, and what its stable store knows of them."""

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
"""In the order of their entries: each hides those of the ones before it from its first entry on."""


class SegmentFiles:
    """The segments in a folder. `end` is the newest, None before the first entry and when closed.

    One thread writes at a time; any may read.
    """

    def __init__(self, folder: str, stable: StableStore, new_key: bytes) -> None:
        self.key = new_key  # of all frames, unless there are some
        self.end: SegmentEnd | None = None
        self._folder = folder
        self._stable = stable
        self._places_of = lru_cache(maxsize=4)(self._find_places)  # of older segments

    def read(
        self, segment: Segment, places: Places | None, first: int, last: int, max_bytes: int
    ) -> Iterator[Log]:
        """Yield entries of a segment: those that can be read, and not many more than `max_bytes`.

        The newest segment has its `places` in memory.
        """
        places = places or self._places_of(segment)
        data = segment.rescue(*places.find(first, last, max_bytes))
        for frame in find_frames(data, self.key):
            yield from entries_of(data, frame, first, last)

    def _find_places(self, segment: Segment) -> Places:
        return Places.of(find_frames(segment.rescue(), self.key))

    # ---- changes ----

    def begin(self, segments: Segments, first: int, content: bytes) -> Segments:
        """Go on in a new segment; return it with those that it does not hide."""
        newest = self._following(segments, first)
        unfinished = os.path.join(self._folder, "unfinished")
        try:
            self._take(newest, SegmentEnd(unfinished, os.O_CREAT | os.O_TRUNC, content))
        except BaseException:
            with suppress(FileNotFoundError):
                os.unlink(unfinished)  # a full disk has no space for it
            raise
        return _with(segments, newest)

    def resume(self, segments: Segments, start: int, written: bytes) -> Segments:
        """Go on in the newest segment, after what is written there again from `start` on.

        It gets a new name, so that an older copy of the folder is noticed. Who reads has the old.
        """
        older = segments[-1]
        newest = self._following(segments, older.first)
        try:
            os.link(older.path, newest.path)
        except OSError:  # not every file system can: then all of it is written again
            return self.begin(segments, older.first, older.rescue(0, start) + written)
        self._take(newest, SegmentEnd(newest.path, 0, written, start))
        return _with(segments, newest)

    def _following(self, segments: Segments, first: int) -> Segment:
        sequence = segments[-1].sequence + 1 if segments else 1
        return Segment(sequence, first, os.path.join(self._folder, f"{sequence:08d}-{first}.log"))

    def _take(self, newest: Segment, end: SegmentEnd) -> None:
        """Go on at this end, once it has its name and the stable store knows it."""
        try:
            end.rename(newest.path)
            self._note(newest.sequence)
        except BaseException:
            end.close()
            raise
        self.close()
        self.end = end

    def close(self) -> None:
        """Close the newest segment."""
        if self.end is not None:
            self.end.close()
        self.end = None

    # ---- what is there ----

    def find(self, *, read_only: bool, moves: bool) -> Segments:
        """Return all segments in the order in which they were begun.

        If the log `moves` here, what a failed move has left is removed: the old store may have
        got other entries since.

        Raises `StoreError` if the newest are missing, or belong to another stable store.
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
                    f"{self._folder} has the log of another stable store than {self._stable!r}."
                    f" Give it that one; if it is lost: {_REBUILD}"
                ) from None
            if not read_only:
                self._note(0)
            return ()
        if int(version) > _VERSION:
            raise StoreVersionError(f"{self._folder} was written by a newer version: upgrade")
        self.key = bytes.fromhex(key.decode())
        if len(self.key) != KEY_BYTES or self.key in (2 * self.key)[1:-1]:  # it would be anywhere
            raise StoreError(f"{self._folder} has a key that no log of ours has. {_REBUILD}")
        if moves:
            for segment in found:
                os.unlink(segment.path)
            return ()
        if int(sequence) > (found[-1].sequence if found else 0):
            raise StoreError(
                f"{self._folder} lacks its newest file, {int(sequence):08d}-*.log, and with it"
                f" entries that were acknowledged. {_REBUILD}"
            )
        return tuple(found)

    def load(self, newest: Segment) -> tuple[list[Frame], int, bytes]:
        """Return the frames of the newest segment, and where its last write begins, and that."""
        content = newest.rescue()
        frames = find_frames(content, self.key)
        if len(frames) > 1 and not is_intact(content, frames[-1]):
            frames.pop()  # a write that did not get to its end: one that did is confirmed by others
        if not frames:
            raise StoreError(f"{newest.path} is damaged: nothing in it can be read. {_REBUILD}")
        start = max((frame.start for frame in frames if frame.length), default=0)
        try:
            written = newest.read(start)  # to the end of the file: what is there may be an entry
        except OSError as error:
            raise StoreError(
                f"{newest.path} cannot be read at its end: {error}. If that lasts: {_REBUILD}"
            ) from error
        return frames, start, written[: frames[-1].content().stop - start]

    def _note(self, sequence: int) -> None:
        """Have the stable store know the newest segment."""
        note = f"{_VERSION} {self.key.hex()} {sequence}"
        self._stable.set(SEGMENT_LOG_KEY, note.encode())


def visible(found: Segments) -> Segments:
    """Return the segments that no later one hides."""
    segments: Segments = ()
    for segment in found:
        segments = _with(segments, segment)
    return segments


def _with(segments: Sequence[Segment], newest: Segment) -> Segments:
    return *(each for each in segments if each.first < newest.first), newest
