"""Keeps the write-ahead log of the state short, and lets the files shrink with the data."""

import os
import time

from raft.logs import get_logger
from raft.runtime import THREADS
from raftsqlite.fsm.handles import BUSY_TIMEOUT, Handle
from raftsqlite.fsm.schema import TAG

CHECKPOINT_BYTES = 4 << 20  # also the size to which SQLite truncates the log when it restarts it
_RESTART_BYTES = 32 << 20
_RESTART_TIMEOUT = 0.25  # seconds for which commands pause so that short readers can finish
_POLL_INTERVAL = 0.002
_SHRINK_BYTES = 1 << 20  # the files are truncated at once when the data has shrunk by this much
_SHRINK_RETRY_INTERVAL = 10.0  # seconds without another pause, after a reader has outlasted one

_log = get_logger(__name__)


class Checkpointer:
    """Checkpoints between transactions, on the state machine's thread.

    SQLite restarts the log only at a moment when no reader uses it. With overlapping readers, that
    moment never comes unless the writer pauses. A reader that outlasts the pause keeps the log
    growing, and the next pause comes when the log has doubled.
    """

    def __init__(self) -> None:
        self._restart_at = _RESTART_BYTES
        self._peak_bytes = 0  # the largest size of the database since the files were truncated
        self._next_shrink_at = 0.0  # set while a reader has kept the files from being truncated

    def shrink_if_due(self, handle: Handle, freed_pages: int) -> None:
        """Truncate the files if commits have freed enough, because no later command may come."""
        if not freed_pages and not self._next_shrink_at:
            return
        (page_size,), (pages,) = _pragma(handle, "page_size") + _pragma(handle, "page_count")
        size = pages * page_size
        self._peak_bytes = max(self._peak_bytes, size + freed_pages * page_size)
        if self._peak_bytes - size >= _SHRINK_BYTES and THREADS.monotonic() >= self._next_shrink_at:
            if _restart(handle, "TRUNCATE"):
                self._peak_bytes, self._next_shrink_at = size, 0.0
            else:
                self._next_shrink_at = THREADS.monotonic() + _SHRINK_RETRY_INTERVAL

    def checkpoint_if_due(self, handle: Handle) -> None:
        """Copy the log into the database if it is long enough."""
        size = os.stat(f"{handle.path}-wal").st_size
        if size <= CHECKPOINT_BYTES:
            self._restart_at = _RESTART_BYTES
        elif size < self._restart_at:
            checkpoint(handle)
        elif not _restart(handle, "RESTART"):
            self._restart_at = 2 * size
            _log.info(
                "a long reader or a snapshot keeps the write-ahead log growing path=%s bytes=%d",
                handle.path,
                size,
            )


def checkpoint(handle: Handle) -> range:
    """Checkpoint without waiting, and return the numbers of the frames that were not copied."""
    ((is_busy, total, copied),) = _pragma(handle, "wal_checkpoint(PASSIVE)")
    if is_busy:  # another program is checkpointing, so the numbers are unknown
        return range(-1, 0)
    return range(copied + 1, total + 1)


def _restart(handle: Handle, mode: str) -> bool:
    # Poll, because SQLite's busy handler waits for one lock, which new readers keep sharing.
    deadline = THREADS.monotonic() + _RESTART_TIMEOUT
    _pragma(handle, "busy_timeout=0")
    try:
        while _pragma(handle, f"wal_checkpoint({mode})")[0][0]:
            if THREADS.monotonic() > deadline:
                return False
            time.sleep(_POLL_INTERVAL)
        return True
    finally:
        _pragma(handle, f"busy_timeout={BUSY_TIMEOUT * 1000:.0f}")


def _pragma(handle: Handle, text: str) -> list[tuple[int, ...]]:
    return handle.cursor.execute(f"PRAGMA {text} -- {TAG}").fetchall()
