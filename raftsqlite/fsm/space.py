"""Converts a database to auto-vacuum, with which each commit gives its free pages back.

Auto-vacuum only moves pages, so it changes no rowid, and servers with and without it decide alike.
SQLite can switch it on only by rewriting the file, and legacy states (docs/formats.md) lack it.
"""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from raft.logs import get_logger
from raft.util.files import open_file
from raftsqlite.fsm import schema
from raftsqlite.fsm.folder import StateFolder
from raftsqlite.fsm.handles import Handle
from raftsqlite.fsm.snapshots import find_damaged_page

_OBJECTS = "SELECT rowid, type, name, tbl_name, sql FROM sqlite_master ORDER BY rowid"

_log = get_logger(__name__)


def convert_state(folder: StateFolder, path: Path) -> Path:
    """Rewrite the state at `path` as the next generation, unless it has auto-vacuum.

    Return the file that then holds the state. No writer may be open.
    """
    with closing(Handle(path, writable=True)) as handle, handle.lock:
        if handle.cursor.execute("PRAGMA auto_vacuum").fetchall() == [(schema.AUTO_VACUUM,)]:
            return path
        _log.info("rewriting the state once, so that it can shrink path=%s", path)
        try:
            with folder.next_generation() as incoming:
                copy_state(handle.connection, incoming)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            _log.warning(
                "failed to rewrite the state, so it keeps the space of deleted rows (remove the"
                " cause, and restart the node) path=%s error=%s",
                path,
                error,
            )
    folder.remove_leftovers()
    return folder.current() or path


def copy_state(source: sqlite3.Connection, path: Path, stubs: tuple[str, ...] = ()) -> None:
    """Like `copy_compactly`, for a schema that may name functions which only commands have."""
    try:
        copy_compactly(source, path)
    except sqlite3.OperationalError as error:
        function = str(error).partition("no such function: ")[2]
        if not function or function in stubs:
            raise
        # A command registered this function for a CHECK, which the copy never evaluates.
        source.create_function(function, -1, lambda *_: None)
        path.unlink()
        copy_state(source, path, (*stubs, function))


class DamagedSourceError(sqlite3.DatabaseError):
    """A database has damage for which SQLite itself has raised no error."""


def copy_compactly(source: sqlite3.Connection, path: Path) -> None:
    """Durably copy a database to the new file `path`, in WAL mode and with auto-vacuum.

    No command can tell the copy from the source. Raises `DamagedSourceError` for damage.
    A `source` with a CHECK must be writable, or SQLite 3.40 renumbers the rows of that table.
    """
    if damage := find_damaged_page(source.cursor()):
        raise DamagedSourceError(f"it is damaged ({damage})")
    os.close(open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))
    auto_vacuum = f"PRAGMA auto_vacuum={schema.AUTO_VACUUM}"
    if source.execute("PRAGMA auto_vacuum").fetchall() == [(0,)]:
        source.execute(auto_vacuum)  # affects only the copy
    objects = source.execute(_OBJECTS).fetchall()
    source.execute("VACUUM INTO ?", (str(path),))  # unlike VACUUM, this keeps all rowids
    if source.execute(_OBJECTS).fetchall() != objects:
        raise sqlite3.OperationalError("another program changed its schema during the copy")
    with closing(Handle(path, writable=True)) as copy, copy.lock:
        copy.cursor.executescript(f"PRAGMA synchronous=FULL; {auto_vacuum}; BEGIN")
        _restore_schema(source, copy.cursor, objects)
        copy.cursor.execute("COMMIT")
        copy.cursor.execute("PRAGMA journal_mode=WAL").fetchall()


def _restore_schema(source: sqlite3.Connection, copy: sqlite3.Cursor, objects: list[Any]) -> None:
    """Undo what VACUUM does to the schema, whose order commands see, as in `table_names()`."""
    has_sequence = "SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'"
    if source.execute(has_sequence).fetchall() and not copy.execute(has_sequence).fetchall():
        # VACUUM omits this table if the last table with AUTOINCREMENT was dropped.
        copy.execute(f"CREATE TABLE {schema.TAG} (id INTEGER PRIMARY KEY AUTOINCREMENT)")
        copy.execute(f"DROP TABLE {schema.TAG}")
        rows = source.execute("SELECT rowid, name, seq FROM sqlite_sequence")
        copy.executemany("INSERT INTO sqlite_sequence (rowid, name, seq) VALUES (?, ?, ?)", rows)
    query = "SELECT type, name, rootpage FROM sqlite_master"
    pages = {(kind, name): page for kind, name, page in copy.execute(query)}
    if pages.keys() != {row[1:3] for row in objects}:
        raise DamagedSourceError("it is damaged (its schema was edited)")
    copy.execute("PRAGMA writable_schema=ON")
    copy.execute("DELETE FROM sqlite_master")
    copy.executemany(
        "INSERT INTO sqlite_master (rowid, type, name, tbl_name, sql, rootpage)"
        " VALUES (?, ?, ?, ?, ?, ?)",
        [(*row, pages[row[1:3]]) for row in objects],
    )
