"""The `batches` table, which stores log entries that were written together in one row.

This takes half the time of writing one row per entry. `raft.encoding.entries` encodes the rows, and
their index ranges never overlap. The `log` view presents one row per entry, for inspection with SQL
tools.
"""

import sqlite3
from collections.abc import Generator, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

from raft.encoding.entries import MAX_BATCH_ENTRIES, pack_entries, unpack_entries
from raft.errors import ProtocolError
from raft.types import NO_INDEX, NO_TERM, Log

# Maximum number of entries in a row. Reading one entry requires decoding its whole row.
MAX_ROW_ENTRIES = 256
_MAX_ROW_BYTES = 1 << 20  # bytes of entry data per row; a single entry may exceed it


class _Row(NamedTuple):
    first: int
    last: int
    entries: bytes


def _decode_row(first: int, last: int, entries: bytes) -> list[Log]:
    """Decode a row's log entries.

    If the row is corrupt, return placeholder entries that fail `Log.is_intact`.
    """
    try:
        logs = unpack_entries(entries)
        if logs and logs[0].index == first and logs[-1].index == last:
            return logs
    except ProtocolError, TypeError:
        pass
    last = min(last, first + MAX_BATCH_ENTRIES - 1)
    return [Log(index, NO_TERM) for index in range(first, last + 1)]


# A replay or a slow state machine reads a row in many small parts. The key is the row's content.
_decode_shared_row = lru_cache(maxsize=1)(_decode_row)


def insert(connection: sqlite3.Connection, batch: Sequence[Log]) -> int:
    """Insert `batch` as one row, and return its encoded size in bytes.

    None of its indexes may be in the table yet.
    """
    packed = pack_entries(batch)
    row = (batch[0].index, batch[-1].index, packed)
    connection.execute("INSERT INTO batches (first, last, entries) VALUES (?, ?, ?)", row)
    return len(packed)


def split_into_rows(logs: Sequence[Log]) -> list[Sequence[Log]]:
    """Split `logs` into batches of consecutive entries that each fit in one row."""
    if len(logs) == 1:
        return [logs]
    rows: list[Sequence[Log]] = []
    for start in range(0, len(logs), MAX_ROW_ENTRIES):
        part = logs[start : start + MAX_ROW_ENTRIES]
        size = sum([len(log.data) for log in part])
        if size <= _MAX_ROW_BYTES and part[-1].index - part[0].index == len(part) - 1:
            rows.append(part)
        else:
            rows += _split_by_size_and_gaps(part)
    return rows


def _split_by_size_and_gaps(logs: Sequence[Log]) -> Iterator[Sequence[Log]]:
    batch: list[Log] = []
    size = 0
    for log in logs:
        size += len(log.data)
        is_next = bool(batch) and log.index == batch[-1].index + 1
        if batch and not (is_next and size <= _MAX_ROW_BYTES):
            yield batch
            batch, size = [], len(log.data)
        batch.append(log)
    if batch:
        yield batch


def remove(connection: sqlite3.Connection, first: int, last: int) -> None:
    """Delete the entries from `first` to `last`, inclusive. Call this inside a transaction."""
    begin, kept = first, []
    before, after = _find_row(connection, first), _find_row(connection, last)
    if before is not None:
        begin = before.first
        kept.append([log for log in _decode_row(*before) if log.index < first])
    if after is not None:
        kept.append([log for log in _decode_row(*after) if log.index > last])
    connection.execute("DELETE FROM batches WHERE first BETWEEN ? AND ?", (begin, last))
    for batch in filter(None, kept):
        insert(connection, batch)


def _find_row(connection: sqlite3.Connection, index: int) -> _Row | None:
    row = connection.execute(
        "SELECT first, last, entries FROM batches WHERE first <= ? ORDER BY first DESC LIMIT 1",
        (index,),
    ).fetchone()
    return _Row(*row) if row and row[1] >= index else None


def read(connection: sqlite3.Connection, first: int, last: int) -> Generator[list[Log]]:
    """Yield the entries from `first` to `last` in index order, as one list for each row.

    The generator holds a cursor, so close it before releasing the database lock.
    """
    rows = connection.execute(
        "SELECT first, last, entries FROM batches WHERE first <= ? AND first >="
        " coalesce((SELECT max(first) FROM batches WHERE first <= ?), 0) ORDER BY first",
        (last, first),
    )
    try:
        for begin, end, entries in rows:
            decode = _decode_row if first <= begin and end <= last else _decode_shared_row
            if logs := decode(begin, end, entries)[max(0, first - begin) : last + 1 - begin]:
                yield logs
    finally:
        rows.close()


def index_range(connection: sqlite3.Connection) -> tuple[int, int]:
    """Return the first and the last index; both are `NO_INDEX` if the table is empty."""
    first, last = connection.execute(
        "SELECT min(first), (SELECT last FROM batches ORDER BY first DESC LIMIT 1) FROM batches"
    ).fetchone()
    return first or NO_INDEX, last or NO_INDEX
