"""Damage to single entries of a store, as a disk might do it."""

import sqlite3

from raft.encoding.entries import pack_entries, unpack_entries


def spoil(connection: sqlite3.Connection, index: int, **fields: object) -> None:
    """Give an entry other fields and leave its checksum as it was."""
    first, packed = connection.execute(
        "SELECT first, entries FROM batches WHERE ? BETWEEN first AND last", (index,)
    ).fetchone()
    logs = [log._replace(**fields) if log.index == index else log for log in unpack_entries(packed)]
    connection.execute(
        "UPDATE batches SET entries = ? WHERE first = ?", (pack_entries(logs), first)
    )
