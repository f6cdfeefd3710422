"""Exclusive access to an open store: the lock file, fork safety and error translation.

SQLite's own lock is not enough. It is a POSIX lock, which a process loses as soon as any of its
code opens and closes the file, for example to copy it. A second process could then write to the
same file. In addition, a forked child that closes its inherited connection, even just by exiting,
deletes the parent's write-ahead log and the acknowledged rows in it.
"""

import ctypes
import errno
import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager

from raft.errors import DiskFullError, StoreError, StoreLockedError
from raft.logs import get_logger
from raft.runtime import THREADS
from raft.util import system
from raft.util.files import open_file

_log = get_logger(__name__)

REBUILD_ADVICE = (
    "rebuild this node from its peers. First remove the server from the cluster, then move its"
    " directory aside, start it and add it again. An emptied server that is still a member could"
    " help elect a leader that lacks acknowledged entries. Of two voters, none can be removed"
    " while it is down, so only move the directory aside and start the server. If no other server"
    " has the data, keep these files, and restore a backup into a new directory"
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
            if not read_only or exc.errno not in _NOT_WRITABLE_ERRNOS:
                raise
            is_for_reading = True
            try:
                self._descriptor = open_file(path)
            except FileNotFoundError:
                return
        else:
            is_for_reading = False
        try:
            self._acquire(store_path, timeout)
        except BlockingIOError as exc:
            owner = self._read_owner()
            self.close_without_unlock()
            raise locked_error(store_path, owner, timeout) from exc
        except OSError as exc:
            self.close_without_unlock()
            raise StoreError(
                f"cannot lock {path}: {exc}. The store needs a local file system with flock"
            ) from exc
        if is_for_reading:
            return
        # The process id is only a diagnostic, so failing to write it (on a full disk, for example)
        # must not prevent the store from opening.
        try:
            system.make_private(self._descriptor)  # anyone who can read the file can also lock it
            os.ftruncate(self._descriptor, 0)
            os.write(self._descriptor, b"process %d\n" % os.getpid())
        except OSError as exc:
            _log.warning("cannot write process id to lock file path=%s cause=%s", path, exc)

    def _read_owner(self) -> str:
        return system.pread(self._descriptor, 100, 0).decode(errors="replace").strip()

    def _acquire(self, store_path: str, timeout: float) -> None:
        began = THREADS.monotonic()
        has_warned = False
        while True:
            try:
                return system.lock_file(self._descriptor)
            except BlockingIOError:
                waited = THREADS.monotonic() - began
                if waited >= timeout:
                    raise
            if waited > _LOCK_WARNING_DELAY and not has_warned:
                has_warned = True
                owner = self._read_owner()
                _log.warning(
                    "waiting for another process to close the store path=%s owner=%s seconds=%g."
                    " That is normal while the old process of a restart exits. Otherwise: %s",
                    store_path,
                    owner,
                    timeout,
                    _advise_on_owner(owner),
                )
            time.sleep(_LOCK_RETRY_DELAY)  # poll, because `flock` has no timeout

    def release(self) -> None:
        """Unlock and close the lock file.

        The explicit unlock is needed because a child that is about to exec may still hold a copy of
        the descriptor.
        """
        if self._descriptor >= 0:
            system.unlock_file(self._descriptor)
        self.close_without_unlock()

    def close_without_unlock(self) -> None:
        """Close the descriptor without unlocking.

        A forked child uses this, because unlocking there would also release the parent's lock.
        """
        if self._descriptor >= 0:
            os.close(self._descriptor)


class FileIdentityCheck:
    """Detects that the files of an open store have been removed or replaced.

    Writes to a removed file still succeed, but are lost when the process exits. A check takes a few
    microseconds and releases the GIL, so it does not run on every write.
    """

    check_interval = 0.02  # minimum seconds between checks

    def __init__(self, path: str) -> None:
        self._path = path
        self._next_check_at = 0.0  # monotonic time from which the next write runs a check
        self._identities = {name: _file_identity(name) for name in (path, path + "-wal")}

    def forget_wal(self) -> None:
        """Stop tracking the write-ahead log, which SQLite deletes when the connection closes."""
        del self._identities[self._path + "-wal"]

    def request_check(self) -> None:
        """Make the next call to `check_if_due` run the check, regardless of the interval."""
        self._next_check_at = 0.0

    def check_if_due(self) -> None:
        """Run `check`, unless the last check was less than `check_interval` seconds ago."""
        if THREADS.monotonic() >= self._next_check_at:
            self.check()

    def check(self) -> None:
        """Raise `StoreError` if the database or its write-ahead log was removed or replaced."""
        self._next_check_at = THREADS.monotonic() + self.check_interval
        for name, identity in self._identities.items():
            if identity is not None and _file_identity(name) != identity:
                self._next_check_at = 0.0
                raise StoreError(
                    f"{name} was removed or replaced while the store {self._path} was open. Writes"
                    " are rejected, because they would be lost when this process exits. Existing"
                    " data is still readable: call backup(path) to save it, or put the files back;"
                    f" otherwise {REBUILD_ADVICE}"
                )


def _file_identity(path: str) -> tuple[int, int] | None:
    """Return the device and inode numbers of `path`, or None if `stat` fails."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


_LOCK_RETRY_DELAY = 0.02  # seconds between attempts to acquire the lock file
_LOCK_WARNING_DELAY = 1.0  # seconds of waiting for the lock file before a warning is logged
# Environment variables that the Flask and Django reloaders set in their child process.
_RELOADER_ENV_VARS = ("WERKZEUG_RUN_MAIN", "RUN_MAIN")
_NOT_WRITABLE_ERRNOS = (errno.EROFS, errno.EACCES, errno.EPERM)


def locked_error(store_path: str, owner: str, waited: float = 0.0) -> StoreLockedError:
    """Build the error for a store that is already open. `waited` is the time waited, in seconds."""
    by = f" by {owner}" if owner else ""
    after = f" (waited {waited:g} s)" if waited else ""
    hint = "" if waited else " To wait for an old process to exit, pass lock_timeout=30."
    return StoreLockedError(
        f"{store_path} is already locked{by}{after}: {_advise_on_owner(owner)}.{hint} To bootstrap"
        " or recover the store, stop its node first. To copy or inspect a live store, call"
        " backup(path) on the SQLiteStore that has it open"
    )


def _advise_on_owner(owner: str) -> str:
    """Return why a store that `owner` has open cannot be opened, and what to do instead."""
    hint = ""
    if owner == f"process {os.getpid()}":
        hint = " It is open in this process: close the other SQLiteStore first."
    elif owner == f"process {system.parent_id()}" or any(map(os.environ.get, _RELOADER_ENV_VARS)):
        hint = (
            " A reloader (flask --debug, runserver) runs a program twice, in a parent and a child:"
            " open the store in the child alone, where WERKZEUG_RUN_MAIN or RUN_MAIN is 'true', or"
            " switch the reloader off (use_reloader=False, --noreload)."
        )
    return (
        f"only one node can use a store.{hint} Open the node in one process (gunicorn: --workers 1"
        " --threads 8), and use raft.RaftClient() in the others, such as admin commands. They reach"
        ' a node inside your program once it calls raft.endpoint.Endpoint(node, "data/raft.sock").'
        " See `raft help embedded`"
    )


def prevent_finalization(connection: sqlite3.Connection) -> None:
    """Leak a reference to `connection`, so that only an explicit `close()` can close it.

    Neither the parent nor a forked child then closes the connection on exit, and the next opener
    recovers the write-ahead log. Call this when the connection is created, rather than after a
    fork, so that no fork can find the connection unprotected.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(connection))


