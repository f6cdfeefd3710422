"""Read-only views of the state, for any thread or process on the node's host."""

import os
import sqlite3
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from threading import get_ident
from typing import Any, Literal, Self, cast
from weakref import WeakSet

from raft.errors import StoreError
from raftsqlite.fsm import schema
from raftsqlite.fsm.connection import this_thread
from raftsqlite.fsm.database import StateDatabase
from raftsqlite.fsm.datetimes import adapt_row
from raftsqlite.fsm.folder import MOVE_ADVICE, StateFolder
from raftsqlite.fsm.handles import Handle

_MAX_ATTEMPTS = 10  # each further attempt needs another restore to finish in the meantime
_OWN_STATEMENTS = (  # how the statements of a dump begin if they concern the library's tables
    *schema.OWN_TABLES.values(),
    *(f'INSERT INTO "{name}" VALUES' for name in schema.OWN_TABLES),
)


class _ReadCursor(sqlite3.Cursor):
    """Binds datetimes in the form in which commands store them."""

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        _check_thread(self)
        return super().execute(sql, adapt_row(parameters))


def _decode_text(data: bytes) -> str:
    """Also accept a lone surrogate, which `json_extract` makes of half an emoji."""
    try:
        return data.decode("utf-8", "surrogatepass")
    except UnicodeDecodeError as error:
        raise sqlite3.OperationalError(
            f"Could not decode to UTF-8: {error}. Select the column with CAST(... AS BLOB)"
        ) from None


class _ReadConnection(sqlite3.Connection):
    """Tracks its cursors, because an unfinished one would keep the view open after `close`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.thread = get_ident()
        self.cursors: WeakSet[sqlite3.Cursor] = WeakSet()
        self._is_dumping = False
        self.text_factory = _decode_text

    def authorize(self, action: int, first: str | None, *_: str | None) -> int:
        """Refuse to end the view's transaction, to open other files, and to use hidden tables."""
        if first in schema.OWN_TABLES:
            return sqlite3.SQLITE_IGNORE if self._is_dumping else sqlite3.SQLITE_DENY
        is_refused = action in (sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_ATTACH)
        return sqlite3.SQLITE_DENY if is_refused else sqlite3.SQLITE_OK

    def iterdump(self, **options: Any) -> Generator[str]:
        """Yield the SQL that recreates the database, without the library's tables."""
        statements = super().iterdump(**options)
        while True:
            self._is_dumping = True  # the dump then reads those tables as NULLs
            try:
                statement = next(statements, None)
            finally:
                self._is_dumping = False
            if statement is None:
                return
            if not statement.startswith(_OWN_STATEMENTS):
                yield statement

    def cursor(self, factory: Any = _ReadCursor) -> Any:
        _check_thread(self)
        cursor = super().cursor(factory)
        self.cursors.add(cursor)
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self.cursor().execute(sql, parameters)

    def commit(self) -> None:
        """Do nothing, because a view has no changes, and lasts as long as its `reading` block."""

    rollback = commit

    def __exit__(self, *_: object) -> Literal[False]:
        return False

    def close(self) -> None:
        """Close only the cursors. The end of the `reading` block closes the connection."""
        _check_thread(self)
        self.close_cursors()

    def close_cursors(self) -> None:
        """Close the cursors. Works on any thread, because any thread may end the block."""
        for cursor in list(self.cursors):
            sqlite3.Cursor.close(cursor)
        self.cursors.clear()


class _ReadDatabase(StateDatabase):
    def iterdump(self) -> Generator[str]:
        return self.conn.iterdump()  # sqlite-utils would prefer the package sqlite-dump


def _check_thread(used: Any) -> None:
    """Refuse other threads, which could deadlock on SQLite's mutex and the GIL in `authorize`."""
    connection = used if isinstance(used, _ReadConnection) else used.connection
    if connection.thread != get_ident():
        raise sqlite3.ProgrammingError(
            "db and its cursors work only on the thread that called reading(). Open one reading()"
            " block per thread"
        )


def _on_own_thread(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: object, /, *arguments: Any, **options: Any) -> Any:
        _check_thread(self)
        return method(self, *arguments, **options)

    return call


for _class, _names in {
    _ReadCursor: "__next__ close executemany executescript fetchall fetchmany fetchone",
    _ReadConnection: "__enter__ backup blobopen commit create_aggregate create_collation"
    " create_function create_window_function executemany executescript rollback serialize"
    " set_authorizer set_progress_handler set_trace_callback",
}.items():
    for _name in _names.split():
        if hasattr(_class, _name):  # some depend on how SQLite was built
            setattr(_class, _name, _on_own_thread(getattr(_class, _name)))


@contextmanager
def reading(folder: str | os.PathLike[str]) -> Iterator[StateDatabase]:
    """Open this host's copy of the state of a `SQLiteFSM` as a read-only `sqlite_utils.Database`.

    `folder` is the node's data directory. The block sees one unchanging state, while commands
    continue. Call `read_barrier()` first to see all acknowledged commands. This works in any thread
    or process of the node's user, and also while the node is down. Keep the block short, because
    the write-ahead log grows until it ends. Only the thread that opens the block can use its `db`.

        with reading("data/n1") as db:
            print(db["orders"].count)

    Once the write-ahead log exceeds 32 MiB, commands pause for up to 0.25 s whenever its size
    doubles, so that readers can finish. The folder has no state until the first command or
    migration has run. While a backup is being restored, the block can show that backup even if the
    restore then fails.

    Raises:
        StoreError: The folder has no state yet, the state cannot be read, or the node stands by.
        ForkedProcessError: This process was forked during a `reading` block, or during a snapshot's
            check that took longer than five seconds.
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
            connection.set_authorizer(connection.authorize)
            db = _ReadDatabase(connection, recursive_triggers=False, execute_plugins=False)
            db.version = version
            yield db
        finally:
            if not handle.is_closed:
                connection.close_cursors()


def _open_current(folder: StateFolder) -> tuple[Handle, int]:
    if folder.standby_marker.exists():
        raise StoreError(
            f"the state in {folder.path} is not current, because its node stands by: it runs other"
            " code than the cluster, or a majority has another state. Read on another host, and"
            " run `raft doctor` on this one"
        )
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
        if schema.read_value(handle.cursor, schema.FOREIGN_KEYS) != 0:
            handle.cursor.execute("PRAGMA foreign_keys=ON")  # so that readers see the real settings
        handle.pin()
        # A restore deletes the old write-ahead log, without which the old file is incomplete.
        if folder.current() != path:
            handle.close()
            return None
        if schema.read_value(handle.cursor, schema.POSITION) is None:
            raise _no_state(folder)
        if schema.read_value(handle.cursor, schema.RECURSIVE_TRIGGERS) != 0:
            handle.cursor.execute("PRAGMA recursive_triggers=ON")
        return handle, schema.read_value(handle.cursor, schema.MIGRATIONS) or 0
    except BaseException:
        handle.close()
        raise


def _no_state(folder: StateFolder) -> StoreError:
    return StoreError(
        f"there is no state in {folder.path} yet. It exists once the node has applied its first"
        " command or migration. If the node has, pass the folder that SQLiteFSM was given"
    )
