"""Feeds an uploaded backup to `Raft.restore` as it arrives, so that the leader stores it only once.

The restore sees the end of its input only when the client has sent everything and asks for the
restore. Until then the snapshot store has an unfinished snapshot, which any failure discards.
"""

import threading
from collections.abc import Callable

from raft.errors import NotAppliedError, NotLeaderError, OutcomeUnknownError, SnapshotError
from raft.messages import SnapshotReader

_MAX_BUFFERED_BYTES = 1 << 20  # the client waits while this much is not stored yet
# Seconds without new data after which an upload is aborted. It keeps other restores from starting.
_STALL_TIMEOUT = 60.0
_ABORT_TIMEOUT = 2.0  # seconds that `close` waits for the restore to clean up


class RestoreUpload:
    """An upload of `size` bytes, and the thread that runs `restore` on it. Thread-safe.

    The thread starts with the first data. It calls `read`; request threads call the other methods.
    """

    def __init__(self, size: int, restore: Callable[[SnapshotReader], None]) -> None:
        self._size = size
        self.restore = restore
        self._changed = threading.Condition()  # guards the fields below
        self._buffer = bytearray()
        self._received = 0
        self._is_started = self._is_complete = self._is_aborted = self._has_ended = False
        self._error: Exception | None = None

    def write(self, offset: int, data: bytes) -> None:
        """Add a chunk, ignoring bytes that were already received. Blocks while the buffer is full.

        Raises the restore's error if it has failed. Nothing was changed in that case.
        """
        with self._changed:
            if not 0 <= offset <= min(self._received, self._size - len(data)):
                raise SnapshotError(
                    f"cannot write {len(data):,} bytes at offset {offset:,}: the backup has"
                    f" {self._size:,} bytes, and {self._received:,} were received. Retry with a"
                    " file that is not being modified"
                )
            self._start()
            self._changed.wait_for(
                lambda: len(self._buffer) < _MAX_BUFFERED_BYTES or self._has_ended
            )
            self._raise_if_failed_early()
            new = data[self._received - offset :]
            self._buffer += new
            self._received += len(new)
            self._changed.notify_all()

    def finish(self) -> None:
        """Let the restore take effect, and block until it ends. Raises like `Raft.restore`."""
        with self._changed:
            self._raise_if_failed_early()
            self._start()
            self._is_complete = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._has_ended)
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Abort the restore, unless `finish` was called."""
        with self._changed:
            self._is_aborted = not self._is_complete
            self._changed.notify_all()
            # Wait, so that an immediate retry does not find this restore still in progress.
            self._changed.wait_for(lambda: self._has_ended or not self._is_started, _ABORT_TIMEOUT)

    def read(self, size: int = -1, /) -> bytes:
        """Return the next bytes, or b"" after `finish`. Raises `SnapshotError` if aborted."""
        with self._changed:
            if not self._changed.wait_for(
                lambda: self._buffer or self._is_complete or self._is_aborted, _STALL_TIMEOUT
            ):
                self._is_aborted = True
                raise SnapshotError(
                    f"the upload of the backup stalled for {_STALL_TIMEOUT:g} s, so nothing was"
                    " replaced. Start the restore again"
                )
            if self._is_aborted:
                raise SnapshotError("the upload of the backup was aborted, so nothing was replaced")
            data = bytes(self._buffer if size < 0 else self._buffer[:size])
            del self._buffer[: len(data)]
            self._changed.notify_all()
            return data

    def _start(self) -> None:
        if not self._is_started:
            try:
                threading.Thread(target=self._run, name="raft-upload", daemon=True).start()
            except RuntimeError as error:
                raise NotAppliedError(f"the node cannot start a thread: {error}") from None
            self._is_started = True

    def _run(self) -> None:
        failure = None
        try:
            self.restore(self)
        except Exception as error:  # noqa: BLE001 - returned to the client
            failure = error
        with self._changed:
            self._error = failure
            self._has_ended = self._is_aborted = True
            self._changed.notify_all()

    def _raise_if_failed_early(self) -> None:
        # The restore has not seen the end of its input, so its outcome is known. A `NotLeaderError`
        # would get the request forwarded to a server that does not have this upload.
        if isinstance(self._error, NotLeaderError | OutcomeUnknownError):
            raise SnapshotError(
                f"the upload of the backup was interrupted, so nothing was replaced: {self._error}."
                " Start the restore again"
            )
        if self._error is not None:
            raise self._error
