"""SQLiteStore: log and stable store in one SQLite file, for one node.

The store expects to be read rarely and in large pieces: nothing runs beside a commit.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from types import TracebackType
from typing import Any, TypeVar

from raft.errors import ForkedProcessError, KeyNotFoundError, LogMovedError, LogNotFoundError
from raft.futures import aside
from raft.types import NO_INDEX, SEGMENT_LOG_KEY, Log, check_entries, check_type
from raftsqlite import batches
from raftsqlite.database import Database
from raftsqlite.high_water_mark import Mark, Position
from raftsqlite.reserve import Reserve, free_bytes
from raftsqlite.schema import SEQUENCE, check_content, check_key, key_checksum, position_of
from raftsqlite.wal import lengthen

T = TypeVar("T")

# A statement for one key and for two, which is a transaction of its own.
_SET, _SET_TWO = (
    f"INSERT INTO stable (kind, key, value, checksum) VALUES {rows} ON CONFLICT (kind, key)"
    " DO UPDATE SET value = excluded.value, checksum = excluded.checksum"
    for rows in ("(?, ?, ?, ?)", "(?, ?, ?, ?), (?, ?, ?, ?)")
)
_GET = "SELECT value, checksum FROM stable WHERE kind = ? AND key = ?"
_BYTES, _UINT64 = "bytes", "uint64"  # kinds of keys
_COMMIT_INDEX = ("store", b"commit_index")

_LONGEST_WAIT = 86400.0  # seconds

_FRAME = 4096 + 24  # bytes a page takes in the WAL
_CHECKPOINT_AT = 4 << 20  # bytes of WAL
_VACUUM_PAGES = 128  # returned to the file system in one step
_SPARE_PAGES = 4096  # free pages kept for the entries to come


class SQLiteStore:
    """A durable `LogStore` and `StableStore`; safe from any thread, not usable after a fork.

    One process has the file open at a time: a second opener gets `StoreLockedError`. Nobody else
    may open the file meanwhile, not even to copy it: see `backup`. Use it as a context manager or
    call `close`; without either it stays locked as long as anything refers to it. Nothing is lost.

    After a write that failed for the disk's sake, or was interrupted, all writes are refused until
    `reopen`.

    Args:
        path: the file; it and its directories are made if need be.
        unsafe_no_sync: do not wait for the disk. The loss of power then loses acknowledged
            entries and votes, which can cost the cluster data: for tests only.
        read_only: look at the store of a stopped node; it must be there. What would write raises
            `StoreReadOnlyError`, and the file and its write-ahead log stay as they are. It is
            locked all the same. What would keep a node from starting over it, entries that
            were lost, is a warning here.
        reserve_bytes: kept back in a file `<path>.reserve`, so that votes and compaction go on
            when the disk is full.
        low_water_bytes: with less space left than this `is_full` is True; 0 turns both off.
        lock_timeout: seconds to wait for another process to close the file, as in a restart of a
            web server that starts the new process before the old one has ended.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        unsafe_no_sync: bool = False,
        read_only: bool = False,
        reserve_bytes: int = 8 << 20,
        low_water_bytes: int = 16 << 20,
        lock_timeout: float = 0.0,
    ) -> None:
        if not 0.0 <= lock_timeout <= _LONGEST_WAIT:
            raise ValueError(f"lock_timeout is from 0 to {_LONGEST_WAIT:g} s, not {lock_timeout}")
        low_water = 0 if read_only else low_water_bytes

        def look_for_room(path: str) -> None:  # a full disk's reserve lets the file be opened
            self._reserve = Reserve(path + ".reserve", reserve_bytes, low_water)

        def open_whole() -> Database:
            database = Database(
                path,
                unsafe_no_sync=unsafe_no_sync,
                read_only=read_only,
                lock_timeout=lock_timeout,
                on_locked=look_for_room,
            )
            try:
                self._reserve.hold()
            except BaseException:
                database.close()
                raise
            return database

        # After Ctrl-C nobody has a store yet that could be closed.
        self._database = aside(open_whole, undo=Database.close)
        # Guarded by the database's lock:
        self._staged_commit_index = NO_INDEX
        self._wal_bytes = 0  # written since the last checkpoint, about
        self._is_wal_short = True  # it has yet to get the size up to which it grows
        self._may_have_spare_space = True  # pages were freed since we last looked

    def __repr__(self) -> str:
        return f"<SQLiteStore {self._database}>"

    # ---- LogStore ----

    def first_index(self) -> int:
        """Return the first index stored, 0 when empty."""
        return self._first_and_last()[0]

    def last_index(self) -> int:
        """Return the last index stored, 0 when empty."""
        return self._first_and_last()[1]

    def _first_and_last(self) -> tuple[int, int]:
        with self._database.lock, self._database.reading() as connection:
            found = batches.first_and_last(connection)
        if not found[1] and self._database.read_row(_GET, (_BYTES, SEGMENT_LOG_KEY)):
            raise LogMovedError(
                f"the log has moved from {self._database.path} to a SegmentLog: give the node that"
                " one as its log store"
            )
        return found

    def get_log(self, index: int) -> Log:
        """Return one entry, or raise `LogNotFoundError`."""
        return self.get_range(index, index, 0)[0]

    def get_range(self, first: int, last: int, max_bytes: int) -> list[Log]:
        """Return entries from `first` on, cut at `last` and `max_bytes`, always at least one.

        An entry that the disk has damaged is not intact. Raises `LogNotFoundError` when `first` is
        absent; stops before a gap.
        """
        found: list[Log] = []
        size = 0
        ends = (_within_63_bits(first), _within_63_bits(last))
        with (
            self._database.lock,
            self._database.reading() as connection,
            closing(batches.read(connection, *ends)) as logs,
        ):
            for log in logs:
                size += log.size()
                if log.index != first + len(found) or (found and size > max_bytes):
                    break
                found.append(log)
        if not found:
            raise LogNotFoundError(f"log entry {first} not found")
        return found

    def store_log(self, log: Log) -> None:
        """Store one entry durably."""
        self.store_logs([log])

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store entries durably, all or none; entries of the same index are replaced."""
        if not logs:
            return
        check_entries(logs)
        with self._database.lock, self._database.writing("cannot store log entries") as connection:
            sequence, last = self._database.mark.position
            rows = list(batches.cut(logs))
            if len(rows) == 1 and logs[0].index > last and not self._staged_commit_index:
                size = batches.insert(connection, logs)  # one statement is a transaction of its own
            else:
                connection.execute("BEGIN IMMEDIATE")
                for row in rows:
                    if row[0].index <= last:
                        batches.remove(connection, row[0].index, row[-1].index)
                size = _append(connection, rows, self._staged_commit_index)
                connection.execute("COMMIT")
            self._count_appended(size)
            self._database.mark.advance(Position(sequence, max(last, logs[-1].index)))

    def delete_range(self, first: int, last: int) -> None:
        """Delete the entries from `first` to `last`, both included, in one transaction.

        Other threads wait meanwhile: delete a long prefix in several calls, from the front.
        """
        first, last = _within_63_bits(first), _within_63_bits(last)
        if first > last:
            return
        with self._database.lock, self._database.writing("cannot delete log entries") as connection:
            lowest, highest = batches.first_and_last(connection)
            if not highest or last < lowest or first > highest:
                return
            if last < highest:
                connection.execute("BEGIN IMMEDIATE")
                batches.remove(connection, first, last)
                connection.execute("COMMIT")
            else:
                with _sequenced(connection, self._database.mark):
                    if first <= lowest:
                        connection.execute("DELETE FROM batches")  # without a look at each row
                    else:
                        batches.remove(connection, first, last)
            self._may_have_spare_space = True
            self._wal_bytes += _deletion_bytes(min(last, highest) - max(first, lowest) + 1)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        """Delete all entries from `first` on and store `logs`, in one durable transaction."""
        check_entries(logs)
        first = _within_63_bits(first)
        with (
            self._database.lock,
            self._database.writing("cannot replace log entries") as connection,
        ):
            highest = batches.first_and_last(connection)[1]
            with _sequenced(connection, self._database.mark):
                batches.remove(connection, first, max(first, highest))
                size = _append(connection, list(batches.cut(logs)), self._staged_commit_index)
            self._may_have_spare_space = True
            self._wal_bytes += _deletion_bytes(max(0, highest - first + 1))
            self._count_appended(size)

    def _count_appended(self, size: int) -> None:
        self._staged_commit_index = NO_INDEX
        # The pages filled, and those at the edge of the tree that are written anew.
        self._wal_bytes += size + size // 16 + 2 * _FRAME

    # ---- CommitTrackingLogStore ----

    def stage_commit_index(self, index: int) -> None:
        """Remember the commit index; the next append writes it, no higher than its last entry."""
        with self._database.lock, self._database.reading():
            self._staged_commit_index = index

    def get_commit_index(self) -> int:
        """Return the durable commit index, 0 for none; never above the last index."""
        try:
            index = int(self._get(*_COMMIT_INDEX))
        except KeyNotFoundError:
            return NO_INDEX
        return min(index, self.last_index())

    # ---- StableStore ----

    def set(self, key: bytes, value: bytes) -> None:
        """Store a value durably."""
        check_type("a value", value, bytes)
        self._set(_BYTES, key, value)

    def get(self, key: bytes) -> bytes:
        """Return a value, or raise `KeyNotFoundError`."""
        return bytes(self._get(_BYTES, key))

    def set_uint64(self, key: bytes, value: int) -> None:
        """Store a number from 0 to 2**64-1 durably; numbers have keys of their own."""
        check_type("a number", value, int)
        if not 0 <= value < 2**64:
            raise ValueError(f"{value} is not an unsigned 64-bit number")
        self._set(_UINT64, key, value if value < 2**63 else value - 2**64)

    def get_uint64(self, key: bytes) -> int:
        """Return a number, or raise `KeyNotFoundError`."""
        return int(self._get(_UINT64, key)) % 2**64

    def _set(self, kind: str, key: bytes, value: bytes | int) -> None:
        check_type("a key", key, bytes)
        with (
            self._database.lock,
            self._database.writing(f"cannot store the key {key!r}") as connection,
        ):
            position = self._database.mark.position
            position = position._replace(sequence=position.sequence + 1)
            rows = (*_key_row(kind, key, value), *_key_row(*SEQUENCE, position.sequence))
            connection.execute(_SET_TWO, rows)
            self._database.mark.advance(position)
            self._wal_bytes += 2 * _FRAME

    def _get(self, kind: str, key: bytes) -> Any:
        row = self._database.read_row(_GET, (kind, key))
        if row is None:
            raise KeyNotFoundError(f"no value for the key {key!r}")
        value, checksum = row
        check_key(kind, key, value, checksum, self._database.path)
        return value

    # ---- upkeep ----

    def maintain(self) -> None:
        """Do what is due: room in the write-ahead log, a checkpoint, or free space given back."""
        is_due = self._wal_bytes >= _CHECKPOINT_AT or self._may_have_spare_space
        is_due |= self._is_wal_short and self._wal_bytes > 0
        if self._database.is_read_only or not is_due:
            return
        with self._database.lock, self._database.writing("cannot maintain the store") as connection:
            if self._wal_bytes >= _CHECKPOINT_AT:
                # Passive leaves the WAL's size alone: overwriting it costs less than growing it.
                _, frames, copied = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
                self._wal_bytes = (frames - copied) * _FRAME
                return
            if self._is_wal_short and self._wal_bytes:
                self._is_wal_short = not lengthen(self._database.path + "-wal", _CHECKPOINT_AT)
                return
            (free,) = connection.execute("PRAGMA freelist_count").fetchone()
            spare = min(free - _SPARE_PAGES, _VACUUM_PAGES)
            if spare <= 0:
                self._may_have_spare_space = False
                return
            # As a script, because `execute` stops after the first step, which frees one page.
            connection.executescript(f"PRAGMA incremental_vacuum({spare})")
            self._wal_bytes += 2 * spare * _FRAME

    def is_full(self) -> bool:
        """Tell whether the disk is almost full; for the one thread that writes."""
        self._database.check_process()
        try:
            return self._reserve.is_full()
        except FileNotFoundError:
            self._database.look_soon()  # the folder is gone, and the next write says so
            return False

    def stats(self) -> dict[str, int]:
        """Return bytes: in use and free in the file, of the log beside it, and left on the disk."""
        return self._aside(self._stats)

    def _stats(self) -> dict[str, int]:
        with self._database.lock, self._database.reading() as connection:
            (page_size,) = connection.execute("PRAGMA page_size").fetchone()
            (pages,) = connection.execute("PRAGMA page_count").fetchone()
            (free,) = connection.execute("PRAGMA freelist_count").fetchone()
        try:
            wal_bytes = os.stat(self._database.path + "-wal").st_size
        except FileNotFoundError:
            wal_bytes = 0
        return {
            "live_bytes": (pages - free) * page_size,
            "free_bytes": free * page_size,
            "wal_bytes": wal_bytes,
            "room_bytes": free_bytes(self._database.path),
        }

    def check(self) -> None:
        """Read the whole file; raise `StoreError` if a page or a key is damaged.

        A store that is opened for writing was checked then. Entries show damage when they are read.
        """
        self._aside(self._check)

    def _check(self) -> None:
        with self._database.lock, self._database.reading() as connection:
            check_content(connection, self._database.path)

    def backup(self, path: str | os.PathLike[str]) -> None:
        """Copy the live store to a new file, in small steps between which others get through.

        The copy is what the store holds at the end. It is for inspection and for the recovery of a
        lost cluster: a node that starts from it has forgotten votes and entries it acknowledged.

        Raises:
            FileExistsError: there is a file of this name.
            StoreClosedError: the store was closed or opened anew meanwhile.
        """
        self._aside(partial(self._database.backup, path))

    def reopen(self) -> None:
        """Start over after a failed write: open the file anew and make all of it durable.

        What the failed write held may be there or not. When this fails, call it again later.
        """
        self._aside(self._database.reopen)
        with self._database.lock, self._database.reading():
            self._staged_commit_index = NO_INDEX
            self._wal_bytes = 0
            self._is_wal_short = True

    def close(self) -> None:
        """Close the file and unlock it; may be called twice."""
        self._aside(self._database.close)

    def _aside(self, work: Callable[[], T]) -> T:
        """Do what takes several steps; in a forked child nothing may wait for another thread."""
        self._database.check_process()
        return aside(work)

    def __del__(self) -> None:
        # An exception of a signal handler may have ended `with` before it could call `close`.
        if "_database" in self.__dict__ and not sys.is_finalizing():
            with suppress(Exception):  # as in a forked child, which has nothing to close
                self._database.close()

    def __enter__(self) -> SQLiteStore:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self.close()
        except ForkedProcessError:
            pass  # a child that leaves the block it was forked in has nothing to close


@contextmanager
def _sequenced(connection: sqlite3.Connection, mark: Mark) -> Iterator[None]:
    """Make one transaction of what changes the end of the log, with a new sequence number."""
    connection.execute("BEGIN IMMEDIATE")
    yield
    connection.execute(_SET, _key_row(*SEQUENCE, mark.position.sequence + 1))
    position = position_of(connection)
    connection.execute("COMMIT")
    mark.advance(position)


def _within_63_bits(index: int) -> int:
    """Return the nearest index that SQLite can have; none is stored at the ends."""
    return min(max(index, -1), 2**63 - 1)


def _key_row(kind: str, key: bytes, value: bytes | int) -> tuple[str, bytes, bytes | int, int]:
    return kind, key, value, key_checksum(kind, key, value)


def _append(
    connection: sqlite3.Connection, rows: Sequence[Sequence[Log]], commit_index: int
) -> int:
    """Insert entries, and the commit index with them, no higher than the last of them."""
    size = sum([batches.insert(connection, row) for row in rows])
    if commit_index and rows:
        index = min(commit_index, max(row[-1].index for row in rows))
        connection.execute(_SET, _key_row(*_COMMIT_INDEX, index))
    return size


def _deletion_bytes(entries: int) -> int:
    """Estimate what a deletion writes: pages that are freed are not written themselves."""
    return (4 + entries // 16) * _FRAME
