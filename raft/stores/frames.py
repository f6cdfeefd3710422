"""The files of a `SegmentLog`: frames, one after the other. Each has what one call has stored.

A frame begins with a header, numbers with their highest byte first:

    key                 16 bytes   random, the same in all files of a log
    first entry          8         without entries: the index that comes next
    how many             8
    lowest index         8         that the whole log still has
    commit index         8         0 if unknown
    size                 8         of what comes after the header
    CRC32 of that        4
    CRC32 of the above   4

Then come the entries, in groups of 256, of which the last may have fewer: the size of the group in
4 bytes, and the group as `raft.encoding.entries` packs it.

Nobody else knows the key, so no command can look like a frame. That makes it possible to find the
frames after a damaged one.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raft.encoding.entries import pack_entries, unpack_entries
from raft.errors import ProtocolError
from raft.types import NO_TERM, Log

KEY_BYTES = 16

_GROUP = 256  # entries: to read one of them is to read all

_HEADER = struct.Struct(f">{KEY_BYTES}sQQQQQI")
_NUMBER = struct.Struct(">I")


class Frame(NamedTuple):
    """What a header says, and where in the file it is."""

    start: int
    first: int
    length: int  # entries
    lowest: int
    commit_index: int
    size: int
    checksum: int

    def last(self) -> int:
        """Return the index of the last entry; without entries, of the one before."""
        return self.first + self.length - 1

    def content(self) -> slice:
        """Return where the entries are."""
        begin = self.start + _HEADER.size + _NUMBER.size
        return slice(begin, begin + self.size)


def pack_frame(
    key: bytes, first: int, logs: Sequence[Log], lowest: int, commit_index: int
) -> bytes:
    """Return the bytes of a frame. Raises `ValueError` if the indexes have gaps."""
    pieces: list[bytes] = []
    for start in range(0, len(logs), _GROUP):
        group = logs[start : start + _GROUP]
        if group[0].index != first + start:
            raise ValueError(f"entry {first + start} is missing before entry {group[0].index}")
        packed = pack_entries(group)
        pieces += (_NUMBER.pack(len(packed)), packed)
    content = b"".join(pieces)
    header = _HEADER.pack(
        key, first, len(logs), lowest, commit_index, len(content), zlib.crc32(content)
    )
    return b"".join((header, _NUMBER.pack(zlib.crc32(header)), content))


def find_frames(data: bytes, key: bytes) -> list[Frame]:
    """Return the frames of a file, or of a part of it, whose headers are intact."""
    found: list[Frame] = []
    position = 0
    while position >= 0:
        frame = _frame_at(data, position, key)
        if frame is None:
            position = data.find(key, position + 1)
        else:
            found.append(frame)
            position = frame.content().stop
    return found


def _frame_at(data: bytes, position: int, key: bytes) -> Frame | None:
    end = position + _HEADER.size
    if not data.startswith(key, position) or len(data) < end + _NUMBER.size:
        return None
    if _NUMBER.unpack_from(data, end) != (zlib.crc32(data[position:end]),):
        return None
    return Frame(position, *_HEADER.unpack_from(data, position)[1:])


def is_intact(data: bytes, frame: Frame) -> bool:
    """Tell whether the entries of a frame are as they were written."""
    return zlib.crc32(data[frame.content()]) == frame.checksum


def entries_of(data: bytes, frame: Frame, first: int, last: int) -> Iterator[Log]:
    """Yield those entries of a frame that are asked for; damaged ones are not intact."""
    position = frame.content().start
    for begin in range(frame.first, frame.last() + 1, _GROUP):
        end = min(begin + _GROUP - 1, frame.last())
        packed = b""
        if len(data) >= position + _NUMBER.size:
            (size,) = _NUMBER.unpack_from(data, position)
            position += _NUMBER.size + size
            packed = data[position - size : position]
        if first <= end and begin <= last:
            yield from (log for log in _unpacked(packed, begin, end) if first <= log.index <= last)


def _unpacked(packed: bytes, first: int, last: int) -> list[Log]:
    indexes = range(first, last + 1)
    try:
        logs = unpack_entries(packed)
    except ProtocolError:
        logs = []
    if [log.index for log in logs] == list(indexes):
        return logs  # each has a checksum of its own
    return [Log(index, NO_TERM) for index in indexes]
