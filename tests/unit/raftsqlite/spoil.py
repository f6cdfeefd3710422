"""Helper that simulates disk corruption of a single entry in a SQLite store."""

import sqlite3

from raft.encoding.entries import pack_entries, unpack_entries


def spoil(connection: sqlite3.Connection, index: int, **fields: object) -> None:
    """Corrupt the entry at `index` by overwriting `fields` without updating its checksum."""
    first, packed = connection.execute(
        "SELECT first, entries FROM batches WHERE ? BETWEEN first AND last", (index,)
    ).fetchone()
    logs = [log._replace(**fields) if log.index == index else log for log in unpack_entries(packed)]
    connection.execute(
        "UPDATE batches SET entries = ? WHERE first = ?", (pack_entries(logs), first)
    )
