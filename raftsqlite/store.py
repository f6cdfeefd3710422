"""`SQLiteStore`: the log store and stable store of one node, in one SQLite file.

Reads wait for a running commit, so the store is designed for infrequent, large reads.
"""

import os
import sqlite3
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from types import TracebackType
from typing import Any

from raft.errors import ForkedProcessError, KeyNotFoundError, LogMovedError, LogNotFoundError
from raft.futures import run_uninterrupted
from raft.types import NO_INDEX, SEGMENT_LOG_KEY, Log, check_entries, check_type, total_size
from raftsqlite import batches
from raftsqlite.database import Database
from raftsqlite.high_water_mark import HighWaterMark, StorePosition
from raftsqlite.keys import check_key, key_checksum
from raftsqlite.reserve import DiskReserve, free_bytes
from raftsqlite.schema import SEQUENCE_KEY, check_content, read_position
from raftsqlite.wal import preallocate_wal

# Upserts for one key and for two keys. A single statement is atomic without BEGIN and COMMIT.
_UPSERT_KEY, _UPSERT_TWO_KEYS = (
    f"INSERT INTO stable (kind, key, value, checksum) VALUES {rows} ON CONFLICT (kind, key)"
    " DO UPDATE SET value = excluded.value, checksum = excluded.checksum"
    for rows in ("(?, ?, ?, ?)", "(?, ?, ?, ?), (?, ?, ?, ?)")
)
_SELECT_KEY = "SELECT value, checksum FROM stable WHERE kind = ? AND key = ?"
_BYTES, _UINT64 = "bytes", "uint64"  # values of the `kind` column in the `stable` table
_COMMIT_INDEX_KEY = ("store", b"commit_index")

_MAX_LOCK_TIMEOUT = 86400.0  # largest allowed `lock_timeout`, in seconds

_WAL_FRAME_BYTES = 4096 + 24  # bytes per WAL frame: a page and its frame header
_CHECKPOINT_BYTES = 4 << 20  # bytes written to the WAL that trigger a checkpoint
_VACUUM_PAGES = 128  # maximum pages that one `maintain` call returns to the file system
_RETAINED_FREE_PAGES = 4096  # free pages that vacuuming keeps for future entries


