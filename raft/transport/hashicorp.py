"""The wire protocol of hashicorp/raft 1.8.0, which lets a server join a cluster of Go servers.

    transport = HashicorpTransport("10.0.0.4:7000", unprotected=True)

See docs/interop.md for how to add a server to such a cluster. The protocol has no handshake, so it
neither authenticates peers nor checks cluster ids. Prefer the native protocol (`TCPTransport`) when
all servers use this library.
"""

from typing import Any

from msgpack import OutOfData, Unpacker
from msgpack.exceptions import BufferFull, UnpackException

from raft.errors import (
    ConnectionLostError,
    ProtocolError,
    RemoteError,
    SnapshotError,
    TransportError,
    WrongServerError,
)
from raft.interfaces import ServerAddressProvider
from raft.logs import get_logger
from raft.messages import (
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    Response,
    RPCHeader,
    SnapshotReader,
)
from raft.runtime import THREADS, Deadline, Runtime
from raft.status.findings import Finding, Kind
from raft.transport.connection import (
    MAX_FRAME,
    MAX_IDLE_BUFFER_BYTES,
    MIN_PROGRESS_BYTES,
    Connection,
)
from raft.transport.delivery import Identity, check_authenticated_id, describe
from raft.transport.hashicorp_codec import (
    decode_request,
    decode_response,
    encode_error,
    encode_request,
    encode_response,
)
from raft.transport.network import (
    DEFAULT_MAX_INBOUND,
    DEFAULT_MAX_POOL,
    DEFAULT_TIMEOUT,
    NetworkTransport,
)
from raft.transport.snapshot_stream import CHUNK_SIZE, Wire
from raft.transport.stream import Stream
from raft.transport.tcp import TCPStreamLayer, is_loopback
from raft.types import ServerAddress, ServerID, sanitize_for_log

logger = get_logger(__name__)

_MAX_LISTS = 16  # maximum lists per message; a valid message has at most one, its entries
_MAX_ITEMS = 16 * 1024  # maximum items per list or map; hashicorp/raft sends up to 1,024 entries
# The wait for an InstallSnapshot response is one timeout for every this many bytes of snapshot.
_SNAPSHOT_BYTES_PER_TIMEOUT = 256 * 1024


class _ListLimiter:
    """Limits the number of lists in a message, since a tiny encoded list takes far more memory.

    This is a separate object so that the unpacker's hook does not refer to the connection. Without
    that reference cycle, a closed connection and its buffers are freed immediately.
    """

    def __init__(self) -> None:
        self.count = 0

    def add(self, items: list[Any]) -> list[Any]:
        """Count a decoded list and return it. Raise `ProtocolError` if there are too many."""
        self.count += 1
        if self.count > _MAX_LISTS:
            raise ProtocolError("a message has too many lists")
        return items


