"""A durable log store and stable store in SQLite, used by one node in one process at a time."""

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

__all__ = ["SQLiteStore", "tables"]


def __getattr__(name: str) -> Any:
    """Import `tables` lazily, because importing sqlite-utils is slow."""
    if name == "tables":
        return import_module("raftsqlite.browse").tables
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
