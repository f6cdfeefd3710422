"""The binary format for batches of log entries, used both in messages and by `raftsqlite`.

The format is columnar: all terms, then all types, and so on, with the data of all entries at the
end. Each column is processed by a single call into C, which takes a third of the time needed for a
list of fields per entry. All integers are big-endian.

    first index             8 bytes
    entry count             4
    terms                   8 each
    types                   1 each
    data end offsets        4 each     relative to the start of the data
    extension end offsets   4 each     the extensions follow the data of the last entry
    timestamps              8 each     signed
    checksums               4 each
    data, extensions
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, chain, pairwise
from typing import Any

from raft.errors import ProtocolError
from raft.types import NO_TERM, Log, LogType, log_from_fields

MAX_BATCH_ENTRIES = 1024
"""The maximum number of entries in one packed batch."""

_BATCH_HEADER = struct.Struct(">QI")
# The header and the columns of a batch of one entry. An idle cluster has only such batches, and
# they are several times faster to process as a row.
_SINGLE_ENTRY = struct.Struct(">QIQBIIqI")
_END_OFFSET = struct.Struct(">I")
_BYTES_BEFORE_TIMESTAMPS = 17  # bytes per entry in the columns that precede the timestamps
_LOG_TYPES = {kind.value: kind for kind in LogType}


# Cache of the most recent batch and its encoding. All threads share it, so the pair is replaced
# atomically.
_last_packed: list[tuple[Sequence[Log], bytes]] = [((), b"")]


@lru_cache(maxsize=MAX_BATCH_ENTRIES)
def _columns_struct(count: int) -> struct.Struct:
    return struct.Struct(f">{count}Q{count}B{2 * count}I{count}q{count}I")


def pack_entries(logs: Sequence[Log]) -> bytes:
    """Encode a non-empty batch of entries with consecutive indexes.

    Raise `ValueError` if the indexes are not consecutive or a field is out of range. The encoding
    of the most recent tuple is cached by identity, because a leader passes the same tuple to its
    log store and its peers, and a follower stores the tuple that `unpack_and_cache_entries`
    returned.
    """
    known, packed = _last_packed[0]
    if known is logs:
        return packed
    try:
        packed = _pack_single(logs[0]) if len(logs) == 1 else _pack_columns(logs)
    except struct.error as exc:
        raise ValueError(
            f"field out of range in the batch at index {logs[0].index}: {exc}"
        ) from exc
    if type(logs) is tuple:
        _last_packed[0] = logs, packed
    return packed


def _pack_columns(logs: Sequence[Log]) -> bytes:
    # `zip(*logs)` would keep an iterator for each entry, and so start the garbage collector.
    values: tuple[Any, ...] = tuple(chain.from_iterable(logs))
    width = len(Log._fields)
    indexes, terms, types, data, extensions, times, checksums = [
        values[field::width] for field in range(width)
    ]
    if indexes != tuple(range(indexes[0], indexes[0] + len(indexes))):
        raise ValueError(f"the entries starting at index {indexes[0]} are not consecutive")
    pieces = data + extensions
    ends = accumulate(map(len, pieces))
    head = _BATCH_HEADER.pack(indexes[0], len(indexes))
    columns = _columns_struct(len(indexes)).pack(*terms, *types, *ends, *times, *checksums)
    return b"".join((head, columns, *pieces))


def _pack_single(log: Log) -> bytes:
    index, term, kind, data, extensions, time, checksum = log
    end = len(data) + len(extensions)
    head = _SINGLE_ENTRY.pack(index, 1, term, kind, len(data), end, time, checksum)
    return b"".join((head, data, extensions))


def _unpack_single(packed: bytes) -> Log | None:
    """Return the entry of a well-formed batch of one, or None for any other input."""
    if len(packed) < (start := _SINGLE_ENTRY.size):
        return None
    index, count, term, kind, middle, end, time, checksum = _SINGLE_ENTRY.unpack_from(packed)
    if count != 1 or kind not in _LOG_TYPES or not middle <= end == len(packed) - start:
        return None
    data, extensions = packed[start : start + middle], packed[start + middle :]
    return log_from_fields((index, term, _LOG_TYPES[kind], data, extensions, time, checksum))


def unpack_entries(packed: bytes) -> list[Log]:
    """Decode a batch of entries that was encoded by `pack_entries`.

    The input may be malicious or corrupt. An entry of an unknown type is returned without a term or
    checksum. Other corruption either raises `ProtocolError` or shows up when an entry's checksum is
    verified.
    """
    if (log := _unpack_single(packed)) is not None:  # each lone write is stored as a batch of one
        return [log]
    if len(packed) < _BATCH_HEADER.size:
        raise ProtocolError(
            f"entry batch is truncated: {len(packed)} bytes are too few for the header"
        )
    first, count = _BATCH_HEADER.unpack_from(packed)
    if count > MAX_BATCH_ENTRIES:
        raise ProtocolError(
            f"batch has {count} entries, but at most {MAX_BATCH_ENTRIES} are allowed"
        )
    columns = _columns_struct(count)
    data = packed[_BATCH_HEADER.size + columns.size :]
    try:
        numbers = columns.unpack_from(packed, _BATCH_HEADER.size)
    except struct.error:
        raise ProtocolError(
            f"entry batch is truncated: {len(packed)} bytes are too few for {count} entries"
        ) from None
    terms, types = numbers[:count], numbers[count : 2 * count]
    ends = numbers[2 * count : 4 * count]
    times, checksums = numbers[4 * count : 5 * count], numbers[5 * count :]
    # Overlapping ranges could make every entry a copy of the same bytes and exhaust memory.
    if list(ends) != sorted(ends):
        raise ProtocolError("the data ranges of some entries overlap")
    pieces = [data[begin:end] for begin, end in pairwise((0, *ends))]
    rows = zip(
        range(first, first + count),
        terms,
        map(_LOG_TYPES.get, types),
        pieces[:count],
        pieces[count:],
        times,
        checksums,
        strict=True,
    )
    logs = list(map(log_from_fields, rows))
    if _LOG_TYPES.keys() >= set(types):
        return logs
    pairs = zip(types, logs, strict=True)
    return [log if kind in _LOG_TYPES else Log(log.index, NO_TERM) for kind, log in pairs]


def unpack_and_cache_entries(packed: bytes) -> tuple[Log, ...]:
    """Decode the entries of a message, and cache their encoding for when they are stored."""
    if (log := _unpack_single(packed)) is not None:
        single = (log,)
        _last_packed[0] = single, packed
        return single
    logs = tuple(unpack_entries(packed))
    if logs:
        (end,) = _END_OFFSET.unpack_from(
            packed, _BATCH_HEADER.size + _BYTES_BEFORE_TIMESTAMPS * len(logs) - _END_OFFSET.size
        )
        # Cache only if there are no trailing bytes.
        if len(packed) == _BATCH_HEADER.size + _columns_struct(len(logs)).size + end:
            _last_packed[0] = logs, packed
    return logs
