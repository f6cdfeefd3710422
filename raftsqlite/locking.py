"""Exclusive access to an open store: the lock file, fork safety and error translation.

SQLite's own lock is not enough. It is a POSIX lock, which a process loses as soon as any of its
code opens and closes the file, for example to copy it. A second process could then write to the
same file. In addition, a forked child that closes its inherited connection, even just by exiting,
deletes the parent's write-ahead log and the acknowledged rows in it.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import sqlite3
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

from raft.errors import DiskFullError, StoreError, StoreLockedError
from raft.logs import get_logger
from raft.runtime import THREADS
from raft.util.files import open_file

if TYPE_CHECKING:
    from collections.abc import Iterator


_log = get_logger(__name__)

REBUILD = (
    "rebuild this node from its peers. First remove the server from the cluster, then empty its"
    " directory, start it and add it again. An emptied server that is still a member could help"
    " elect a leader that lacks acknowledged entries"
)
"""Recovery advice that ends the error messages about a store that has lost data."""


class LockFile:
    """An exclusive `flock` on a file next to the store, held until `release`.

    The file is never removed, because two processes could then lock different files with the same
    name. A read-only opener that cannot create the file proceeds without a lock: if the file is
    missing, no node has run in this directory.
    """

    def __init__(
        self, path: str, store_path: str, *, read_only: bool = False, timeout: float = 0.0
    ) -> None:
        self._descriptor = -1
        try:
            self._descriptor = open_file(path, os.O_RDWR | os.O_CREAT)
        except OSError as exc:
            if not read_only or exc.errno not in _MAY_NOT_WRITE:
                raise
            is_for_reading = True
            try:
                self._descriptor = open_file(path)
            except FileNotFoundError:
                return
        else:
            is_for_reading = False
        try:
            self._lock(store_path, timeout)
        except BlockingIOError as exc:
            owner = self._owner()
            self.abandon()
            raise locked_error(store_path, owner, timeout) from exc
        except OSError as exc:
            self.abandon()
            raise StoreError(
                f"cannot lock {path}: {exc}. The store needs a local file system with flock"
            ) from exc
        if is_for_reading:
            return
        # The process id is only a diagnostic, so failing to write it (on a full disk, for example)
        # must not prevent the store from opening.
        try:
            os.fchmod(self._descriptor, 0o600)  # anyone who can read the file can also lock it
            os.ftruncate(self._descriptor, 0)
            os.write(self._descriptor, b"process %d\n" % os.getpid())
        except OSError as exc:
            _log.warning("cannot write process id to lock file path=%s cause=%s", path, exc)

    def _owner(self) -> str:
        return os.pread(self._descriptor, 100, 0).decode(errors="replace").strip()

    def _lock(self, store_path: str, timeout: float) -> None:
        began = THREADS.monotonic()
        is_noted = False
        while True:
            try:
                return fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                waited = THREADS.monotonic() - began
                if waited >= timeout:
                    raise
            if waited > _LONG_WAIT and not is_noted:
                is_noted = True
                _log.warning(
                    "waiting for another process to close the store path=%s owner=%s seconds=%g",
                    store_path,
                    self._owner(),
                    timeout,
                )
            time.sleep(_LOCK_PAUSE)  # poll, because `flock` has no timeout

    def release(self) -> None:
        """Unlock and close the lock file.

        The explicit unlock is needed because a child that is about to exec may still hold a copy of
        the descriptor.
        """
        if self._descriptor >= 0:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        self.abandon()

    def abandon(self) -> None:
        """Close the descriptor without unlocking.

        A forked child uses this, because unlocking there would also release the parent's lock.
        """
        if self._descriptor >= 0:
            os.close(self._descriptor)


class FilesInPlace:
    """Detects that the files of an open store have been removed or replaced.

    Writes to a removed file still succeed, but are lost when the process exits. A check takes a few
    microseconds and releases the GIL, so it does not run on every write.
    """

    period = 0.02  # minimum seconds between checks

    def __init__(self, path: str) -> None:
        self._path = path
        self._due = 0.0  # monotonic time from which the next write runs a check
        self._found = {name: _identity(name) for name in (path, path + "-wal")}

    def log_is_removed(self) -> None:
        """Stop tracking the write-ahead log, which SQLite deletes when the connection closes."""
        del self._found[self._path + "-wal"]

    def look_soon(self) -> None:
        """Make the next call to `check_when_due` run the check, regardless of the interval."""
        self._due = 0.0

    def check_when_due(self) -> None:
        """Run `check`, unless the last check was less than `period` seconds ago."""
        if THREADS.monotonic() >= self._due:
            self.check()

    def check(self) -> None:
        """Raise `StoreError` if the database or its write-ahead log was removed or replaced."""
        self._due = THREADS.monotonic() + self.period
        for name, identity in self._found.items():
            if identity is not None and _identity(name) != identity:
                self._due = 0.0
                raise StoreError(
                    f"{name} was removed or replaced while the store {self._path} was open. Writes"
                    " are rejected, because they would be lost when this process exits. Existing"
                    " data is still readable: call backup(path) to save it, or put the files back;"
                    f" otherwise {REBUILD}"
                )


def _identity(path: str) -> tuple[int, int] | None:
    """Return the device and inode numbers of `path`, or None if `stat` fails."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino


