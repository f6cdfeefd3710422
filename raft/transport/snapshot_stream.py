"""Snapshot transfer over one connection (§7): the request, data chunks, then an end frame.

The timeout applies to each chunk, not to the whole transfer. A receiver that does not need the
snapshot may respond before it has read all of it, so the sender checks for a response between
chunks.

After the last chunk, the receiver must make the snapshot durable, which can take a long time. It
sends keepalives in the meantime, so that the sender can wait for a slow disk and still detect a
dead peer within seconds.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from raft.codec import decode_message
from raft.errors import (
    ProtocolError,
    RPCTimeoutError,
    SnapshotError,
    TransportError,
)
from raft.messages import InstallSnapshotRequest, InstallSnapshotResponse, SnapshotReader
from raft.runtime import Deadline, Runtime
from raft.transport.connection import (
    CHUNK_FRAME,
    END_FRAME,
    KEEPALIVE_FRAME,
    Connection,
)
from raft.transport.stream import Stream

# Snapshot chunk size in bytes: enough for full throughput, yet cheap to buffer.
CHUNK_SIZE = 256 * 1024
KEEPALIVE_INTERVAL = 1.0  # seconds between keepalives while a snapshot is being installed
# Minimum seconds to wait for a keepalive. A shorter timeout could mistake a brief stall for a dead
# peer.
_KEEPALIVE_TIMEOUT = 3 * KEEPALIVE_INTERVAL
_INSTALL_TIMEOUT = 600.0  # seconds to wait for the final response, even if keepalives keep arriving


def send_snapshot(
    connection: Connection,
    request: InstallSnapshotRequest,
    reader: SnapshotReader,
    timeout: float,
    runtime: Runtime,
) -> tuple[int, bytes]:
    """Send a snapshot and return the response frame. Exceptions from `reader` propagate."""
    connection.send_message(request, timeout)
    left = request.size
    while True:
        chunk = reader.read(CHUNK_SIZE)
        if len(chunk) > left:
            raise SnapshotError(f"snapshot is longer than its size of {request.size} bytes")
        response = _poll_early_response(connection, timeout)
        if response is not None:
            return response
        if not chunk:
            break
        connection.send(CHUNK_FRAME, chunk, timeout)
        left -= len(chunk)
    if left:
        raise SnapshotError(
            f"snapshot ended {left} bytes short of its declared size of {request.size} bytes"
        )
    connection.send(END_FRAME, b"", timeout)
    return _await_final_response(connection, timeout, runtime)


def _poll_early_response(connection: Connection, timeout: float) -> tuple[int, bytes] | None:
    while connection.has_input():
        frame = connection.receive(timeout, is_response=True)
        if frame[0] != KEEPALIVE_FRAME:
            return frame
    return None


def _await_final_response(
    connection: Connection, timeout: float, runtime: Runtime
) -> tuple[int, bytes]:
    limit = Deadline(runtime, max(timeout, _INSTALL_TIMEOUT))
    while not limit.is_over():
        frame = connection.receive(max(timeout, _KEEPALIVE_TIMEOUT), is_response=True)
        if frame[0] != KEEPALIVE_FRAME:
            return frame
    raise RPCTimeoutError(f"{connection.stream.peer} did not finish installing the snapshot")


class SnapshotStream:
    """Reads an incoming snapshot from chunk frames. Any thread may read, but only one at a time.

    The last byte is returned only after the end frame has arrived. A reader that has received
    `size` bytes therefore knows that the stream had exactly that length.
    """

    def __init__(self, connection: Connection, size: int, timeout: float) -> None:
        self.progress = 0
        """Number of snapshot bytes received so far."""
        self.is_complete = False
        """True once the end frame has arrived and the connection can carry another request."""
        self.error: TransportError | None = None
        self._connection = connection
        self._size = size
        self._timeout = timeout
        self._unread = b""  # unread part of the current chunk
        self._detached = False

    def read(self, size: int = -1, /) -> bytes:
        """Read `size` bytes, or fewer at the end. Raise `RPCTimeoutError` if the sender stalls."""
        if self._detached:
            raise TransportError("cannot read the snapshot after its request has been answered")
        if self.error is not None:
            raise self.error
        try:
            return self._read(size)
        except TransportError as exc:
            self.error = exc  # the connection is out of sync, so all later reads must fail too
            raise

    def close(self) -> None:
        """Do nothing. The stream ends when the InstallSnapshot request is answered."""

    def detach(self) -> None:
        """Reject further reads, because the InstallSnapshot request has been answered."""
        self._detached = True

    def _read(self, size: int) -> bytes:
        pieces: list[bytes] = []
        wanted = size
        while size < 0 or wanted > 0:
            if not self._unread and not self._next_chunk():
                break
            piece = self._unread if size < 0 else self._unread[:wanted]
            self._unread = self._unread[len(piece) :]
            wanted -= len(piece)
            pieces.append(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def _next_chunk(self) -> bool:
        """Receive the next chunk, and the end frame after the last one. Return False at the end."""
        if self.is_complete:
            return False
        if self.progress < self._size:
            self._unread = self._receive(CHUNK_FRAME)
            self.progress += len(self._unread)
            if not self._unread or self.progress > self._size:
                raise ProtocolError("a snapshot chunk is empty or exceeds the declared size")
        if self.progress == self._size:
            self._receive(END_FRAME)
            self.is_complete = True
        return bool(self._unread)

    def _receive(self, wanted: int) -> bytes:
        code, payload = self._connection.receive(self._timeout)
        if code == wanted:
            return payload
        if code == END_FRAME:
            raise ProtocolError(f"snapshot ended at {self.progress} of {self._size} bytes")
        if code == CHUNK_FRAME:
            raise ProtocolError(f"snapshot is longer than its size of {self._size} bytes")
        raise ProtocolError(f"unexpected frame of type {code} during a snapshot transfer")


# ---- wire protocol interface ----


class IncomingSnapshot(SnapshotReader, Protocol):
    """Interface for reading a snapshot from a peer. `SnapshotStream` is the native version."""

    progress: int
    error: TransportError | None

    @property
    def is_complete(self) -> bool: ...

    def detach(self) -> None: ...


class Wire(NamedTuple):
    """A wire protocol: the functions that create a connection and send or receive a snapshot."""

    connect: Callable[[Stream, Runtime], Connection]
    send_snapshot: Callable[
        [Connection, InstallSnapshotRequest, SnapshotReader, float, Runtime],
        InstallSnapshotResponse,
    ]
    receive_snapshot: Callable[[Connection, int, float], IncomingSnapshot]


def _send(
    connection: Connection,
    request: InstallSnapshotRequest,
    reader: SnapshotReader,
    timeout: float,
    runtime: Runtime,
) -> InstallSnapshotResponse:
    response = decode_message(*send_snapshot(connection, request, reader, timeout, runtime))
    if not isinstance(response, InstallSnapshotResponse):
        raise ProtocolError(f"expected an InstallSnapshotResponse, got {type(response).__name__}")
    return response


NATIVE_WIRE = Wire(Connection, _send, SnapshotStream)
"""This library's own wire protocol, as opposed to that of hashicorp/raft."""