class SQLiteStore:
    """A durable `LogStore` and `StableStore`. Thread-safe, but not usable in a forked child.

    Only one `SQLiteStore` can have the file open; a second one raises `StoreLockedError`. Nothing
    else may open the file meanwhile, even to copy it: use `backup` instead. Use the store as a
    context manager, or call `close`. Otherwise the file stays locked until the store is garbage
    collected, but no data is lost.

    After a write fails with a disk error or is interrupted, all writes are rejected until `reopen`.
    The store also refuses to write if its files were removed or replaced, which it checks at most
    once in 20 ms. In a forked child, every call raises `ForkedProcessError`. The child leaves the
    connection open, because closing it would delete the parent's write-ahead log.

    Args:
        path: the database file. It is created if needed, along with its parent directories.
        unsafe_no_sync: do not sync writes to disk. A power failure can then lose acknowledged
            entries and votes, and with them the cluster's data. Use it only in tests.
        read_only: open the existing store of a stopped node for inspection. Writes raise
            `StoreReadOnlyError`, and the file and its write-ahead log are not modified. The store
            is still locked. Lost entries, which would prevent a node from starting, only cause a
            warning.
        reserve_bytes: disk space to reserve in the file `<path>.reserve`, so that votes and
            compaction still work when the disk is full.
        low_water_bytes: `is_full` returns True when less disk space than this is free. 0 disables
            both this check and the reserve.
        lock_timeout: seconds to wait for another process to close the file. This helps with a web
            server that starts its new process before the old one has exited.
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
        if not 0.0 <= lock_timeout <= _MAX_LOCK_TIMEOUT:
            raise ValueError(
                f"lock_timeout must be 0 to {_MAX_LOCK_TIMEOUT:g} s, not {lock_timeout}"
            )
        low_water = 0 if read_only else low_water_bytes

        # On a full disk, creating the `DiskReserve` frees its space so that the database can be
        # opened.
        def create_reserve(path: str) -> None:
            self._reserve = DiskReserve(path + ".reserve", reserve_bytes, low_water)

        def open_and_reserve() -> Database:
            database = Database(
                path,
                unsafe_no_sync=unsafe_no_sync,
                read_only=read_only,
                lock_timeout=lock_timeout,
                on_locked=create_reserve,
            )
            try:
                self._reserve.allocate()
            except BaseException:
                database.close()
                raise
            return database

        # If Ctrl-C interrupts the constructor, the caller has no store to close, so `undo` closes
        # it.
        self._database = run_uninterrupted(open_and_reserve, undo=Database.close)
        # The fields below are guarded by the database lock.
        self._staged_commit_index = NO_INDEX
        self._wal_bytes = 0  # estimated bytes written to the WAL since the last checkpoint
        self._needs_wal_preallocation = (
            True  # the WAL is not yet preallocated to the checkpoint size
        )
        self._may_need_vacuum = True  # pages may have been freed since the last vacuum

    def __repr__(self) -> str:
        return f"<SQLiteStore {self._database}>"

    # ---- LogStore ----

    def first_index(self) -> int:
        """Return the index of the first stored entry, or 0 if the log is empty."""
        return self._index_range()[0]

    def last_index(self) -> int:
        """Return the index of the last stored entry, or 0 if the log is empty."""
        return self._index_range()[1]

    def _index_range(self) -> tuple[int, int]:
        with self._database.lock, self._database.reading() as connection:
            found = batches.index_range(connection)
        if not found[1] and self._database.read_row(_SELECT_KEY, (_BYTES, SEGMENT_LOG_KEY)):
            raise LogMovedError(
                f"the log has moved from {self._database.path} to a SegmentLog: pass that"
                " SegmentLog to the node as its log store"
            )
        return found

    def get_log(self, index: int) -> Log:
        """Return the entry at `index`, or raise `LogNotFoundError`."""
        return self.get_range(index, index, 0)[0]

    def get_range(self, first: int, last: int, max_bytes: int) -> list[Log]:
        """Return consecutive entries from `first` to `last`, limited to `max_bytes` in total.

        The result has at least one entry, and stops at a gap. A corrupt entry is returned, but
        fails `Log.is_intact`. Raises `LogNotFoundError` if there is no entry at `first`.
        """
        entries: list[Log] = []
        size = 0
        ends = (_clamp_index(first), _clamp_index(last))
        with (
            self._database.lock,
            self._database.reading() as connection,
            closing(batches.read(connection, *ends)) as rows,
        ):
            for logs in rows:
                if logs[0].index != first + len(entries):
                    break
                entries += logs
                size += total_size(logs)
                if size > max_bytes:
                    break
        while size > max_bytes and len(entries) > 1:
            size -= entries.pop().size()
        if not entries:
            raise LogNotFoundError(f"log entry {first} not found")
        return entries

    def store_log(self, log: Log) -> None:
        """Store one entry durably."""
        self.store_logs([log])

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store entries durably and atomically, replacing existing entries at the same indexes."""
        if not logs:
            return
        check_entries(logs)
        with self._database.lock, self._database.writing("cannot store log entries") as connection:
            sequence, last = self._database.high_water_mark.position
            rows = batches.split_into_rows(logs)
            if len(rows) == 1 and logs[0].index > last and not self._staged_commit_index:
                # A single statement needs no BEGIN or COMMIT.
                size = batches.insert(connection, logs)
            else:
                connection.execute("BEGIN IMMEDIATE")
                for row in rows:
                    if row[0].index <= last:
                        batches.remove(connection, row[0].index, row[-1].index)
                size = _append(connection, rows, self._staged_commit_index)
                connection.execute("COMMIT")
            self._record_append(size)
            self._database.high_water_mark.advance(
                StorePosition(sequence, max(last, logs[-1].index))
            )

    def delete_range(self, first: int, last: int) -> None:
        """Delete the entries from `first` to `last`, inclusive, in one transaction.

        This blocks other threads, so delete a long prefix in several calls, oldest entries first.
        """
        first, last = _clamp_index(first), _clamp_index(last)
        if first > last:
            return
        with self._database.lock, self._database.writing("cannot delete log entries") as connection:
            lowest, highest = batches.index_range(connection)
            if not highest or last < lowest or first > highest:
                return
            if last < highest:
                connection.execute("BEGIN IMMEDIATE")
                batches.remove(connection, first, last)
                connection.execute("COMMIT")
            else:
                with _sequenced_transaction(connection, self._database.high_water_mark):
                    if first <= lowest:
                        # Without a WHERE clause, SQLite clears the table without visiting each row.
                        connection.execute("DELETE FROM batches")
                    else:
                        batches.remove(connection, first, last)
            self._may_need_vacuum = True
            self._wal_bytes += _estimate_deletion_bytes(min(last, highest) - max(first, lowest) + 1)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        """Delete all entries from `first` on and store `logs`, in one durable transaction."""
        check_entries(logs)
        first = _clamp_index(first)
        with (
            self._database.lock,
            self._database.writing("cannot replace log entries") as connection,
        ):
            highest = batches.index_range(connection)[1]
            with _sequenced_transaction(connection, self._database.high_water_mark):
                batches.remove(connection, first, max(first, highest))
                size = _append(connection, batches.split_into_rows(logs), self._staged_commit_index)
            self._may_need_vacuum = True
            self._wal_bytes += _estimate_deletion_bytes(max(0, highest - first + 1))
            self._record_append(size)

    def _record_append(self, size: int) -> None:
        self._staged_commit_index = NO_INDEX
        # Estimate the WAL growth: the pages filled, plus the rewritten pages at the B-tree's edge.
        self._wal_bytes += size + size // 16 + 2 * _WAL_FRAME_BYTES

    # ---- CommitTrackingLogStore ----

    def stage_commit_index(self, index: int) -> None:
        """Stage a commit index to be written with the next append, capped at its last entry."""
        with self._database.lock, self._database.reading():
            self._staged_commit_index = index

    def get_commit_index(self) -> int:
        """Return the durable commit index, capped at the last index, or 0 if there is none."""
        try:
            index = int(self._get(*_COMMIT_INDEX_KEY))
        except KeyNotFoundError:
            return NO_INDEX
        return min(index, self.last_index())

    # ---- StableStore ----

    def set(self, key: bytes, value: bytes) -> None:
        """Store `value` under `key` durably."""
        check_type("a value", value, bytes)
        self._set(_BYTES, key, value)

    def get(self, key: bytes) -> bytes:
        """Return the value stored under `key`, or raise `KeyNotFoundError`."""
        return bytes(self._get(_BYTES, key))

    def set_uint64(self, key: bytes, value: int) -> None:
        """Store an unsigned 64-bit integer durably. Its key is separate from the keys of `set`."""
        check_type("a number", value, int)
        if not 0 <= value < 2**64:
            raise ValueError(f"{value} is not an unsigned 64-bit number")
        self._set(_UINT64, key, value if value < 2**63 else value - 2**64)

    def get_uint64(self, key: bytes) -> int:
        """Return the integer stored under `key`, or raise `KeyNotFoundError`."""
        return int(self._get(_UINT64, key)) % 2**64

    def _set(self, kind: str, key: bytes, value: bytes | int) -> None:
        check_type("a key", key, bytes)
        with (
            self._database.lock,
            self._database.writing(f"cannot store the key {key!r}") as connection,
        ):
            position = self._database.high_water_mark.position
            position = position._replace(sequence=position.sequence + 1)
            rows = (*_key_row(kind, key, value), *_key_row(*SEQUENCE_KEY, position.sequence))
            connection.execute(_UPSERT_TWO_KEYS, rows)
            self._database.high_water_mark.advance(position)
            self._wal_bytes += 2 * _WAL_FRAME_BYTES

    def _get(self, kind: str, key: bytes) -> Any:
        row = self._database.read_row(_SELECT_KEY, (kind, key))
        if row is None:
            raise KeyNotFoundError(f"no value for the key {key!r}")
        value, checksum = row
        check_key(kind, key, value, checksum, self._database.path)
        return value

    # ---- maintenance ----

    def maintain(self) -> bool:
        """Run one maintenance step. Return True if more steps may shrink the file."""
        self._maintain()
        return self._may_need_vacuum and not self._database.is_read_only

    def _maintain(self) -> None:
        """Checkpoint, preallocate the WAL, or vacuum, whichever is due."""
        is_due = self._wal_bytes >= _CHECKPOINT_BYTES or self._may_need_vacuum
        is_due |= self._needs_wal_preallocation and self._wal_bytes > 0
        if self._database.is_read_only or not is_due:
            return
        with self._database.lock, self._database.writing("cannot maintain the store") as connection:
            if self._wal_bytes >= _CHECKPOINT_BYTES:
                # A passive checkpoint keeps the WAL's size. Overwriting is cheaper than growing it
                # again.
                _, frames, copied = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
                self._wal_bytes = (frames - copied) * _WAL_FRAME_BYTES
                return
            if self._needs_wal_preallocation and self._wal_bytes:
                self._needs_wal_preallocation = not preallocate_wal(
                    self._database.path + "-wal", _CHECKPOINT_BYTES
                )
                return
            (free,) = connection.execute("PRAGMA freelist_count").fetchone()
            spare = min(free - _RETAINED_FREE_PAGES, _VACUUM_PAGES)
            if spare <= 0:
                self._may_need_vacuum = False
                return
            # Use `executescript`, because `execute` stops after the first step and frees only one
            # page.
            connection.executescript(f"PRAGMA incremental_vacuum({spare})")
            self._wal_bytes += 2 * spare * _WAL_FRAME_BYTES

    def is_full(self) -> bool:
        """Return True if the disk is almost full. Call this only from the thread that writes."""
        self._database.check_not_forked()
        try:
            return self._reserve.is_full()
        except FileNotFoundError:
            # The directory was removed; the next write reports that.
            self._database.request_file_check()
            return False

    def stats(self) -> dict[str, int]:
        """Return sizes in bytes: used and free space in the file, the WAL, and free disk space."""
        return self._run_uninterrupted(self._stats)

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
        """Read the whole file, and raise `StoreError` if a page or a key is corrupt.

        Opening a store for writing already runs this check. Log entries are verified by their
        checksums when they are read.
        """
        self._run_uninterrupted(self._check)

    def _check(self) -> None:
        with self._database.lock, self._database.reading() as connection:
            check_content(connection, self._database.path)

    def backup(self, path: str | os.PathLike[str]) -> None:
        """Copy the open store to a new file, in small steps so that other threads can still use it.

        The backup has the store's contents as of the end of the copy. Use it only for inspection,
        or to recover a lost cluster: a node that starts from it has forgotten votes and entries
        that it acknowledged later.

        Raises:
            FileExistsError: `path` already exists.
            StoreClosedError: the store was closed or reopened during the backup.
        """
        self._run_uninterrupted(partial(self._database.backup, path))

    def copy_for_recovery(self, folder: str) -> None:
        """Copy the store into `folder`, without its free pages. `recover_cluster` calls this."""
        path = os.path.join(folder, os.path.basename(self._database.path))
        self._run_uninterrupted(partial(self._database.backup, path, vacuum=True))

    def reopen(self) -> None:
        """Recover from a failed write by reopening the file and making its contents durable.

        The failed write may or may not have taken effect. If this method raises, retry it later.
        """
        self._run_uninterrupted(self._database.reopen)
        with self._database.lock, self._database.reading():
            self._staged_commit_index = NO_INDEX
            self._wal_bytes = 0
            self._needs_wal_preallocation = True

    def close(self) -> None:
        """Close the database and release its lock file. Idempotent."""
        self._run_uninterrupted(self._database.close)

    def _run_uninterrupted[T](self, work: Callable[[], T]) -> T:
        """Run `work` where no signal handler can interrupt it, and return its result.

        Check for a fork first, because a forked child must never wait for another thread.
        """
        self._database.check_not_forked()
        return run_uninterrupted(work)

    def __del__(self) -> None:
        # An exception from a signal handler may have ended a `with` block before `close` could run.
        if "_database" in self.__dict__ and not sys.is_finalizing():
            with suppress(Exception):  # for example in a forked child, which has nothing to close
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
            pass  # a child that was forked inside the `with` block has nothing to close


