"""The `batches` table, which stores log entries that were written together in one row.

This takes half the time of writing one row per entry. `raft.encoding.entries` encodes the rows, and
their index ranges never overlap. The `log` view presents one row per entry, for inspection with SQL
tools.
"""

import sqlite3
from collections.abc import Generator, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from raft.encoding.entries import MAX_BATCH_ENTRIES, pack_entries, unpack_entries
from raft.errors import ProtocolError
from raft.types import NO_INDEX, NO_TERM, Log, LogType

# Maximum number of entries in a row. Reading one entry requires decoding its whole row.
_MAX_ROW_ENTRIES = 256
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
    for start in range(0, len(logs), _MAX_ROW_ENTRIES):
        part = logs[start : start + _MAX_ROW_ENTRIES]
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


# ---- schema migration (see `raftsqlite.schema.MIGRATIONS`) ----


def space_needed_to_pack(connection: sqlite3.Connection) -> int:
    """Return an upper bound on the extra disk space that `pack_log` needs, in bytes.

    The packed entries are written to the write-ahead log and then to the database file, which still
    has the size of the old rows. Measured with entries of 0 bytes to 1 MB, each of these two copies
    takes up to 1.005 times the space of the old rows, plus 14 bytes per small entry.
    """
    (count,) = connection.execute("SELECT count(*) FROM log").fetchone()
    pages, free_pages, size = (
        connection.execute(f"PRAGMA {name}").fetchone()[0]
        for name in ("page_count", "freelist_count", "page_size")
    )
    return 2 * int(1.01 * (pages - free_pages) * size + 16 * count) + _MIGRATION_OVERHEAD_BYTES


# Bytes added to the migration's space estimate, for fixed overhead.
_MIGRATION_OVERHEAD_BYTES = 1 << 20


def pack_log(connection: sqlite3.Connection) -> None:
    """Migrate to schema version 3: convert the `log` table (one row per entry) to `batches`."""
    connection.execute(
        "CREATE TABLE batches (first INTEGER PRIMARY KEY, last INTEGER NOT NULL,"
        " entries BLOB NOT NULL, CHECK (last BETWEEN first AND first + 1023))"
    )
    columns = "idx, term, type, data, extensions, appended_at, checksum"
    rows = connection.execute(f"SELECT {columns} FROM log ORDER BY idx")
    while logs := [_log_from_row(row) for row in rows.fetchmany(_MAX_ROW_ENTRIES)]:
        for batch in split_into_rows(logs):
            insert(connection, batch)
    connection.execute("DROP TABLE log")
    connection.execute(_CREATE_LOG_VIEW)


_ROW_TYPES = (int, int, int, bytes, bytes, int, int)
_LOG_TYPES = {kind.value: kind for kind in LogType}


def _log_from_row(row: tuple[Any, ...]) -> Log:
    index, term, kind, data, extensions, appended_at, checksum = row
    log_type = _LOG_TYPES.get(kind)
    # SQLite allows any type in any column, so a corrupt file can yield values of the wrong type.
    is_typed = log_type is not None and tuple(map(type, row)) == _ROW_TYPES
    if log_type is None or not is_typed or term < 0 or not 0 <= checksum < 2**32:
        return Log(index, NO_TERM)  # the placeholder has no checksum, so it fails `is_intact`
    return Log(index, term, log_type, data, extensions, appended_at, checksum)


def _integer_sql(width: int, start: str) -> str:
    """Return an SQL expression that decodes a big-endian integer from the `entries` blob.

    The integer has `width` bytes and begins at position `start`. SQL cannot convert bytes to an
    integer, so the expression adds up hexadecimal digits.
    """
    digits = f"hex(substr(entries, {start}, {width}))"
    return (
        f"(SELECT sum(instr('123456789ABCDEF', substr({digits}, n, 1)) << 4 * ({2 * width} - n))"
        f" FROM digits WHERE n <= {2 * width})"
    )


# `at` is the zero-based position of an entry in its row. The byte offsets follow the layout in
# `raft.encoding.entries`. LIMIT -1 sets no limit, but SQLite drops the ORDER BY without it.
_CREATE_LOG_VIEW = f"""
CREATE VIEW log AS
WITH RECURSIVE
  digits (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM digits WHERE n < 16),
  places (first, size, at) AS (
    SELECT first, last - first + 1, 0 FROM batches
    UNION ALL
    SELECT first, size, at + 1 FROM places WHERE at + 1 < size
    ORDER BY 1, 3 LIMIT -1
  ),
  numbers AS (
    SELECT first + at AS idx, entries, 13 + 29 * size AS start,
      {_integer_sql(8, "13 + 8 * at")} AS term,
      {_integer_sql(1, "13 + 8 * size + at")} AS type,
      CASE at WHEN 0 THEN 0 ELSE {_integer_sql(4, "9 + 9 * size + 4 * at")} END AS data_start,
      {_integer_sql(4, "13 + 9 * size + 4 * at")} AS data_end,
      {_integer_sql(4, "9 + 13 * size + 4 * at")} AS extensions_start,
      {_integer_sql(4, "13 + 13 * size + 4 * at")} AS extensions_end,
      {_integer_sql(8, "13 + 17 * size + 8 * at")} AS appended_at,
      {_integer_sql(4, "13 + 25 * size + 4 * at")} AS checksum
    FROM places JOIN batches USING (first)
  )
SELECT idx, term, type, substr(entries, start + data_start, data_end - data_start) AS data,
  substr(entries, start + extensions_start, extensions_end - extensions_start) AS extensions,
  appended_at, checksum
FROM numbers
"""
