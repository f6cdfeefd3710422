"""The database file of a `SQLiteStore`: one connection, guarded by one lock.

Invariant: every use of the connection, including fetching rows, holds that lock. SQLite has its own
mutex, but a thread that waits for it keeps the GIL. A second thread that used the connection during
a slow commit would therefore block every thread in the process until the commit finished.
"""

import os
import sqlite3
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Self

from raft.errors import StoreClosedError, StoreError, StoreReadOnlyError
from raft.logs import get_logger
from raft.runtime import ForkGuard, after_fork_in_child
from raft.util.files import check_directory, check_not_symlink, make_directories, warn_if_insecure
from raftsqlite.high_water_mark import HighWaterMark, StorePosition, create_mark_file
from raftsqlite.locking import (
    FileIdentityCheck,
    LockFile,
    close_and_release,
    is_outcome_unknown,
    translate_errors,
)
from raftsqlite.schema import (
    UninstrumentedConnection,
    check_content,
    create_empty_file,
    open_database,
    open_read_only,
    read_position,
    remove_database_files,
    rename_durably,
)
from raftsqlite.wal import check_write_ahead_log

_log = get_logger(__name__)

# Stored in `_failure` while a write runs, so that an interrupted write counts as failed.
_INTERRUPTED = RuntimeError("the write was interrupted")
_BACKUP_STEP_PAGES = 256  # pages that a backup copies per step
# Seconds that a backup releases the lock between steps. Without this delay, the next step would
# take the lock again before any waiting thread had woken up.
_BACKUP_STEP_DELAY = 0.001


