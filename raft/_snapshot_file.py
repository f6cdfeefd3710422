"""The binary file that `FSMSnapshot.persist` writes, on a node, behind a wrapper and in tests."""

import gc
import io
import sys
from contextlib import suppress
from typing import Any

from raft.interfaces import FSMSnapshot, SnapshotSink

_CHUNK_BYTES = 256 * 1024  # a large array is copied in pieces of this size


def write_view(view: FSMSnapshot, sink: SnapshotSink) -> None:
    """Call `view.persist` with a binary file that appends to `sink`, and starts at position 0.

    Raises the error of a failed write, even if `persist` or a finalizer has swallowed it.
    """
    file = sink if isinstance(sink, _SnapshotFile) else _SnapshotFile(sink)
    # `restore` does not see a wrapper's prefix, so offsets from `tell` must not include it.
    prefix_size, file.position = file.position, 0
    references = sys.getrefcount(file)
    try:
        view.persist(file)
        if sys.getrefcount(file) > references:
            _flush_wrappers(file)
        if file.failure is not None:
            raise file.failure
    finally:
        file.position += prefix_size
        if file is not sink:
            io.BufferedIOBase.close(file)


def _flush_wrappers(file: object) -> None:
    """Flush the buffers around `file` that `persist` has kept alive. This scans the whole heap."""
    for each in gc.get_referrers(file):
        if isinstance(each, io.TextIOWrapper | io.BufferedWriter):
            _flush_wrappers(each)
            with suppress(ValueError):  # it is closed already
                each.flush()


class _SnapshotFile(io.BufferedIOBase):
    """Passes each write on to a sink at once, as `bytes`.

    An `io.BufferedWriter` would hide the progress of a slow `persist`, which a clean stop waits
    for. NumPy 1.24 would also expect it to have a file descriptor.
    """

    __slots__ = ("_sink", "failure", "position")

    def __init__(self, sink: SnapshotSink) -> None:
        self._sink = sink
        self.position = 0
        self.failure: BaseException | None = None

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self.position

    def write(self, data: Any, /) -> int:
        if self.closed:
            raise ValueError("the snapshot is closed: write all of it before `persist` returns")
        if type(data) is not bytes:
            with memoryview(data) as view:
                for start in range(0, view.nbytes, _CHUNK_BYTES):
                    self.write(bytes(view.cast("B")[start : start + _CHUNK_BYTES]))
                return view.nbytes
        try:
            self._sink.write(data)
        except BaseException as error:
            self.failure = error
            raise
        self.position += len(data)
        return len(data)

    def close(self) -> None:
        """Leave it to the sink. A node's sink stays open, so a wrapper can append to it."""
        if not self.closed:
            self._sink.close()

    def cancel(self) -> None:
        self._sink.cancel()

    def id(self) -> str:
        return self._sink.id()
