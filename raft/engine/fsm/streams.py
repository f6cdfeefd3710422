"""Wrappers for snapshot streams that count bytes, limit the read rate, and log progress."""

import io
from typing import Any

from raft.errors import SnapshotError
from raft.logs import Logger
from raft.messages import SnapshotReader
from raft.runtime import Event, Runtime
from raft.types import SnapshotMeta

BUFFER_BYTES = 64 * 1024  # read-ahead buffer, for an FSM that reads its snapshot in small pieces

# Length of the prefix that identifies a snapshot's format. The first read fetches the whole prefix.
_PREFIX_BYTES = 256
# A reader may get this many seconds ahead of the rate limit, so that small reads do not sleep.
_BURST_SECONDS = 0.05
# One read returns at most the data that the rate limit allows in this many seconds, so that the
# receiver sees steady progress.
_MAX_READ_SECONDS = 0.25
# Seconds between two log messages about the progress of a restore.
_PROGRESS_INTERVAL = 10.0


class CountingReader:
    """A reader that counts bytes and limits reading to `rate` bytes per second (0: unlimited).

    Once `stopped` is set, `read` raises `SnapshotError`, which aborts the transfer. An FSM can get
    the underlying stream from `wrapped()`.
    """

    def __init__(
        self, runtime: Runtime, reader: SnapshotReader, *, rate: int = 0, stopped: Event
    ) -> None:
        self._runtime = runtime
        self._reader = reader
        self._rate = rate
        self._stopped = stopped
        self._started_at = runtime.monotonic()
        self._count = 0

    def count(self) -> int:
        """Return how many bytes have been read."""
        return self._count

    def wrapped(self) -> SnapshotReader:
        """Return the underlying stream."""
        return self._reader

    def read(self, size: int = -1, /) -> bytes:
        """Read up to `size` bytes, first blocking for as long as the rate limit requires."""
        if self._stopped.is_set():
            raise SnapshotError("snapshot transfer was stopped")
        if self._rate:
            due = self._started_at + self._count / self._rate - _BURST_SECONDS
            wait = due - self._runtime.monotonic()
            if wait > 0:
                self._stopped.wait(wait)
            max_size = max(1, int(self._rate * _MAX_READ_SECONDS))
            size = min(size, max_size) if size >= 0 else max_size
        data = self._reader.read(size)
        self._count += len(data)
        return data

    def close(self) -> None:
        """Close the underlying stream."""
        self._reader.close()


class RestoreReader(io.BufferedReader):
    """The buffered file object that `FSM.restore` reads, usable with `pickle.load` and the like.

    It logs its progress every ten seconds and when it is closed. `wrapped()` returns the underlying
    stream.
    """

    def __init__(
        self, runtime: Runtime, reader: SnapshotReader, meta: SnapshotMeta, logger: Logger
    ) -> None:
        self._stream = _ProgressStream(runtime, reader, meta, logger)
        super().__init__(self._stream, BUFFER_BYTES)

    @property
    def prefix(self) -> bytes:
        """The first bytes of the snapshot, which identify its format. Empty before any read."""
        return self._stream.prefix

    def count(self) -> int:
        """Return how many bytes have been read from the underlying stream. Thread-safe."""
        return self._stream._count

    def has_failed(self) -> bool:
        """Return True if the underlying stream has raised an error, so the FSM is not at fault."""
        return self._stream.has_failed

    def wrapped(self) -> SnapshotReader:
        """Return the underlying stream."""
        return self._stream._reader


class _ProgressStream(io.RawIOBase):
    def __init__(
        self, runtime: Runtime, reader: SnapshotReader, meta: SnapshotMeta, logger: Logger
    ) -> None:
        self._runtime = runtime
        self._logger = logger
        self._reader = reader
        self._meta = meta
        self._count = 0
        self.prefix = b""
        self.has_failed = False
        self._report_at = runtime.monotonic() + _PROGRESS_INTERVAL

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        # Cap the read size. Larger reads allocate fresh memory from the OS each time, which is five
        # times slower.
        view = memoryview(buffer)[:BUFFER_BYTES]
        data = self._read(len(view))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return self._read(-1)

    def close(self) -> None:
        """Log the final progress and close the underlying stream. Idempotent."""
        if not self.closed:
            self._log_progress()
            self._reader.close()
        super().close()

    def _read(self, size: int) -> bytes:
        self.has_failed = True
        data = self._reader.read(size)
        if not self._count:
            while 0 < len(data) < min(size, _PREFIX_BYTES):
                if not (more := self._reader.read(size - len(data))):
                    break
                data += more
            self.prefix = data[:_PREFIX_BYTES]
        self.has_failed = False
        self._count += len(data)
        if self._runtime.monotonic() >= self._report_at:
            self._log_progress()
        return data

    def _log_progress(self) -> None:
        self._report_at = self._runtime.monotonic() + _PROGRESS_INTERVAL
        size = self._meta.size
        self._logger.info(
            "snapshot restore progress id=%s read_bytes=%d size=%d percent_complete=%.2f%%",
            self._meta.id,
            self._count,
            size,
            100 * self._count / size if size else 100,
        )