class Database:
    """The open database file of a store, locked against other openers. Thread-safe.

    After a write fails with a disk error or is interrupted, all writes are rejected until `reopen`.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        unsafe_no_sync: bool,
        read_only: bool,
        lock_timeout: float = 0.0,
        on_locked: Callable[[str], None] = lambda path: None,
    ) -> None:
        check_not_symlink(path)
        self.path = os.path.realpath(os.fspath(path))
        self._unsafe_no_sync = unsafe_no_sync
        self.is_read_only = read_only
        self._fork_guard = ForkGuard(f"the SQLiteStore of {self.path}")
        # Guards the connection, `high_water_mark` and all fields below.
        self._lock = threading.Lock()
        # Notified when a backup finishes, and when running backups must abort.
        self._backups_changed = threading.Condition(self._lock)
        self._is_closed = False
        self._failure: BaseException | None = None  # the write error that blocks further writes
        self._error_prefix = ""  # of the running write
        self._active_backups = 0  # backups in progress; closing the connection waits for them
        self._abort_backups = False

        if not read_only:
            make_directories(os.path.dirname(self.path))
            check_directory(os.path.dirname(self.path))
        elif not os.path.exists(self.path):
            raise StoreError(f"there is no store at {self.path}")
        self._lock_file = LockFile(
            self.path + ".lock", self.path, read_only=read_only, timeout=lock_timeout
        )
        self.high_water_mark = HighWaterMark(self.path, enabled=not (unsafe_no_sync or read_only))
        # Register before opening: a large file takes seconds to open, and a fork may come first.
        after_fork_in_child(self._after_fork)
        try:
            on_locked(self.path)  # the lock file is held, and the database is still untouched
            self._connection: sqlite3.Connection | None = self._open(check_content)
            self._file_check = FileIdentityCheck(self.path)
            warn_if_insecure(os.path.dirname(self.path), self.path, self.path + "-wal")
        except BaseException:
            self._is_closed = True
            self.high_water_mark.close()
            self._lock_file.release()
            raise

    def __str__(self) -> str:
        """Return the path, followed by any of "closed", "read-only" and "failed" that apply."""
        states = {
            "closed": self._is_closed,
            "read-only": self.is_read_only,
            "failed": self._failure not in (None, _INTERRUPTED),
        }
        return " ".join([self.path, *(name for name, applies in states.items() if applies)])

    def request_file_check(self) -> None:
        """Make the next write verify that the database files were not removed or replaced."""
        self._file_check.request_check()

    def check_not_forked(self) -> None:
        """Raise `ForkedProcessError` in a forked child."""
        self._fork_guard.check()

    @property
    def lock(self) -> threading.Lock:
        """The lock that callers must hold, in a `with` statement, while they use the connection.

        The raw lock is exposed because Python runs no signal handler between acquiring it and
        entering the `with` block. A handler could interrupt a context manager written in Python at
        that point, and leave the lock held.
        """
        self._fork_guard.check()
        return self._lock

    @contextmanager
    def reading(self) -> Iterator[sqlite3.Connection]:
        """Yield the connection for reading, and translate SQLite errors.

        The caller must hold `lock`, and must close its cursors before releasing it.
        """
        with translate_errors("cannot read the store", self.path):
            yield self._usable_connection()

    def writing(self, error_prefix: str) -> Self:
        """Return a context that gives the connection for writing. The caller must hold `lock`.

        If the block raises, the transaction is rolled back. If the state of the disk is then
        unknown, later writes are rejected until `reopen`. The database is its own context, because
        a generator would make each write noticeably slower.
        """
        self._error_prefix = error_prefix
        return self

    def __enter__(self) -> sqlite3.Connection:
        connection, error_prefix = self._usable_connection(), self._error_prefix
        if self.is_read_only:
            raise StoreReadOnlyError(f"{error_prefix}: {self.path} was opened for reading only")
        if self._failure is not None:
            raise StoreError(
                f"{error_prefix}: an earlier write to {self.path} failed ({self._failure!r}), so"
                " writes are rejected until reopen() is called"
            )
        self._file_check.check_if_due()
        self._failure = _INTERRUPTED  # until `__exit__` knows better
        return connection

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        """Record how a write has ended. Roll a failed one back, and raise its translated error."""
        if error is None:
            self._failure = None
            return
        with translate_errors(self._error_prefix, self.path):
            if (connection := self._usable_connection()).in_transaction:
                connection.execute("ROLLBACK")
            self._failure = error if is_outcome_unknown(error) else None
            raise error

    def read_row(self, statement: str, values: Sequence[object] = ()) -> Any:
        """Run a query under the lock and return its first row, or None if it has no rows."""
        with self.lock, self.reading() as connection:
            rows = connection.execute(statement, values)
            try:
                return rows.fetchone()
            finally:
                rows.close()  # the cursor must be closed while the lock is held

    def backup(self, path: str | os.PathLike[str], *, vacuum: bool = False) -> None:
        """Copy the open database to a new file at `path`. See `SQLiteStore.backup`."""
        self._fork_guard.check()
        folder, name = os.path.split(os.fspath(path))
        target_path = os.path.join(os.path.realpath(folder), name)
        # Also reject symlinks, which another user may have created.
        if os.path.lexists(target_path):
            raise FileExistsError(f"{target_path} exists; a backup never replaces a file")
        # Use a unique temporary name, so that concurrent backups to the same path cannot publish
        # each other's partial files.
        temp_path = f"{target_path}.{os.getpid()}-{threading.get_native_id()}.new"
        remove_database_files(temp_path)
        try:
            with translate_errors(f"cannot back up the store {self.path}", target_path):
                self._copy_to(temp_path, vacuum)
            rename_durably(temp_path, target_path)
            if self.high_water_mark.position == StorePosition():
                # An empty store without a mark file would be rejected as an incomplete copy.
                create_mark_file(target_path)
        except BaseException:
            remove_database_files(temp_path)
            raise

    def _copy_to(self, path: str, vacuum: bool) -> None:
        create_empty_file(path)
        target = UninstrumentedConnection(path, isolation_level=None)
        try:
            target.execute("PRAGMA journal_mode = OFF")
            target.execute("PRAGMA synchronous = OFF")  # the whole file is synced at the end
            # Do not use `reading`, which would blame the source file: an error here is usually a
            # failure to write the backup.
            with self._lock:
                connection = self._usable_connection()
                self._active_backups += 1
                try:
                    connection.backup(target, pages=_BACKUP_STEP_PAGES, progress=self._yield_lock)
                finally:
                    self._active_backups -= 1
                    self._backups_changed.notify_all()
            if vacuum:
                target.executescript("PRAGMA incremental_vacuum")
        finally:
            target.close()

    def _yield_lock(self, _status: int, _remaining: int, _total: int) -> None:
        """Release the lock briefly between backup steps, to let other threads use the store."""
        self._backups_changed.wait_for(lambda: self._abort_backups, _BACKUP_STEP_DELAY)
        if self._abort_backups:
            raise StoreClosedError(f"{self.path} was closed during the backup")

    def reopen(self) -> None:
        """Reopen the connection, make the file's contents durable, and allow writes again."""
        self._fork_guard.check()
        with self._lock:
            if not self._is_closed:
                # A missing file would otherwise be replaced by an empty store.
                self._file_check.check()
                self._close_connection()
            # Check again: `close` may have run while `_close_connection` waited for a backup.
            if self._is_closed:
                raise StoreClosedError(f"{self.path} was closed")
            self._connection = self._open()
            self._file_check = FileIdentityCheck(self.path)
            self._failure = None

    def close(self) -> None:
        """Close the database and release its lock file. Idempotent."""
        self._fork_guard.check()
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            try:
                self._close_connection()
            finally:
                self.high_water_mark.close()
                self._lock_file.release()

    def _open(
        self, check: Callable[[sqlite3.Connection, str], None] = lambda connection, path: None
    ) -> sqlite3.Connection:
        """Open the database, and verify that it has lost no durable data.

        `check` runs additional checks on the new connection, except in read-only mode.
        """
        with translate_errors("cannot open the store", self.path):
            if self.is_read_only:
                connection = open_read_only(self.path)
                self._warn_if_data_lost(connection)
                return connection
            check_write_ahead_log(self.path + "-wal")
            connection = open_database(self.path, unsafe_no_sync=self._unsafe_no_sync)
            try:
                check(connection, self.path)
                self.high_water_mark.check(read_position(connection))
            except BaseException:
                close_and_release(connection)
                raise
            return connection

    def _warn_if_data_lost(self, connection: sqlite3.Connection) -> None:
        """Log a warning if the store has lost data that was once durable.

        This is not an error in read-only mode, because an operator may need to compare the
        surviving stores of a cluster.
        """
        try:
            check_write_ahead_log(self.path + "-wal")
            self.high_water_mark.check_read_only(read_position(connection))
        except (StoreError, sqlite3.Error, OSError) as exc:
            _log.warning("store may have lost entries path=%s cause=%s", self.path, exc)

    def _close_connection(self) -> None:
        """Abort running backups and close the connection, which checkpoints the write-ahead log.

        The caller holds the lock. A new connection must not be opened until this one is closed.
        """
        self._abort_backups = True
        self._backups_changed.notify_all()
        # The wait is short: each backup aborts at its next step, and no other thread can block it.
        while self._active_backups:
            self._backups_changed.wait()
        self._abort_backups = False
        connection, self._connection = self._connection, None
        if connection is None:
            return
        try:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
        except sqlite3.Error:
            _log.warning("rollback failed path=%s", self.path, exc_info=True)
        if not self.is_read_only:
            try:
                self._file_check.check()
            except StoreError as exc:
                # Closing would make SQLite delete the write-ahead log of whichever database is now
                # at this path.
                _log.error(
                    "store files were removed, so the database is left open path=%s cause=%s",
                    self.path,
                    exc,
                )
                return
            self._file_check.forget_wal()
        close_and_release(connection)

    def _after_fork(self) -> None:
        """Close the inherited lock file and mark file in a forked child.

        The connection is left open on purpose; see `prevent_finalization`.
        """
        if not self._is_closed:
            self.high_water_mark.close()
            self._lock_file.close_without_unlock()

    def _usable_connection(self) -> sqlite3.Connection:
        if self._connection is None:
            if self._is_closed:
                raise StoreClosedError(f"{self.path} was closed")
            raise StoreError(f"{self.path} could not be reopened: call reopen() again")
        return self._connection
