"""The durable log and stable store: SQLite, for one node and one process at a time."""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

import raft.errors  # noqa: F401 - the whole package is there then

if not hasattr(sys.modules["raft"], "Raft"):
    raise ImportError(
        "another package installs the import name raft, too, and has replaced this library's files:"
        " pip uninstall raft, then pip install --force-reinstall . in a clone of raft-threads"
    )

from raftsqlite.store import SQLiteStore

if TYPE_CHECKING:
    from raftsqlite.browse import tables

__all__ = ["SQLiteStore", "tables"]


def __getattr__(name: str) -> Any:
    """Import `tables` once it is asked for."""
    if name == "tables":
        return import_module("raftsqlite.browse").tables
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