class HashicorpConnection(Connection):
    """A connection that speaks the msgpack protocol of hashicorp/raft."""

    def __init__(self, stream: Stream, runtime: Runtime) -> None:
        super().__init__(stream, runtime)
        self._list_limiter = _ListLimiter()
        self._expected_id: ServerID = ""
        self._incoming: _IncomingSnapshot | None = None
        self._reset_unpacker()

    def _reset_unpacker(self) -> None:
        """Create a new unpacker. This is the only way to shrink an unpacker's buffer."""
        self._unpacker = Unpacker(
            raw=True,
            read_size=len(self._buffer),  # initial size of the unpacker's internal buffer
            max_buffer_size=MAX_FRAME,
            max_array_len=_MAX_ITEMS,
            max_map_len=_MAX_ITEMS,
            list_hook=self._list_limiter.add,
        )
        self._bytes_fed = 0  # total bytes fed to the unpacker
        self._last_message_size = 0  # size of the most recent request, in bytes
        self._is_oversized = (
            False  # True if a large request has left the unpacker's buffer oversized
        )

    # ---- connection setup (the protocol has no handshake) ----

    def client_handshake(self, _: Identity, wanted: ServerID, timeout: float, *__: Any) -> None:
        """Set up an outbound stream. The peer's server id is checked in each response instead."""
        self._expected_id = wanted
        check_authenticated_id(self.stream.secure(timeout), wanted, self.stream.peer)

    def server_handshake(self, _: Identity, timeout: float, *__: Any) -> None:
        """Set up an inbound stream. No greeting is exchanged."""
        self.authenticated_ids = self.stream.secure(timeout)

    def check_caller(self, cluster_id: str | None) -> None:
        """Accept every caller, because this protocol does not carry a cluster id."""

    # ---- messages ----

    def send_message(self, message: Request | Response, timeout: float | None) -> None:
        """Send a request or a response. Unread snapshot data is drained before a response."""
        if isinstance(message, Request):
            self.send_data(encode_request(message), timeout=timeout)
        else:
            self._drain_snapshot()
            self.send_data(encode_response(message), timeout=timeout)

    def send_error(self, error: BaseException, timeout: float | None) -> None:
        """Send an error response, after draining any unread snapshot data."""
        self._drain_snapshot()
        self.send_data(encode_error(describe(error)), timeout=timeout)

    def send_keepalive(self, timeout: float | None) -> None:
        """Do nothing. This protocol scales the timeout by snapshot size and has no keepalives."""

    def receive_request(self, timeout: float | None) -> Request:
        """Receive and decode the next request from the dialing peer."""
        self._is_oversized |= self._last_message_size > MAX_IDLE_BUFFER_BYTES
        if self._is_oversized and not self.buffered_bytes():
            self._reset_unpacker()
        before = self._unpacker.tell()
        (code,) = self.read_raw(1, timeout)
        value = self._receive_value(timeout)
        self._last_message_size = self._unpacker.tell() - before
        return decode_request(code, value)

    def receive_response[R: Response](self, kind: type[R], timeout: float | None) -> R:
        """Receive and decode a response of type `kind`. Raise the peer's error, if any."""
        error, value = self._receive_value(timeout), self._receive_value(timeout)
        if not isinstance(error, bytes | None):
            raise ProtocolError(f"{self.stream.peer} sent an error that is not a string")
        if error:
            raise RemoteError(sanitize_for_log(error.decode(errors="replace")))
        response = decode_response(kind, value)
        sender = response.header.id
        if self._expected_id and sender not in ("", self._expected_id):
            raise WrongServerError(
                f"server {sender} answers at {self.stream.peer}, where {self._expected_id} was"
                " expected."
                " Correct the address"
            )
        return response

    def _receive_value(self, timeout: float | None) -> Any:
        self._list_limiter.count = 0
        deadline, begin = Deadline(self._runtime, timeout), self._bytes_fed
        while True:
            try:
                return self._unpacker.unpack()
            except OutOfData:
                # Restart the timeout while a large value makes progress.
                if self._bytes_fed - begin >= MIN_PROGRESS_BYTES:
                    deadline, begin = Deadline(self._runtime, timeout), self._bytes_fed
                self._feed(deadline.remaining())
            except (UnpackException, ValueError) as error:
                raise ProtocolError(f"{self.stream.peer} sent invalid msgpack: {error}") from error

    # ---- raw bytes ----

    def expect_snapshot(self, incoming: _IncomingSnapshot) -> None:
        """Register an incoming snapshot, whose data must be drained before the response is sent."""
        self._incoming = incoming

    def _drain_snapshot(self) -> None:
        incoming, self._incoming = self._incoming, None
        while incoming is not None and incoming.skip():
            pass

    def read_raw(self, size: int, timeout: float | None) -> bytes:
        """Receive and return `min(size, PART)` raw bytes."""
        deadline, missing = Deadline(self._runtime, timeout), min(size, MIN_PROGRESS_BYTES)
        pieces = []
        while missing:
            # Read only what is buffered. The pure-Python msgpack fallback raises on a short read.
            pieces.append(bytes(self._unpacker.read_bytes(min(missing, self.buffered_bytes()))))
            missing -= len(pieces[-1])
            if missing:
                self._feed(deadline.remaining())
        return b"".join(pieces)

    def _feed(self, timeout: float | None) -> None:
        count = self.stream.receive_into(self._buffer, timeout)
        if not count:
            raise ConnectionLostError(f"{self.stream.peer} closed the connection")
        try:
            self._unpacker.feed(self._buffer[:count])
        except BufferFull as error:
            raise ProtocolError(f"a message from {self.stream.peer} is too large") from error
        self._bytes_fed += count
        self.on_buffer_growth()

    def buffered_bytes(self) -> int:
        """Return the number of bytes received but not yet consumed. Thread-safe."""
        return int(self._bytes_fed - self._unpacker.tell())

    def memory_usage(self) -> int:
        """Return the bytes used by buffered input and the most recent request. Thread-safe."""
        return self.buffered_bytes() + self._last_message_size

    def has_input(self) -> bool:
        """Return True if data or EOF is ready to be read. Does not block."""
        return self.buffered_bytes() > 0 or self.stream.wait_readable(0)

    def await_input(self, timeout: float | None) -> bool:
        """Wait for the first bytes of the next message. Return False on EOF."""
        if self.buffered_bytes():
            return True
        try:
            self._feed(timeout)
        except ConnectionLostError:
            return False
        return True


class _IncomingSnapshot:
    """Reads the snapshot data that follows an InstallSnapshot request as raw, unframed bytes."""

    def __init__(self, connection: HashicorpConnection, size: int, timeout: float) -> None:
        self.progress = 0
        self.error: TransportError | None = None
        self._connection = connection
        self._size = size
        self._timeout = timeout
        self._is_detached = False
        connection.expect_snapshot(self)

    @property
    def is_complete(self) -> bool:
        """True once the entire snapshot has been received."""
        return self.progress == self._size

    def read(self, size: int = -1, /) -> bytes:
        """Read `size` bytes, or fewer at the end. Raise `RPCTimeoutError` if the sender stalls."""
        if self._is_detached:
            raise TransportError("cannot read the snapshot after its request has been answered")
        pieces = []
        left = self._size - self.progress if size < 0 else min(size, self._size - self.progress)
        while left:
            pieces.append(self._read_chunk(left))
            left -= len(pieces[-1])
        return b"".join(pieces)

    def _read_chunk(self, size: int) -> bytes:
        try:
            piece = self._connection.read_raw(min(size, CHUNK_SIZE), self._timeout)
        except TransportError as error:
            self.error = error
            raise
        self.progress += len(piece)
        return piece

    def skip(self) -> bool:
        """Read and discard part of the remaining data. Return True if more remains."""
        if not self.is_complete:
            self._read_chunk(self._size - self.progress)
        return not self.is_complete

    def close(self) -> None:
        """Do nothing. The stream ends when the InstallSnapshot request is answered."""

    def detach(self) -> None:
        """Reject further reads, because the InstallSnapshot request has been answered."""
        self._is_detached = True