@contextmanager
def _sequenced_transaction(connection: sqlite3.Connection, mark: HighWaterMark) -> Iterator[None]:
    """Run the block in a transaction that also increments the store's sequence number.

    Use this when truncating the log's tail, so that the high-water mark still moves forward.
    """
    connection.execute("BEGIN IMMEDIATE")
    yield
    connection.execute(_UPSERT_KEY, _key_row(*SEQUENCE_KEY, mark.position.sequence + 1))
    position = read_position(connection)
    connection.execute("COMMIT")
    mark.advance(position)


def _clamp_index(index: int) -> int:
    """Clamp `index` to the range from -1 to 2**63 - 1, so that it fits an SQLite integer.

    No entry is stored at either bound.
    """
    return min(max(index, -1), 2**63 - 1)


def _key_row(kind: str, key: bytes, value: bytes | int) -> tuple[str, bytes, bytes | int, int]:
    return kind, key, value, key_checksum(kind, key, value)


def _append(
    connection: sqlite3.Connection, rows: Sequence[Sequence[Log]], commit_index: int
) -> int:
    """Insert the batches in `rows`, and return their encoded size in bytes.

    A nonzero `commit_index` is stored with them, capped at the last inserted index.
    """
    size = sum([batches.insert(connection, row) for row in rows])
    if commit_index and rows:
        index = min(commit_index, max(row[-1].index for row in rows))
        connection.execute(_UPSERT_KEY, _key_row(*_COMMIT_INDEX_KEY, index))
    return size


def _estimate_deletion_bytes(entries: int) -> int:
    """Estimate the WAL bytes written by deleting `entries` entries. Freed pages are not written."""
    return (4 + entries // 16) * _WAL_FRAME_BYTES
