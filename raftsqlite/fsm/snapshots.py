"""Writes and reads snapshots. A snapshot is an ordinary SQLite database file.

It is streamed from the live files, without a scratch copy. While a read transaction is open, SQLite
checkpoints no later change into the database file, and does not overwrite the frames of the
write-ahead log that the transaction needs. See https://www.sqlite.org/fileformat2.html#walformat.
"""

import os
import sqlite3
import struct
from array import array
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import BinaryIO

from raft.errors import SnapshotError
from raft.interfaces import SnapshotSink
from raft.util import system
from raft.util.files import open_file
from raft.util.system import sync
from raftsqlite.fsm import schema
from raftsqlite.fsm.folder import MOVE_ADVICE
from raftsqlite.fsm.handles import Handle, open_view

_MAGIC = b"SQLite format 3\0"
_CHUNK_BYTES = 1 << 20  # a multiple of every page size
# A restore syncs this often, because one large sync would delay the syncs of the Raft log.
_SYNC_BYTES = 32 << 20
_WAL_HEADER = struct.Struct(">16x8s8x")  # the salt, which changes when the log restarts
_FRAME_HEADER = struct.Struct(">I4x8s8x")  # the page number and the salt
_CONTENT_CODES = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_TOOBIG, sqlite3.SQLITE_CORRUPT_VTAB)


