"""Converts between plain SQLite files and the state files of `SQLiteFSM`.

This runs in the `raft` command, on copies, so a bad file is refused before a node sees it.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from raft.errors import SnapshotError
from raftsqlite.fsm import schema
from raftsqlite.fsm.handles import Handle
from raftsqlite.fsm.space import copy_state


def make_plain(path: Path) -> int:
    """Durably turn a copy of a state into a plain database. Return its number of migrations."""
    try:
        with closing(Handle(path, writable=True)) as handle:
            migrations = _drop_own_tables(handle.cursor)
            # A state of 0.2.0 has no auto-vacuum, so it keeps free pages, and old rows in them.
            if handle.cursor.execute("PRAGMA auto_vacuum").fetchall() == [(0,)]:
                copy_state(handle.connection, compact := path.with_name(f"{path.name}.compact"))
                compact.replace(path)
        with closing(Handle(path, writable=True)) as handle:
            handle.cursor.executescript("PRAGMA synchronous=FULL; PRAGMA journal_mode=DELETE")
    except sqlite3.Error as error:
        raise SnapshotError(
            f"cannot write the plain database: {error}. Check the free disk space, or export"
            " another server or backup"
        ) from error
    return migrations


def _drop_own_tables(cursor: sqlite3.Cursor) -> int:
    if not schema.is_state(cursor):
        raise SnapshotError("the state is not that of a SQLiteFSM. Use `raft backup` to save it")
    migrations: int = schema.read_value(cursor, schema.MIGRATIONS) or 0
    application_id = int(schema.read_value(cursor, schema.APPLICATION_ID) or 0)
    drops = "".join(f"DROP TABLE {name};" for name in schema.OWN_TABLES)
    cursor.executescript(
        "PRAGMA journal_mode=DELETE; PRAGMA secure_delete=ON;"
        f" BEGIN; {drops} PRAGMA application_id={application_id}; COMMIT"
    )
    return migrations
