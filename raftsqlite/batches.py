"""The table `batches`: entries that were written together are one row.

That takes half the time of a row for each entry. `raft.encoding.entries` packs them. No two rows have the
same entry. The view `log` shows each entry with its fields, for people and their tools.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Generator, Iterator, Sequence
from typing import Any, NamedTuple

from raft.encoding.entries import MOST_ENTRIES, pack_entries, unpack_entries
from raft.errors import ProtocolError
from raft.types import NO_INDEX, NO_TERM, Log, LogType

_MOST_TOGETHER = 256  # entries in one row: to read one of them is to read the row
_MOST_BYTES = 1 << 20  # of data in one row that has several entries


class _Row(NamedTuple):
    first: int
    last: int
    entries: bytes

    def logs(self) -> list[Log]:
        """Return its entries; if they cannot be read, others in their place that are not intact."""
        try:
            logs = unpack_entries(self.entries)
            if logs and (logs[0].index, logs[-1].index) == (self.first, self.last):
                return logs
        except (ProtocolError, TypeError):
            pass
        last = min(self.last, self.first + MOST_ENTRIES - 1)
        return [Log(index, NO_TERM) for index in range(self.first, last + 1)]


def insert(connection: sqlite3.Connection, batch: Sequence[Log]) -> int:
    """Insert one row of entries that are not there yet; return how many bytes it has."""
    packed = pack_entries(batch)
    row = (batch[0].index, batch[-1].index, packed)
    connection.execute("INSERT INTO batches (first, last, entries) VALUES (?, ?, ?)", row)
    return len(packed)


def cut(logs: Sequence[Log]) -> Iterator[Sequence[Log]]:
    """Yield the entries of each row. Mostly there is one, and this is quick about it."""
    size = sum([len(log.data) for log in logs])
    is_one = 0 < len(logs) <= _MOST_TOGETHER and size <= _MOST_BYTES
    if is_one and logs[-1].index - logs[0].index == len(logs) - 1:
        yield logs
        return
    batch: list[Log] = []
    size = 0
    for log in logs:
        size += len(log.data)
        is_next = bool(batch) and log.index == batch[-1].index + 1
        if batch and not (is_next and len(batch) < _MOST_TOGETHER and size <= _MOST_BYTES):
            yield batch
            batch, size = [], len(log.data)
        batch.append(log)
    if batch:
        yield batch


def remove(connection: sqlite3.Connection, first: int, last: int) -> None:
    """Remove the entries from `first` to `last`, inside a transaction."""
    begin, kept = first, []
    before, after = _row_with(connection, first), _row_with(connection, last)
    if before is not None:
        begin = before.first
        kept.append([log for log in before.logs() if log.index < first])
    if after is not None:
        kept.append([log for log in after.logs() if log.index > last])
    connection.execute("DELETE FROM batches WHERE first BETWEEN ? AND ?", (begin, last))
    for batch in filter(None, kept):
        insert(connection, batch)


def _row_with(connection: sqlite3.Connection, index: int) -> _Row | None:
    found = connection.execute(
        "SELECT first, last, entries FROM batches WHERE first <= ? ORDER BY first DESC LIMIT 1",
        (index,),
    ).fetchone()
    return _Row(*found) if found and found[1] >= index else None


def read(connection: sqlite3.Connection, first: int, last: int) -> Generator[Log]:
    """Yield the entries from `first` to `last` in order; close it before the lock is released."""
    rows = connection.execute(
        "SELECT first, last, entries FROM batches WHERE first <= ? AND first >="
        " coalesce((SELECT max(first) FROM batches WHERE first <= ?), 0) ORDER BY first",
        (last, first),
    )
    try:
        for row in rows:
            for log in _Row(*row).logs():
                if first <= log.index <= last:
                    yield log
    finally:
        rows.close()


def first_and_last(connection: sqlite3.Connection) -> tuple[int, int]:
    """Return the first and the last index; both are `NO_INDEX` if the table is empty."""
    first, last = connection.execute(
        "SELECT min(first), (SELECT last FROM batches ORDER BY first DESC LIMIT 1) FROM batches"
    ).fetchone()
    return first or NO_INDEX, last or NO_INDEX


# ---- how it came to be: steps of `raftsqlite.schema.MIGRATIONS` ----


def room_to_pack(connection: sqlite3.Connection) -> int:
    """Return how many bytes `pack_log` takes for a while, at most.

    The packed entries stand in the write-ahead log and then in the file, too, while the file keeps
    the size that the old rows had. Measured for entries of 0 bytes to 1 MB: each of the two takes
    up to 1.005 times what the old rows do, and 14 bytes more for a small entry.
    """
    (count,) = connection.execute("SELECT count(*) FROM log").fetchone()
    pages, spare, size = (
        connection.execute(f"PRAGMA {name}").fetchone()[0]
        for name in ("page_count", "freelist_count", "page_size")
    )
    return 2 * int(1.01 * (pages - spare) * size + 16 * count) + _SMALL_CHANGE


_SMALL_CHANGE = 1 << 20  # bytes, for what a small store needs besides


def pack_log(connection: sqlite3.Connection) -> None:
    """Version 3: pack the table `log`, which had a row for each entry."""
    connection.execute(
        "CREATE TABLE batches (first INTEGER PRIMARY KEY, last INTEGER NOT NULL,"
        " entries BLOB NOT NULL, CHECK (last BETWEEN first AND first + 1023))"
    )
    columns = "idx, term, type, data, extensions, appended_at, checksum"
    rows = connection.execute(f"SELECT {columns} FROM log ORDER BY idx")
    while logs := [_log_from_row(row) for row in rows.fetchmany(_MOST_TOGETHER)]:
        for batch in cut(logs):
            insert(connection, batch)
    connection.execute("DROP TABLE log")
    connection.execute(_VIEW)


_ROW_TYPES = (int, int, int, bytes, bytes, int, int)
_LOG_TYPES = {kind.value: kind for kind in LogType}


def _log_from_row(row: tuple[Any, ...]) -> Log:
    index, term, kind, data, extensions, appended_at, checksum = row
    log_type = _LOG_TYPES.get(kind)
    # SQLite keeps any type in any column: a damaged file must not surprise the reader.
    is_typed = log_type is not None and tuple(map(type, row)) == _ROW_TYPES
    if log_type is None or not is_typed or term < 0 or not 0 <= checksum < 2**32:
        return Log(index, NO_TERM)  # without a checksum it is not intact
    return Log(index, term, log_type, data, extensions, appended_at, checksum)


def _number(width: int, start: str) -> str:
    """Return SQL for a number in `entries`, which SQL can only read as hexadecimal digits."""
    digits = f"hex(substr(entries, {start}, {width}))"
    return (
        f"(SELECT sum(instr('123456789ABCDEF', substr({digits}, n, 1)) << 4 * ({2 * width} - n))"
        f" FROM digits WHERE n <= {2 * width})"
    )


# `at` counts the entries of a row from 0. The places of the columns are those of `raft.encoding.entries`.
# LIMIT -1 limits nothing, but without it SQLite leaves the order away.
_VIEW = f"""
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
      {_number(8, "13 + 8 * at")} AS term,
      {_number(1, "13 + 8 * size + at")} AS type,
      CASE at WHEN 0 THEN 0 ELSE {_number(4, "9 + 9 * size + 4 * at")} END AS data_start,
      {_number(4, "13 + 9 * size + 4 * at")} AS data_end,
      {_number(4, "9 + 13 * size + 4 * at")} AS extensions_start,
      {_number(4, "13 + 13 * size + 4 * at")} AS extensions_end,
      {_number(8, "13 + 17 * size + 8 * at")} AS appended_at,
      {_number(4, "13 + 25 * size + 4 * at")} AS checksum
    FROM places JOIN batches USING (first)
  )
SELECT idx, term, type, substr(entries, start + data_start, data_end - data_start) AS data,
  substr(entries, start + extensions_start, extensions_end - extensions_start) AS extensions,
  appended_at, checksum
FROM numbers
"""