_LOCK_PAUSE = 0.02  # seconds between attempts to acquire the lock file
_LONG_WAIT = 0.5  # seconds of waiting for the lock file before a warning is logged
# Environment variables that the Flask and Django reloaders set in their child process.
_RELOADERS = ("WERKZEUG_RUN_MAIN", "RUN_MAIN")
_MAY_NOT_WRITE = (errno.EROFS, errno.EACCES, errno.EPERM)


def locked_error(store_path: str, owner: str, waited: float = 0.0) -> StoreLockedError:
    """Build the error for a store that is already open. `waited` is the time waited, in seconds."""
    by = f" by {owner}" if owner else ""
    after = f" (waited {waited:g} s)" if waited else ""
    hint = ""
    if owner == f"process {os.getpid()}":
        hint = " It is open in this process: close the other SQLiteStore first."
    elif owner == f"process {os.getppid()}" or any(map(os.environ.get, _RELOADERS)):
        hint = (
            " A reloader (flask --debug, runserver) runs a program twice, in a parent and a child:"
            " open the store in the child alone, where WERKZEUG_RUN_MAIN or RUN_MAIN is 'true', or"
            " switch the reloader off (use_reloader=False, --noreload)."
        )
    elif not waited:
        hint = " To wait for an old process to exit during a restart, pass lock_timeout=30."
    return StoreLockedError(
        f"{store_path} is already locked{by}{after}: only one node can use a store.{hint} Use"
        " raft.client.RaftClient in the other processes on this host, or run the web server with"
        " one process (gunicorn: --workers 1 --threads 8)."
        " To copy or inspect a live store, call backup(path) on the SQLiteStore that has it open"
    )


def never_finalize(connection: sqlite3.Connection) -> None:
    """Leak a reference to `connection`, so that only an explicit `close()` can close it.

    Neither the parent nor a forked child then closes the connection on exit, and the next opener
    recovers the write-ahead log. Call this when the connection is created, rather than after a
    fork, so that no fork can find the connection unprotected.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(connection))


def close_for_good(connection: sqlite3.Connection) -> None:
    """Close `connection`, and drop the reference that `never_finalize` leaked."""
    connection.close()
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(connection))


_FAULTS_OF_THE_CALLER = (
    sqlite3.IntegrityError,
    sqlite3.ProgrammingError,
    sqlite3.DataError,
    sqlite3.InterfaceError,
)


def leaves_doubt(error: BaseException) -> bool:
    """Return True if a write that raised `error` has an unknown outcome.

    That is the case after a disk error, and after an exception that can be raised at any point,
    such as `MemoryError` or `KeyboardInterrupt`.
    """
    if isinstance(error, sqlite3.Error):
        return not isinstance(error, _FAULTS_OF_THE_CALLER)
    return isinstance(error, MemoryError) or not isinstance(error, Exception)


@contextmanager
def translated(what: str, path: str) -> Iterator[None]:
    """Translate `sqlite3` exceptions in the block into `StoreError` or one of its subclasses.

    An integer that is too large for SQLite raises `ValueError`.
    """
    try:
        yield
    except sqlite3.Error as exc:
        raise _translate(exc, what, path) from exc
    except UnicodeDecodeError as exc:  # SQLite's error message quotes bytes of the corrupt schema
        raise StoreError(f"{what}: the schema in {path}{_CURE}") from exc
    except OverflowError as exc:
        raise ValueError(f"{what}: a number does not fit into 63 bits") from exc


_CURE = f" is damaged or is not a database: {REBUILD}"


def _translate(error: sqlite3.Error, what: str, path: str) -> Exception:
    # The low byte of an extended result code is the primary result code.
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
    if code == sqlite3.SQLITE_FULL:
        return DiskFullError(f"{what}: no space left for {path}")
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return locked_error(path, "a program that does not use the lock file")
    name = getattr(error, "sqlite_errorname", "")
    cure = ""
    if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        cure = f". The file{_CURE}"
    return StoreError(f"{what}: {error} ({name or type(error).__name__}) in {path}{cure}")
