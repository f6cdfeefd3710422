"""The protocol of hashicorp/raft 1.8.0, so that a server can be a member of a Go cluster.

    transport = HashicorpTransport("10.0.0.4:7000", unprotected=True)

docs/interop.md says how to add a server to such a cluster. The protocol has no handshake: nobody
proves who he is, and no cluster id keeps clusters apart. Between servers of this library the
native protocol (`TCPTransport`) is the better one.
"""

from __future__ import annotations

from typing import Any

from msgpack import OutOfData, Unpacker
from msgpack.exceptions import BufferFull, UnpackException

from raft.compat.texts import UNEXPECTED_COMMAND
from raft.errors import (
    ConnectionLostError,
    ProtocolError,
    RemoteError,
    SnapshotError,
    TransportError,
    WrongServerError,
)
from raft.interfaces import ServerAddressProvider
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
from raft.transport.connection import BUFFER_KEPT, MAX_FRAME, PART, Connection, R
from raft.transport.delivery import Identity, check_proof, describe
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
from raft.transport.snapshot_stream import CHUNK, Wire
from raft.transport.stream import Stream
from raft.transport.tcp import TCPStreamLayer
from raft.types import ServerAddress, ServerID, plain

_MOST_LISTS = 16  # in a message; an honest one has a list of entries at most
_MOST_ITEMS = 16 * 1024  # in a list; hashicorp/raft sends up to 1,024 entries
_BYTES_A_TIMEOUT = 256 * 1024  # of a snapshot: for each the receiver has the timeout once more


class _Lists:
    """Bounds how many lists a message has: a few bytes can become much memory.

    It knows nothing of the connection, so that a closed one is freed at once, with what it holds.
    """

    def __init__(self) -> None:
        self.count = 0

    def add(self, items: list[Any]) -> list[Any]:
        """Take note of one more list."""
        self.count += 1
        if self.count > _MOST_LISTS:
            raise ProtocolError("a message has too many lists")
        return items


class HashicorpConnection(Connection):
    """A stream with messages of hashicorp/raft on it."""

    def __init__(self, stream: Stream, runtime: Runtime) -> None:
        super().__init__(stream, runtime)
        self._lists = _Lists()
        self._wanted: ServerID = ""
        self._incoming: _IncomingSnapshot | None = None
        self._begin()

    def _begin(self) -> None:
        """Take a new buffer: the old one never becomes smaller."""
        self._unpacker = Unpacker(
            raw=True,
            read_size=len(self._buffer),  # its own buffer has so many bytes at first
            max_buffer_size=MAX_FRAME,
            max_array_len=_MOST_ITEMS,
            max_map_len=_MOST_ITEMS,
            list_hook=self._lists.add,
        )
        self._fed = 0  # bytes that it was given
        self._taken = 0  # of those, how many the last message had
        self._has_grown = False  # the buffer is larger than it need be between two messages

    # ---- no handshake ----

    def greet(self, _: Identity, wanted: ServerID, timeout: float, *__: Any) -> None:
        """Make the stream ready; who answers is known from each answer."""
        self._wanted = wanted
        check_proof(self.stream.secure(timeout), wanted, self.stream.peer)

    def welcome(self, _: Identity, timeout: float, *__: Any) -> None:
        """Make the stream ready."""
        self.proven = self.stream.secure(timeout)

    def check_caller(self, cluster_id: str | None) -> None:
        """Believe that the caller belongs to this cluster: it cannot say."""

    # ---- messages ----

    def send_message(self, message: Request | Response, timeout: float | None) -> None:
        """Send a request, or an answer once a snapshot that it answers has come completely."""
        if isinstance(message, Request):
            self.send_data(encode_request(message), timeout=timeout)
        else:
            self._drain()
            self.send_data(encode_response(message), timeout=timeout)

    def send_error(self, error: BaseException, timeout: float | None) -> None:
        """Send an error as the answer."""
        self._drain()
        self.send_data(encode_error(describe(error)), timeout=timeout)

    def show_life(self, timeout: float | None) -> None:
        """Say nothing: the sender waits as long as its snapshot is large."""

    def receive_request(self, timeout: float | None) -> Request:
        """Return the next request of the side that dialed."""
        self._has_grown |= self._taken > BUFFER_KEPT
        if self._has_grown and not self.held():
            self._begin()
        before = self._unpacker.tell()
        (code,) = self.take(1, timeout)
        value = self._receive_value(timeout)
        self._taken = self._unpacker.tell() - before
        return decode_request(code, value)

    def receive_response(self, kind: type[R], timeout: float | None) -> R:
        """Return the next answer, read as one of this kind; one that is an error is raised."""
        error, value = self._receive_value(timeout), self._receive_value(timeout)
        if not isinstance(error, bytes | None):
            raise ProtocolError(f"{self.stream.peer} sends an error that is not a string")
        if error:
            raise RemoteError(plain(error.decode(errors="replace")))
        response = decode_response(kind, value)
        sender = response.header.id
        if self._wanted and sender not in ("", self._wanted):
            raise WrongServerError(
                f"server {sender} answers at {self.stream.peer}, where {self._wanted} was expected."
                " Correct the address"
            )
        return response

    def _receive_value(self, timeout: float | None) -> Any:
        self._lists.count = 0
        deadline, begin = Deadline(self._runtime, timeout), self._fed
        while True:
            try:
                return self._unpacker.unpack()
            except OutOfData:
                if self._fed - begin >= PART:  # what is large has the timeout once more
                    deadline, begin = Deadline(self._runtime, timeout), self._fed
                self._feed(deadline.remaining())
            except (UnpackException, ValueError) as error:
                raise ProtocolError(f"{self.stream.peer} sends no msgpack: {error}") from error

    # ---- bytes ----

    def expect_snapshot(self, incoming: _IncomingSnapshot) -> None:
        """Read to its end what follows a request before it is answered."""
        self._incoming = incoming

    def _drain(self) -> None:
        incoming, self._incoming = self._incoming, None
        while incoming is not None and incoming.skip():
            pass

    def take(self, size: int, timeout: float | None) -> bytes:
        """Return the next bytes as they are: so many, or a part of them."""
        deadline, missing = Deadline(self._runtime, timeout), min(size, PART)
        pieces = []
        while missing:
            # No more than there is: msgpack without its C part would raise.
            pieces.append(bytes(self._unpacker.read_bytes(min(missing, self.held()))))
            missing -= len(pieces[-1])
            if missing:
                self._feed(deadline.remaining())
        return b"".join(pieces)

    def _feed(self, timeout: float | None) -> None:
        with memoryview(self._buffer) as view:
            count = self.stream.receive_into(view, timeout)
            if not count:
                raise ConnectionLostError(f"{self.stream.peer} closed the connection")
            try:
                self._unpacker.feed(view[:count])
            except BufferFull as error:
                raise ProtocolError(f"a message of {self.stream.peer} is too large") from error
        self._fed += count
        self.on_growth()

    def held(self) -> int:
        """Return how many bytes have come of what is being received; any thread."""
        return int(self._fed - self._unpacker.tell())

    def memory(self) -> int:
        """Return how many bytes it keeps busy beyond those at rest; any thread."""
        return self.held() + self._taken

    def has_input(self) -> bool:
        """Tell whether bytes, or the end of the stream, are there to be received; does not wait."""
        return self.held() > 0 or self.stream.wait_readable(0)

    def await_input(self, timeout: float | None) -> bool:
        """Wait for the first bytes of the next message; return False when the peer has ended."""
        if self.held():
            return True
        try:
            self._feed(timeout)
        except ConnectionLostError:
            return False
        return True


