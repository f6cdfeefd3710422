"""Entries as bytes, the same in messages and in `raftsqlite`.

The fields of several entries stand in columns: all terms, then all types, and so on, and at the end
the data of all. So a call of C handles each column, which takes a third of the time that a list of
fields for each entry did.

    index of the first   8 bytes     each number with its highest byte first
    how many             4
    terms                8 each
    types                1 each
    ends of the data     4 each      counted from the first byte of data
    ends of extensions   4 each      the extensions of all follow the data of all
    times                8 each      signed
    checksums            4 each
    data, extensions
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any

from raft.errors import ProtocolError
from raft.types import NO_TERM, Log, LogType, log_of

MOST_ENTRIES = 1024
"""The most that are packed together."""

_HEAD = struct.Struct(">QI")
_END = struct.Struct(">I")
_BYTES_TO_TIMES = 17  # of each entry: what stands in front of the times
_TYPES = {kind.value: kind for kind in LogType}


_latest: list[tuple[Sequence[Log], bytes]] = [((), b"")]  # replaced as a whole: for all threads


@lru_cache(maxsize=MOST_ENTRIES)
def _columns(count: int) -> struct.Struct:
    return struct.Struct(f">{count}Q{count}B{2 * count}I{count}q{count}I")


def pack_entries(logs: Sequence[Log]) -> bytes:
    """Return the bytes of entries, at least one; their indexes follow each other.

    Raises `ValueError` if they do not, or if a number does not fit. A tuple that comes again is not
    packed again: a leader's disk and its peers get the same one, and a follower's disk gets the one
    that `receive_entries` returned.
    """
    known, packed = _latest[0]
    if known is logs:
        return packed
    indexes, terms, types, data, extensions, times, checksums = zip(*logs, strict=True)
    if indexes != tuple(range(indexes[0], indexes[0] + len(indexes))):
        raise ValueError(f"the indexes of entries from {indexes[0]} on do not follow each other")
    pieces = data + extensions
    ends = accumulate(map(len, pieces))
    try:
        head = _HEAD.pack(indexes[0], len(indexes))
        columns = _columns(len(indexes)).pack(*terms, *types, *ends, *times, *checksums)
    except struct.error as exc:
        raise ValueError(f"an entry from {indexes[0]} on has an impossible number: {exc}") from exc
    packed = b"".join((head, columns, *pieces))
    if type(logs) is tuple:
        _latest[0] = logs, packed
    return packed


def unpack_entries(packed: bytes) -> list[Log]:
    """Return the entries that `pack_entries` was given.

    The bytes may be hostile or damaged. An entry of an unknown type comes without term and
    checksum. Other damage shows in the checksum of an entry, or is a `ProtocolError`.
    """
    if len(packed) < _HEAD.size:
        raise ProtocolError(f"{len(packed)} bytes are too few for entries")
    first, count = _HEAD.unpack_from(packed)
    if count > MOST_ENTRIES:
        raise ProtocolError(f"{count} entries are too many: at most {MOST_ENTRIES} go together")
    columns = _columns(count)
    data = packed[_HEAD.size + columns.size :]
    try:
        numbers = columns.unpack_from(packed, _HEAD.size)
    except struct.error:
        raise ProtocolError(f"{len(packed)} bytes are too few for {count} entries") from None
    terms, types = numbers[:count], numbers[count : 2 * count]
    ends = numbers[2 * count : 4 * count]
    times, checksums = numbers[4 * count : 5 * count], numbers[5 * count :]
    if list(ends) != sorted(ends):  # one byte could belong to all entries, and fill the memory
        raise ProtocolError("the data of some entries overlap")
    pieces = [data[begin:end] for begin, end in pairwise((0, *ends))]
    rows = zip(
        range(first, first + count),
        terms,
        map(_TYPES.get, types),
        pieces[:count],
        pieces[count:],
        times,
        checksums,
        strict=True,
    )
    logs = list(map(log_of, rows))
    if _TYPES.keys() >= set(types):
        return logs
    pairs = zip(types, logs, strict=True)
    return [log if kind in _TYPES else Log(log.index, NO_TERM) for kind, log in pairs]


def receive_entries(packed: bytes) -> tuple[Log, ...]:
    """Return the entries of a message. They are not packed again to be stored."""
    logs = tuple(unpack_entries(packed))
    if logs:
        (end,) = _END.unpack_from(packed, _HEAD.size + _BYTES_TO_TIMES * len(logs) - _END.size)
        if len(packed) == _HEAD.size + _columns(len(logs)).size + end:  # and nothing behind them
            _latest[0] = logs, packed
    return logs


# ---- the form of version 1 of the protocol ----

_ROW = struct.Struct(">QQqI")  # index, term, time, checksum
_ROW_TYPES = [int, int, int, bytes, bytes, int, int]


def rows_of_entries(logs: Sequence[Log]) -> list[list[Any]]:
    """Return a list of plain fields for each entry."""
    # The type's number, not the enum: cbor2 would take the slow way for a subclass of int.
    return [[log.index, log.term, log.type.value, *log[3:]] for log in logs]


def entries_of_rows(rows: list[Any]) -> list[Log]:
    """Return the entries of plain data, which may be hostile, or raise `ProtocolError`."""
    logs = []
    for row in rows:
        if not isinstance(row, list) or list(map(type, row[:7])) != _ROW_TYPES:
            raise ProtocolError("an entry does not have the fields of one")
        index, term, kind, data, extensions, time, checksum = row[:7]
        try:
            _ROW.pack(index, term, time, checksum)
            logs.append(Log(index, term, _TYPES[kind], data, extensions, time, checksum))
        except (struct.error, KeyError):  # which may hold a number that is too long to print
            raise ProtocolError("an entry has an impossible number") from None
    return logs
