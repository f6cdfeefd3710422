"""Read-only views of the state, for any thread or process on the node's host."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Self, cast
from weakref import WeakSet

from raft.errors import StoreError
from raftsqlite.fsm import schema
from raftsqlite.fsm.connection import this_thread
from raftsqlite.fsm.database import StateDatabase
from raftsqlite.fsm.datetimes import adapt_row
from raftsqlite.fsm.folder import MOVE_ADVICE, StateFolder
from raftsqlite.fsm.handles import Handle

_MAX_ATTEMPTS = 10  # each further attempt needs another restore to finish in the meantime


class _ReadCursor(sqlite3.Cursor):
    """Binds datetimes in the form in which commands store them."""

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        return super().execute(sql, adapt_row(parameters))


class _ReadConnection(sqlite3.Connection):
    """Tracks its cursors, because an unfinished one would keep the view open after `close`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.cursors: WeakSet[sqlite3.Cursor] = WeakSet()

    def cursor(self, factory: Any = _ReadCursor) -> Any:
        cursor = super().cursor(factory)
        self.cursors.add(cursor)
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self.cursor().execute(sql, parameters)

    def close(self) -> None:
        """Close only the cursors. The end of the `reading` block closes the connection."""
        for cursor in list(self.cursors):
            cursor.close()
        self.cursors.clear()


@contextmanager
def reading(folder: str | os.PathLike[str]) -> Iterator[StateDatabase]:
    """Open this host's copy of the state of a `SQLiteFSM` as a read-only `sqlite_utils.Database`.

    `folder` is the node's data directory. The block sees one unchanging state, while commands
    continue. Call `read_barrier()` first to see all acknowledged commands. This works in any thread
    or process of the node's user, and also while the node is down. Keep the block short, because
    the write-ahead log grows until it ends.

        with reading("data/n1") as db:
            print(db["orders"].count)

    Raises:
        StoreError: The folder has no state yet, or the state cannot be read.
    """
    if this_thread.is_in_command:
        raise sqlite3.NotSupportedError(
            "a command or migration cannot call reading(), whose view lacks the latest commands."
            " Use the `db` that it was given"
        )
    handle, version = _open_current(StateFolder(folder))
    with closing(handle):
        connection = cast(_ReadConnection, handle.connection)
        try:
            connection.set_authorizer(_authorize)
            db = StateDatabase(connection, recursive_triggers=False, execute_plugins=False)
            db.version = version
            yield db
        finally:
            if not handle.is_closed:
                connection.close()


def _open_current(folder: StateFolder) -> tuple[Handle, int]:
    for _ in range(_MAX_ATTEMPTS):
        path = folder.current()
        if path is None:
            raise _no_state(folder)
        try:
            opened = _open(folder, path)
        except (OSError, sqlite3.Error, UnicodeDecodeError) as error:
            if folder.current() != path:
                continue
            advice = f". {MOVE_ADVICE.format(folder=folder.path)}" * schema.is_damage(error)
            raise StoreError(f"cannot read {path}: {error}{advice}") from error
        if opened is not None:
            return opened
    raise StoreError(f"the state in {folder.path} was replaced at every attempt to read. Try again")


def _open(folder: StateFolder, path: Path) -> tuple[Handle, int] | None:
    """Return a view of `path` and its version, or None if a restore has replaced the file."""
    handle = Handle(path, is_lent=True, factory=_ReadConnection)
    try:
        handle.pin()
        # A restore deletes the old write-ahead log, without which the old file is incomplete.
        if folder.current() != path:
            handle.close()
            return None
        if schema.read_value(handle.cursor, schema.POSITION) is None:
            raise _no_state(folder)
        return handle, schema.read_value(handle.cursor, schema.MIGRATIONS) or 0
    except BaseException:
        handle.close()
        raise


def _no_state(folder: StateFolder) -> StoreError:
    return StoreError(
        f"there is no state in {folder.path} yet. It exists once the node has applied its first"
        " command or migration. If the node has, pass the folder that SQLiteFSM was given"
    )


def _authorize(action: int, first: str | None, *_: str | None) -> int:
    """Refuse to end the view's transaction, to open other files, and to use hidden tables."""
    is_refused = action in (sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_ATTACH)
    return sqlite3.SQLITE_DENY if is_refused or first in schema.OWN_TABLES else sqlite3.SQLITE_OK