class StateSnapshot:
    """The state at the moment of construction, at which no write may be in progress.

    `frames` are the frames of the write-ahead log that readers kept from being checkpointed.
    """

    def __init__(self, path: Path, frames: range) -> None:
        if frames.start < 0:
            raise SnapshotError(f"another program is checkpointing {path}. Only the node may write")
        self._path, self._frames = path, frames
        with ExitStack() as stack:
            view = self._view = stack.enter_context(closing(open_view(path)))
            with view.lock:
                ((self._page_size,),) = view.cursor.execute("PRAGMA page_size").fetchall()
                ((self._page_count,),) = view.cursor.execute("PRAGMA page_count").fetchall()
            self._file = view.descriptor()
            if frames:
                self._wal = open_file(f"{path}-wal")  # SQLite has no locks on this file
                stack.callback(os.close, self._wal)
                (self._salt,) = _WAL_HEADER.unpack(system.pread(self._wal, _WAL_HEADER.size, 0))
            self._resources = stack.pop_all()

    def persist(self, sink: SnapshotSink) -> None:
        """Write the database file, with its outdated pages replaced from the write-ahead log.

        Raises `SnapshotError` if a restore would refuse the file, so that it replaces no good copy.
        """
        self._check_view()
        size = self._page_size
        newest_frames = array("I", [0]) * self._page_count
        for frame in self._frames:
            page, _ = self._read_frame(frame, 0)
            if page <= self._page_count:
                newest_frames[page - 1] = frame
        for first in range(0, self._page_count, _CHUNK_BYTES // size):
            frames = newest_frames[first : first + _CHUNK_BYTES // size]
            chunk = bytearray(len(frames) * size)
            length = system.pread_into(self._file, chunk, first * size)
            for place, frame in enumerate(frames):
                if frame:
                    chunk[place * size : (place + 1) * size] = self._read_frame(frame, size)[1]
                elif (place + 1) * size > length and not self._frames:
                    raise SnapshotError(f"{self._path} is shorter than its header says")
            sink.write(bytes(chunk))
        self.release()  # lets checkpoints continue while the sink is synced

    def release(self) -> None:
        """End the read transaction."""
        self._resources.close()

    def _check_view(self) -> None:
        with self._view.lock:
            damage = _find_damage(self._view.cursor)
        if damage is not None:
            advice = MOVE_ADVICE.format(folder=self._path.parent)
            raise SnapshotError(f"{self._path} is corrupt: {damage}. {advice}")

    def _read_frame(self, frame: int, size: int) -> tuple[int, bytes]:
        """Return the number of the page in `frame`, and the first `size` bytes of that page."""
        offset = _WAL_HEADER.size + (frame - 1) * (_FRAME_HEADER.size + self._page_size)
        data = system.pread(self._wal, _FRAME_HEADER.size + size, offset)
        if len(data) == _FRAME_HEADER.size + size:
            page, salt = _FRAME_HEADER.unpack_from(data)
            if salt == self._salt:
                return page, data[_FRAME_HEADER.size :]
        raise SnapshotError(f"another program has changed {self._path}-wal during the snapshot")


def receive_snapshot(reader: BinaryIO, path: Path, fingerprints: Sequence[str]) -> None:
    """Durably write a snapshot to `path`. Raise `SnapshotError` unless it is an intact state."""
    if reader.read(len(_MAGIC)) != _MAGIC:
        raise _not_a_state("it is not a SQLite database")
    with open(open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
        unsynced = file.write(_MAGIC)
        while chunk := reader.read(_CHUNK_BYTES):
            unsynced += file.write(chunk)
            if unsynced >= _SYNC_BYTES:
                sync(file.fileno())
                unsynced = 0
        file.flush()
        sync(file.fileno())
    with closing(Handle(path, writable=True)) as handle, handle.lock:
        try:
            _check(handle, fingerprints)
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            if _is_unusable(error):
                raise _not_a_state(f"it is damaged ({error})") from error
            raise
        # The results belong to the log of another node. The checkpoint is explicit, because
        # the one at `close` reports no error, and only the database file is renamed.
        handle.cursor.executescript(
            "PRAGMA synchronous=FULL; PRAGMA journal_mode=WAL; DELETE FROM _raft_results;"
            " PRAGMA wal_checkpoint(TRUNCATE)"
        )


def _check(handle: Handle, fingerprints: Sequence[str]) -> None:
    cursor = handle.cursor
    if not schema.is_state(cursor):
        raise _not_a_state("it is a SQLite database that SQLiteFSM did not write")
    schema.check_history(cursor, fingerprints, "the snapshot")
    query = "SELECT page_size * page_count FROM pragma_page_size, pragma_page_count"
    ((expected,),) = cursor.execute(query).fetchall()
    if (size := handle.path.stat().st_size) != expected:
        raise _not_a_state(f"it has {size} bytes instead of {expected}")
    if (damage := _find_damage(cursor)) is not None:
        raise _not_a_state(f"it is damaged ({damage})")


def _find_damage(cursor: sqlite3.Cursor) -> str | None:
    """Return what is wrong with the state, or None."""
    try:
        if not schema.is_state(cursor):
            return "its position in the log cannot be read"
        return find_damaged_page(cursor)
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        if _is_unusable(error):
            return str(error)
        raise


def find_damaged_page(cursor: sqlite3.Cursor) -> str | None:
    """Return the first fault in the file's b-trees, or None. SQLite reads it all, without the GIL.

    After the b-trees, `quick_check` judges the content, which commands may have left in any shape:
    a stale full-text index, or a virtual column that raises for one row. That is not damage.
    """
    cursor.execute("PRAGMA ignore_check_constraints=ON")  # they may call a command's functions
    try:
        ((verdict,),) = cursor.execute("PRAGMA quick_check(1)").fetchall()
    except sqlite3.DatabaseError as error:
        if getattr(error, "sqlite_errorcode", 0) not in _CONTENT_CODES:
            raise
        return None
    return " ".join(verdict.split()) if verdict.startswith("*** in database main ***") else None


def _is_unusable(error: Exception) -> bool:
    """Return True if `error` is caused by the content of the file, and not by this server."""
    return schema.is_damage(error) or getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_ERROR


def _not_a_state(reason: str) -> SnapshotError:
    return SnapshotError(
        f"SQLiteFSM cannot restore this snapshot, because {reason}. The state is unchanged. Restore"
        " a backup of a cluster that uses SQLiteFSM"
    )
