"""SQLite for a node: a durable log store and stable store, and a ready-made state machine."""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

import raft.errors  # noqa: F401 - loads the `raft` package for the check below

if not hasattr(sys.modules["raft"], "Raft"):
    raise ImportError(
        "another package that is also imported as `raft` has overwritten this library's files."
        " Run `pip uninstall raft`, then run `pip install --force-reinstall .` in a clone of"
        " raft-threads"
    )

from raftsqlite.store import SQLiteStore

if TYPE_CHECKING:
    from raftsqlite.browse import tables
    from raftsqlite.fsm.database import Database
    from raftsqlite.fsm.machine import SQLiteFSM
    from raftsqlite.fsm.readers import reading
    from raftsqlite.plain import SQLResult, apply_sql, execute_sql
    from raftsqlite.plain_machine import sql_machine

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

_LAZY_MODULES = {
    "Database": "raftsqlite.fsm.database",
    "SQLResult": "raftsqlite.plain",
    "SQLiteFSM": "raftsqlite.fsm.machine",
    "apply_sql": "raftsqlite.plain",
    "execute_sql": "raftsqlite.plain",
    "reading": "raftsqlite.fsm.readers",
    "sql_machine": "raftsqlite.plain_machine",
    "tables": "raftsqlite.browse",
}


def __getattr__(name: str) -> Any:
    """Import the names that need sqlite-utils lazily, because importing it is slow."""
    if name in _LAZY_MODULES:
        return getattr(import_module(_LAZY_MODULES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
