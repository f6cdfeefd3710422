"""SQLite for a node: a durable log store and stable store, and a ready-made state machine."""

import raft.errors

if "Raft" not in vars(raft):
    raise ImportError(
        "another package that is also imported as `raft` has overwritten this library's files."
        " Run `pip uninstall raft`, then run `pip install --force-reinstall .` in a clone of"
        " raft-threads"
    )

from raftsqlite.store import SQLiteStore

# isort: split
# These need sqlite-utils, which is slow to import.
lazy from raftsqlite.browse import tables
lazy from raftsqlite.fsm.database import Database
lazy from raftsqlite.fsm.machine import SQLiteFSM
lazy from raftsqlite.fsm.readers import reading
lazy from raftsqlite.plain import SQLResult, apply_sql, execute_sql
lazy from raftsqlite.plain_machine import sql_machine

__all__ = [
    "Database",
    "SQLResult",
    "SQLiteFSM",
    "SQLiteStore",
    "apply_sql",
    "execute_sql",
    "reading",
    "sql_machine",
    "tables",
]
