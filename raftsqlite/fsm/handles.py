"""Opens the connections to a state file, and protects SQLite's POSIX locks on it.

Those locks belong to the process, which causes two problems:

- Closing any descriptor of the file drops them all. So the descriptor from which snapshots are read
  stays open until the process has no connection to the file.
- A forked child inherits SQLite's record of the locks, but not the locks. Its own connections would
  trust that record, and read without protection. So the child closes the inherited connections.
"""

import os
import sqlite3
import threading
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakSet

from raft.errors import ForkedProcessError
from raft.runtime import THREADS
from raft.util import system
from raft.util.files import open_file
from raftsqlite.locking import prevent_finalization

BUSY_TIMEOUT = 30.0  # seconds to wait for a lock that another connection holds
_FORK_TIMEOUT = 5.0  # seconds for which a fork waits until the connections are idle
CACHED_STATEMENTS = 512


@dataclass
class _OpenFile:
    handles: set[Handle] = field(default_factory=set)
    descriptor: int | None = None
    is_inherited: bool = False  # True if a connection of the parent process could not be closed


_lock = threading.RLock()  # guards `_files`
_files: dict[tuple[int, int], _OpenFile] = {}  # by device and inode
_forking = threading.local()  # `paused` lists the handles whose locks the forking thread holds


class TrackingConnection(sqlite3.Connection):
    """A connection that records its cursors, so that `Handle.close` can close them first.

    SQLite keeps the files open while any cursor holds a statement, such as one in a traceback.
    """

    all_cursors: WeakSet[sqlite3.Cursor]


class Handle:
    """A connection to an existing state file, and a cursor for the library's own statements.

    Hold `lock` while using either, so that a fork finds them idle. `is_lent` marks a connection
    that the application uses, without that lock.
    """

    def __init__(
        self,
        path: Path,
        *,
        writable: bool = False,
        is_lent: bool = False,
        factory: type[sqlite3.Connection] = sqlite3.Connection,
    ) -> None:
        self.path = path
        self.lock = threading.RLock()
        self.is_closed = False
        self._is_writable, self._is_lent = writable, is_lent
        status = path.stat()
        self.identity = (status.st_dev, status.st_ino)
        with _lock:
            self._file = _files.get(self.identity) or _OpenFile()
            if self._file.is_inherited:
                raise ForkedProcessError(
                    f"this process was forked while its parent was using {path}, so SQLite cannot"
                    " lock that file here. Fork outside of commands and of reading() blocks, or"
                    " start the process with the spawn method"
                )
            # Not `sqlite3.connect`, which returns a proxy under a tracing agent.
            self.connection = factory(
                f"{path.as_uri()}?mode={'rw' if writable else 'ro'}",
                timeout=BUSY_TIMEOUT,
                isolation_level=None,
                check_same_thread=False,
                cached_statements=CACHED_STATEMENTS,
                uri=True,
            )
            self.cursor = sqlite3.Cursor(self.connection)
            if writable:  # on macOS, a plain fsync does not reach the disk
                self.cursor.executescript("PRAGMA fullfsync = ON")
            self._file.handles.add(self)
            _files[self.identity] = self._file

    def pin(self) -> None:
        """Begin a read transaction, so that the connection sees the present state until `close`."""
        with self.lock:
            self.cursor.execute("BEGIN")
            self.cursor.execute("SELECT count(*) FROM sqlite_master").fetchall()

    def descriptor(self) -> int:
        """Return a descriptor of the file, which is valid until `close`. Do not close it."""
        with _lock:
            if self._file.descriptor is None:
                self._file.descriptor = open_file(self.path)
            return self._file.descriptor

    def close(self) -> None:
        """Close the connection, which rolls back its transaction. Can be called repeatedly."""
        with self.lock:
            if self.is_closed:
                return
            self.cursor.close()
            if isinstance(self.connection, TrackingConnection):
                for cursor in list(self.connection.all_cursors):
                    sqlite3.Cursor.close(cursor)
            sqlite3.Connection.close(self.connection)
            self.is_closed = True
        with _lock:
            self._file.handles.remove(self)
            if not self._file.handles:
                del _files[self.identity]
                if self._file.descriptor is not None:
                    os.close(self._file.descriptor)

    def leave_parent(self, is_paused: bool) -> None:
        """Close this connection in a forked child, or abandon it if closing is not safe."""
        self.lock = threading.RLock()
        if self.is_closed:
            return
        # A rollback in the child would change the WAL index, which it shares with the parent.
        is_writing = is_paused and self._is_writable and self.connection.in_transaction
        if is_paused and not self._is_lent and not is_writing:
            self.close()
        else:
            self.is_closed = self._file.is_inherited = True
            prevent_finalization(self.connection)


def open_view(path: Path) -> Handle:
    """Return a read-only handle that sees the present state until it is closed."""
    handle = Handle(path)
    try:
        handle.pin()
    except BaseException:
        handle.close()
        raise
    return handle


def _all_handles() -> list[Handle]:
    with _lock:
        return [handle for file in _files.values() for handle in file.handles]


def _before_fork() -> None:
    deadline = THREADS.monotonic() + _FORK_TIMEOUT
    _forking.paused = [
        handle
        for handle in _all_handles()
        if handle.lock.acquire(timeout=max(0.0, deadline - THREADS.monotonic()))
    ]
    _lock.acquire()


def _after_fork_in_parent() -> None:
    _lock.release()
    while _forking.paused:
        _forking.paused.pop().lock.release()


def _after_fork_in_child() -> None:
    _lock.release()
    for handle in _all_handles():
        handle.leave_parent(handle in _forking.paused)
    _forking.paused.clear()


system.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
)