def _send_snapshot(
    connection: Connection,
    request: InstallSnapshotRequest,
    reader: SnapshotReader,
    timeout: float,
    _: Runtime,
) -> InstallSnapshotResponse:
    """Send a snapshot and wait for the response, scaling the timeout as hashicorp/raft does."""
    connection.send_message(request, timeout)
    left = request.size
    while chunk := reader.read(CHUNK_SIZE):
        left -= len(chunk)
        if left < 0:
            break
        connection.send_data(chunk, timeout=timeout)
    if left:
        raise SnapshotError(
            f"snapshot data does not match its declared size of {request.size} bytes"
        )
    response_timeout = timeout * max(1, request.size // _SNAPSHOT_BYTES_PER_TIMEOUT)
    return connection.receive_response(InstallSnapshotResponse, response_timeout)


def _receive_snapshot(connection: Connection, size: int, timeout: float) -> _IncomingSnapshot:
    assert isinstance(connection, HashicorpConnection)
    return _IncomingSnapshot(connection, size, timeout)


HASHICORP_WIRE = Wire(HashicorpConnection, _send_snapshot, _receive_snapshot)


class _HashicorpStreamLayer(TCPStreamLayer):
    # This protocol has no handshake, so it could not notice that a server of another cluster has
    # taken over the IP address of a deleted name.
    _forgets_deleted_names = True

    def _check_protection(self, host: str) -> None:
        """Only warn outside loopback, because this protocol cannot have a secret."""
        if not is_loopback(host):
            self._finding = Finding(
                Kind.SETTINGS,
                f"Any machine that reaches {self._local_addr} can read, change and erase all data,"
                " because plain TCP does not authenticate peers.",
                steps=[
                    "Once no Go server is left, use TLSTransport, or TCPTransport with secret=...",
                    "If only the servers are on that network, pass unprotected=True.",
                ],
            )
            self.doubt = str(self._finding)
            logger.warning("%s", self.doubt)


class HashicorpTransport(NetworkTransport):
    """A transport for clusters that include Go servers. See `TCPTransport` for the arguments.

    The address must match the cluster configuration exactly, because Go servers compare addresses
    as strings. `Raft.call` and `Raft.read_barrier` work only on the leader. It has no `secret`, so
    outside loopback it logs a warning, unless `unprotected` is True.

    The protocol has further limits:

    - `read_barrier(lease=True)` always contacts the other servers, because there are no leases.
    - `raft config set-all` changes only the leader. Run `raft config set` on the other hosts.
    - A server that has been away for a long time may need ten seconds to accept a leader that it
      does not know.
    - The timestamp of an entry loses its time zone, but denotes the same instant.
    """

    # Setting an inherited method to None tells the node that the feature is unsupported.
    identify = None  # type: ignore[assignment]  # Go servers have no handshake
    forward = None  # type: ignore[assignment]  # Go servers do not accept forwarded commands
    read_index = None  # type: ignore[assignment]  # Go servers do not serve read index requests
    change_settings = None  # type: ignore[assignment]  # Go servers would close the connection

    def __init__(
        self,
        bind: ServerAddress,
        advertise: ServerAddress | None = None,
        timeout: float = DEFAULT_TIMEOUT,
        max_pool: int = DEFAULT_MAX_POOL,
        server_address_provider: ServerAddressProvider | None = None,
        runtime: Runtime = THREADS,
        *,
        max_inbound: int = DEFAULT_MAX_INBOUND,
        bind_timeout: float = 0.0,
        unprotected: bool = False,
    ) -> None:
        super().__init__(
            _HashicorpStreamLayer(bind, advertise, runtime, bind_timeout, unprotected=unprotected),
            timeout=timeout,
            max_pool=max_pool,
            server_address_provider=server_address_provider,
            max_inbound=max_inbound,
            runtime=runtime,
            wire=HASHICORP_WIRE,
        )

    def request_pre_vote(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: RequestPreVoteRequest,
        timeout: float | None = None,
    ) -> RequestPreVoteResponse:
        """Send a pre-vote RPC. A peer that does not support pre-votes counts as granting it."""
        try:
            return super().request_pre_vote(server_id, address, request, timeout)
        except RemoteError as error:
            if "unexpected command" not in str(error):  # Go's errors are only text
                raise
            return RequestPreVoteResponse(RPCHeader(server_id, address), request.term, True)
