"""The file format of a `SegmentLog`: a sequence of frames, one per write.

A frame begins with this header. Integers are big-endian.

    key              16 bytes   random, and the same in all files of a log
    first index       8         in a frame without entries, the next index
    entry count       8
    lowest index      8         first index of the whole log
    commit index      8         0 if unknown
    payload size      8
    payload CRC32     4
    header CRC32      4

The payload holds the entries in groups of 256; the last group may be smaller. Each group is a
4-byte size followed by the entries as `raft.encoding.entries` encodes them.

Clients do not know the key, so command data cannot be mistaken for a frame header. A reader can
therefore search for the key to find the frames that follow a corrupt one.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raft.encoding.entries import pack_entries, unpack_entries
from raft.errors import ProtocolError
from raft.types import NO_TERM, Log

KEY_BYTES = 16

_ENTRIES_PER_GROUP = 256  # entries per encoded group; reading one entry decodes its whole group

_HEADER = struct.Struct(f">{KEY_BYTES}sQQQQQI")
_UINT32 = struct.Struct(">I")


class Frame(NamedTuple):
    """A decoded frame header, and the frame's byte offset in the data that was read."""

    start: int
    first: int
    entry_count: int  # number of entries in the frame
    lowest: int
    commit_index: int
    size: int
    checksum: int

    def last(self) -> int:
        """Return the index of the frame's last entry, or `first - 1` if the frame is empty."""
        return self.first + self.entry_count - 1

    def payload_slice(self) -> slice:
        """Return the byte range of the frame's payload."""
        begin = self.start + _HEADER.size + _UINT32.size
        return slice(begin, begin + self.size)


def pack_frame(
    key: bytes, first: int, logs: Sequence[Log], lowest: int, commit_index: int
) -> bytes:
    """Encode `logs` as one frame. Raises `ValueError` if their indexes are not consecutive."""
    pieces: list[bytes] = []
    for start in range(0, len(logs), _ENTRIES_PER_GROUP):
        group = logs[start : start + _ENTRIES_PER_GROUP]
        if group[0].index != first + start:
            raise ValueError(f"entry {first + start} is missing before entry {group[0].index}")
        packed = pack_entries(group)
        pieces += (_UINT32.pack(len(packed)), packed)
    content = b"".join(pieces)
    header = _HEADER.pack(
        key, first, len(logs), lowest, commit_index, len(content), zlib.crc32(content)
    )
    return b"".join((header, _UINT32.pack(zlib.crc32(header)), content))


def find_frames(data: bytes, key: bytes) -> list[Frame]:
    """Return the frames in `data` that have a valid header. `data` may be part of a file."""
    frames: list[Frame] = []
    position = 0
    while position >= 0:
        frame = _frame_at(data, position, key)
        if frame is None:
            position = data.find(key, position + 1)
        else:
            frames.append(frame)
            position = frame.payload_slice().stop
    return frames


def _frame_at(data: bytes, position: int, key: bytes) -> Frame | None:
    end = position + _HEADER.size
    if not data.startswith(key, position) or len(data) < end + _UINT32.size:
        return None
    if _UINT32.unpack_from(data, end) != (zlib.crc32(data[position:end]),):
        return None
    return Frame(position, *_HEADER.unpack_from(data, position)[1:])


def is_intact(data: bytes, frame: Frame) -> bool:
    """Return True if the frame's payload matches its checksum."""
    return zlib.crc32(data[frame.payload_slice()]) == frame.checksum


def decode_entries(data: bytes, frame: Frame, first: int, last: int) -> Iterator[Log]:
    """Yield the frame's entries with indexes from `first` to `last`, inclusive.

    Corrupt entries are also yielded, but fail `Log.is_intact`.
    """
    position = frame.payload_slice().start
    for begin in range(frame.first, frame.last() + 1, _ENTRIES_PER_GROUP):
        end = min(begin + _ENTRIES_PER_GROUP - 1, frame.last())
        packed = b""
        if len(data) >= position + _UINT32.size:
            (size,) = _UINT32.unpack_from(data, position)
            position += _UINT32.size + size
            packed = data[position - size : position]
        if first <= end and begin <= last:
            yield from (
                log for log in _decode_group(packed, begin, end) if first <= log.index <= last
            )


def _decode_group(packed: bytes, first: int, last: int) -> list[Log]:
    indexes = range(first, last + 1)
    try:
        logs = unpack_entries(packed)
    except ProtocolError:
        logs = []
    if [log.index for log in logs] == list(indexes):
        return logs  # may still be corrupt, but each entry carries its own checksum
    return [Log(index, NO_TERM) for index in indexes]