class _IncomingSnapshot:
    """The bytes of a snapshot, which follow its request without any frame."""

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
        """Whether all has been received."""
        return self.progress == self._size

    def read(self, size: int = -1, /) -> bytes:
        """Return so many bytes, fewer only at the end; a stall raises `RPCTimeoutError`."""
        if self._is_detached:
            raise TransportError("the snapshot's request has been answered: its stream is over")
        pieces = []
        left = self._size - self.progress if size < 0 else min(size, self._size - self.progress)
        while left:
            pieces.append(self._take(left))
            left -= len(pieces[-1])
        return b"".join(pieces)

    def _take(self, size: int) -> bytes:
        try:
            piece = self._connection.take(min(size, CHUNK), self._timeout)
        except TransportError as error:
            self.error = error
            raise
        self.progress += len(piece)
        return piece

    def skip(self) -> bool:
        """Throw some of the rest away; return whether there is more."""
        if not self.is_complete:
            self._take(self._size - self.progress)
        return not self.is_complete

    def close(self) -> None:
        """Do nothing: the stream ends when the request is answered."""

    def detach(self) -> None:
        """End the reading: the request has been answered."""
        self._is_detached = True


def _send_snapshot(
    connection: Connection,
    request: InstallSnapshotRequest,
    reader: SnapshotReader,
    timeout: float,
    _: Runtime,
) -> InstallSnapshotResponse:
    """Send a snapshot, and wait for the answer as long as hashicorp/raft does."""
    connection.send_message(request, timeout)
    left = request.size
    while chunk := reader.read(CHUNK):
        left -= len(chunk)
        if left < 0:
            break
        connection.send_data(chunk, timeout=timeout)
    if left:
        raise SnapshotError(f"the snapshot does not have its size of {request.size} bytes")
    longest = timeout * max(1, request.size // _BYTES_A_TIMEOUT)
    return connection.receive_response(InstallSnapshotResponse, longest)


def _receive_snapshot(connection: Connection, size: int, timeout: float) -> _IncomingSnapshot:
    assert isinstance(connection, HashicorpConnection)
    return _IncomingSnapshot(connection, size, timeout)


HASHICORP = Wire(HashicorpConnection, _send_snapshot, _receive_snapshot)


class HashicorpTransport(NetworkTransport):
    """A server's way to talk to Go servers; see `TCPTransport` for the arguments.

    The address must be spelled as in the cluster's configuration: Go servers compare it.
    `Raft.call` and `Raft.read_barrier` work on the leader only.
    """

    # None takes a method of the base class away: a node then does without it.
    identify = None  # type: ignore[assignment]  # Go servers have no handshake
    forward = None  # type: ignore[assignment]  # they take no forwarded commands
    read_index = None  # type: ignore[assignment]  # they answer no forwarded reads
    change_settings = None  # type: ignore[assignment]  # they would close the connection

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
            TCPStreamLayer(bind, advertise, runtime, bind_timeout, unprotected=unprotected),
            timeout=timeout,
            max_pool=max_pool,
            server_address_provider=server_address_provider,
            max_inbound=max_inbound,
            runtime=runtime,
            wire=HASHICORP,
        )

    def request_pre_vote(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: RequestPreVoteRequest,
        timeout: float | None = None,
    ) -> RequestPreVoteResponse:
        """Ask whether a vote could be won; a server that does not know the question agrees."""
        try:
            return super().request_pre_vote(server_id, address, request, timeout)
        except RemoteError as error:
            if UNEXPECTED_COMMAND not in str(error):
                raise
            return RequestPreVoteResponse(RPCHeader(server_id, address), request.term, True)
