"""Read-only SQL access to the store of a stopped node, for queries and exports.

The node never imports this module, because importing sqlite-utils takes a third of a second.
"""

import os
from pathlib import Path

import sqlite_utils

from raftsqlite.store import SQLiteStore


class ReadOnlyDatabase(sqlite_utils.Database):
    """A read-only sqlite-utils view of a store. The store stays locked until `close`."""

    def __init__(self, store: SQLiteStore) -> None:
        self._store = store
        store.last_index()  # raises LogMovedError if the log is in a SegmentLog
        with store._database.lock, store._database.reading() as connection:
            super().__init__(connection)

    def close(self) -> None:
        """Close the store."""
        self._store.close()


def tables(folder: str | os.PathLike[str]) -> sqlite_utils.Database:
    """Open the store of a stopped node as a read-only `sqlite_utils.Database`.

    `folder` is the node's data directory. The `log` view has one row per entry, with the columns
    idx, term, type, data, extensions, appended_at and checksum. No node can start in the directory
    until the database is closed.

        database = raftsqlite.tables("data/n1")
        for row in database.query("SELECT idx, data FROM log WHERE type = 0"):
            print(row["idx"], row["data"])

    Raises:
        StoreLockedError: a node is running in the directory.
        LogMovedError: the log is in a `SegmentLog`. Use `raft inspect --csv` to read it.
        StoreError: the directory contains no store.
    """
    path = Path(folder)
    store = SQLiteStore(path / "raft.db" if path.is_dir() else path, read_only=True)
    try:
        return ReadOnlyDatabase(store)
    except BaseException:
        store.close()
        raise