def close_and_release(connection: sqlite3.Connection) -> None:
    """Close `connection`, and drop the reference that `prevent_finalization` leaked."""
    connection.close()
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(connection))


_CALLER_ERRORS = (
    sqlite3.IntegrityError,
    sqlite3.ProgrammingError,
    sqlite3.DataError,
    sqlite3.InterfaceError,
)


def is_outcome_unknown(error: BaseException) -> bool:
    """Return True if a write that raised `error` has an unknown outcome.

    That is the case after a disk error, and after an exception that can be raised at any point,
    such as `MemoryError` or `KeyboardInterrupt`.
    """
    if isinstance(error, sqlite3.Error):
        return not isinstance(error, _CALLER_ERRORS)
    return isinstance(error, MemoryError) or not isinstance(error, Exception)


@contextmanager
def translate_errors(error_prefix: str, path: str) -> Iterator[None]:
    """Translate `sqlite3` exceptions in the block into `StoreError` or one of its subclasses.

    An integer that is too large for SQLite raises `ValueError`.
    """
    try:
        yield
    except sqlite3.Error as error:
        raise _translate(error, error_prefix, path) from error
    except UnicodeDecodeError as error:  # SQLite's message quotes the corrupt schema
        raise StoreError(f"{error_prefix}: the schema in {path}{_CORRUPTION_ADVICE}") from error
    except OverflowError as error:
        raise ValueError(f"{error_prefix}: a number does not fit into 63 bits") from error


_CORRUPTION_ADVICE = f" is damaged or is not a database: {REBUILD_ADVICE}"


def _translate(error: sqlite3.Error, error_prefix: str, path: str) -> Exception:
    # The low byte of an extended result code is the primary result code.
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
    if code == sqlite3.SQLITE_FULL:
        return DiskFullError(f"{error_prefix}: no space left for {path}")
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return locked_error(path, "a program that does not use the lock file")
    name = getattr(error, "sqlite_errorname", "")
    advice = ""
    if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        advice = f". The file{_CORRUPTION_ADVICE}"
    return StoreError(f"{error_prefix}: {error} ({name or type(error).__name__}) in {path}{advice}")
