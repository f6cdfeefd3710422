"""The schema versions of a `SQLiteStore`, and the steps that lead from each to the next.

A new file takes every step, and an existing one takes those that it lacks (`schema.py`). The
migrations of an application's own database are in `fsm/migrations.py`.
"""

import sqlite3
from collections.abc import Callable
from typing import Any

from raft.errors import DiskFullError
from raft.types import NO_TERM, Log, LogType
from raftsqlite.batches import MAX_ROW_ENTRIES, insert, split_into_rows
from raftsqlite.keys import corrupt_key_error, has_valid_key_types, key_checksum
from raftsqlite.reserve import free_bytes


def _create_tables(connection: sqlite3.Connection) -> None:
    # `idx` is the rowid, so range reads and deletes scan one B-tree and need no index.
    connection.execute(
        "CREATE TABLE log (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, type INTEGER NOT NULL,"
        " data BLOB NOT NULL, extensions BLOB NOT NULL, appended_at INTEGER NOT NULL,"
        " checksum INTEGER NOT NULL)"
    )
    # `kind` is the key's namespace: "bytes", "uint64", or "store" for the store's internal keys. An
    # integer of 2**63 or more is stored as the negative integer with the same 64 bits.
    connection.execute(
        "CREATE TABLE stable (kind TEXT, key BLOB, value BLOB NOT NULL, PRIMARY KEY (kind, key))"
    )


def _add_checksums(connection: sqlite3.Connection) -> None:
    """Migrate to schema version 2: add a checksum to each row of the `stable` table."""
    connection.execute("ALTER TABLE stable ADD COLUMN checksum INTEGER NOT NULL DEFAULT 0")
    rows = connection.execute("SELECT kind, key, value FROM stable").fetchall()
    for kind, key, value in rows:
        if not has_valid_key_types(kind, key, value):
            raise corrupt_key_error(key, "the store")
        connection.execute(
            "UPDATE stable SET checksum = ? WHERE kind = ? AND key = ?",
            (key_checksum(kind, key, value), kind, key),
        )


def pack_log(connection: sqlite3.Connection) -> None:
    """Migrate to schema version 3: convert the `log` table (one row per entry) to `batches`."""
    connection.execute(
        "CREATE TABLE batches (first INTEGER PRIMARY KEY, last INTEGER NOT NULL,"
        " entries BLOB NOT NULL, CHECK (last BETWEEN first AND first + 1023))"
    )
    columns = "idx, term, type, data, extensions, appended_at, checksum"
    rows = connection.execute(f"SELECT {columns} FROM log ORDER BY idx")
    while logs := [_log_from_row(row) for row in rows.fetchmany(MAX_ROW_ENTRIES)]:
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


# Entry N migrates the schema from version N to N + 1, and runs inside a transaction. Never change a
# released migration; append a new one.
MIGRATIONS: tuple[Callable[[sqlite3.Connection], None], ...] = (
    _create_tables,
    _add_checksums,
    pack_log,
)


def check_free_space(connection: sqlite3.Connection, version: int, path: str) -> None:
    """Raise `DiskFullError` if the disk has no room to migrate from the schema `version`.

    A migration that runs out of space may already be partly durable.
    """
    if pack_log not in MIGRATIONS[version:]:
        return
    needed, free = space_needed_to_pack(connection), free_bytes(path)
    if free < needed:
        raise DiskFullError(
            f"migrating {path} to this version of the library temporarily needs"
            f" {(needed >> 20) + 1} MB, but only {free >> 20} MB are free. Nothing was changed:"
            " free some disk space and restart, or keep using the previous version"
        )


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
