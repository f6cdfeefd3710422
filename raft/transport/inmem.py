"""`InmemTransport`, which connects servers within one process, for tests and experiments.

Requests are immutable and are passed by reference. Routes are one-way: call `connect` on both
transports for two-way traffic, and `disconnect` on both to create a partition. All waiting goes
through the runtime, so the transport also works with a simulated runtime.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, cast

from raft.errors import (
    ConnectionLostError,
    PeerUnreachableError,
    PipelineShutdownError,
    ProtocolError,
    RaftError,
    RPCTimeoutError,
    SnapshotError,
    TransportError,
    TransportShutdownError,
)
from raft.messages import (
    RPC,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
    SnapshotReader,
    TimeoutNowRequest,
)
from raft.runtime import THREADS, Condition, Queue, Runtime
from raft.transport.calls import Calls, R
from raft.transport.delivery import (
    CONSUMER_QUEUE_SIZE,
    Delivery,
    Identity,
    check_same_cluster,
    check_server,
    describe,
    error_kind,
    remote_error,
)
from raft.types import ServerAddress, ServerID

# Request types that get a longer default timeout.
_SLOW_REQUEST_TYPES = (InstallSnapshotRequest, TimeoutNowRequest)
_SLOW_TIMEOUT_FACTOR = 10  # multiplier of the default timeout for slow request types


def random_address(runtime: Runtime = THREADS) -> ServerAddress:
    """Return a unique address: 16 random bytes, formatted like a UUID."""
    text = runtime.random_bytes(16).hex()
    return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))


class _Exchange:
    """One RPC in flight between two in-memory transports.

    The first outcome wins, and later ones are ignored. The condition `changed` guards the outcome.
    All exchanges of a pipeline share one condition, so that a thread waiting for the oldest
    exchange is also woken when the pipeline closes.
    """

    def __init__(self, runtime: Runtime, changed: Condition, target: InmemTransport) -> None:
        self._runtime = runtime
        self._changed = changed
        self._target = target
        self._last_progress_at = runtime.monotonic()
        self._response: Response | None = None
        self._error: BaseException | None = None
        self.is_done = False

    def record_progress(self) -> None:
        """Restart the timeout, because the receiver has made progress."""
        self._last_progress_at = self._runtime.monotonic()

    def respond(self, response: Response | None, error: BaseException | None) -> None:
        """Complete the RPC with the receiver's response or error. Thread-safe."""
        if error is not None:
            raised = remote_error(error_kind(error), describe(error))
            raised.__cause__ = error
            error = raised
        self.finish(response, error)

    def finish(self, response: Response | None, error: BaseException | None) -> None:
        """Record the outcome and wake the waiters, unless the RPC is already done. Thread-safe."""
        with self._changed:
            if self.is_done:
                return
            self.is_done = True
            self._response = response
            self._error = error
            self._changed.notify_all()
        self._target.forget(self)

    def remaining(self, timeout: float) -> float:
        """Return the seconds left until `timeout` expires, counted from the last progress."""
        return self._last_progress_at + timeout - self._runtime.monotonic()

    def wait(self, timeout: float) -> Response:
        """Wait for the response. Raise `RPCTimeoutError` after `timeout` seconds of no progress."""
        with self._changed:
            while not self.is_done:
                left = self.remaining(timeout)
                if left <= 0:
                    break
                self._changed.wait(left)
        self.finish(None, RPCTimeoutError(f"command timed out after {timeout:g} s"))
        return self.outcome()

    def outcome(self) -> Response:
        """Return the response of a completed RPC, or raise its error."""
        if self._error is not None:
            raise self._error
        return cast(Response, self._response)


class _SharedReader:
    """Lets the receiver read the sender's snapshot directly, on the receiver's thread.

    Each read restarts the sender's timeout. The declared size is enforced: the last byte is
    returned only after checking that no more data follows it.
    """

    def __init__(self, reader: SnapshotReader, size: int, exchange: _Exchange) -> None:
        self._reader = reader
        self._remaining = size
        self._exchange = exchange

    def read(self, size: int = -1, /) -> bytes:
        wanted = self._remaining if size < 0 else min(size, self._remaining)
        data = self._read_from_sender(wanted)
        self._remaining -= len(data)
        if len(data) < wanted:
            raise self._fail_transfer(f"snapshot ended {self._remaining} bytes early")
        if self._remaining == 0 and size != 0 and self._read_from_sender(1):
            raise self._fail_transfer("snapshot is longer than announced")
        return data

    def _fail_transfer(self, text: str) -> TransportError:
        """Fail the sender's RPC with `SnapshotError`, and return the error for the receiver."""
        self._exchange.finish(None, SnapshotError(text))
        return ProtocolError(text)

    def _read_from_sender(self, size: int) -> bytes:
        pieces = []
        while size > 0:
            if self._exchange.is_done:
                raise TransportError("the sender aborted the snapshot transfer")
            self._exchange.record_progress()
            try:
                piece = self._reader.read(size)
            except Exception as exc:
                # Report the failure to the sender, which owns the reader. This has no effect if the
                # sender has already timed out and closed the file.
                self._exchange.finish(None, exc)
                raise TransportError(f"snapshot cannot be read: {describe(exc)}") from exc
            self._exchange.record_progress()
            if not piece:
                break
            pieces.append(piece)
            size -= len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def close(self) -> None:
        """Do nothing. The sender owns the underlying reader and closes it after the RPC."""


class InmemTransport(Calls):
    """An in-process transport. Use `connect` to add routes to other transports.

    `timeout` is the default limit for each RPC, in seconds; `install_snapshot` and `timeout_now`
    get ten times as long. A closed transport cannot be reopened. Thread-safe, and never runs user
    code while holding its lock.
    """

    def __init__(
        self,
        address: ServerAddress = "",
        timeout: float = 0.5,
        runtime: Runtime = THREADS,
        *,
        queue_size: int = CONSUMER_QUEUE_SIZE,
    ) -> None:
        self._runtime = runtime
        self._address = address or random_address(runtime)
        self._timeout = timeout
        self._delivery = Delivery(runtime, queue_size)
        self._identity = Identity()
        # The lock guards the attributes below. Dicts serve as sets that keep their insertion order.
        self._lock = runtime.lock()
        self._peers: dict[ServerAddress, InmemTransport] = {}
        self._pipelines: dict[_InmemPipeline, None] = {}
        self._calls: dict[_Exchange, None] = {}  # outbound RPCs in progress
        self._inbound: dict[_Exchange, None] = {}  # inbound RPCs that have not been answered yet
        self._closed = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._address}{' closed' if self._closed else ''}>"

    # ---- inbound side ----

    def local_addr(self) -> ServerAddress:
        """Return this transport's address, which other transports pass to `connect`."""
        return self._address

    def consumer(self) -> Queue[RPC]:
        """Return the queue of inbound requests."""
        return self._delivery.queue

    def set_heartbeat_handler(self, handler: Callable[[RPC], None] | None) -> None:
        """Set the handler for heartbeats. It is called on the sender's thread."""
        self._delivery.heartbeat_handler = handler

    def deliver_to(self, put: Callable[[RPC], None]) -> None:
        """Deliver inbound requests to `put` instead of the queue. `put` must not block."""
        self._delivery.put = put

    def identify(self, local_id: ServerID, cluster_id: Callable[[], str | None]) -> None:
        """Set the local node's identity. Requests for another server id are then rejected."""
        self._identity.learn(local_id, cluster_id)

    # ---- connections ----

    def connect(self, address: ServerAddress, transport: Any) -> None:
        """Add a one-way route from this transport to `transport` at `address`."""
        if not isinstance(transport, InmemTransport):
            raise TypeError("an InmemTransport can only connect to another InmemTransport")
        with self._lock:
            self._check_open()
            self._peers[address] = transport

    def disconnect(self, address: ServerAddress) -> None:
        """Remove the route to `address` and close its pipelines. The reverse route is kept."""
        with self._lock:
            self._peers.pop(address, None)
            cut = [p for p in self._pipelines if p.address == address]
        for pipeline in cut:
            pipeline.close()

    def disconnect_all(self) -> None:
        """Remove all outbound routes and close all pipelines."""
        with self._lock:
            self._peers.clear()
            cut = list(self._pipelines)
        for pipeline in cut:
            pipeline.close()

    def close(self) -> None:
        """Disconnect in both directions, and fail all inbound and outbound RPCs in progress."""
        with self._lock:
            self._closed = True
            calls, inbound = list(self._calls), list(self._inbound)
        self.disconnect_all()
        for exchange in calls:
            exchange.finish(None, TransportShutdownError("transport is closed"))
        for exchange in inbound:
            exchange.finish(None, ConnectionLostError("peer closed the connection"))

    # ---- RPCs ----

    def append_entries_pipeline(
        self, server_id: ServerID, address: ServerAddress
    ) -> _InmemPipeline:
        """Open an AppendEntries pipeline. Disconnecting or closing the transport closes it too."""
        with self._lock:
            self._find_peer(address)
            pipeline = _InmemPipeline(self, server_id, address)
            self._pipelines[pipeline] = None
        return pipeline

    def install_snapshot(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: InstallSnapshotRequest,
        reader: SnapshotReader,
        timeout: float | None = None,
    ) -> InstallSnapshotResponse:
        """Send a snapshot and wait for the response. The receiver reads `reader` on its own thread.

        `timeout` limits the time between reads, and from the last read to the response.
        """
        return self._call(server_id, address, request, InstallSnapshotResponse, timeout, reader)

    def _call(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: Request,
        kind: type[R],
        timeout: float | None,
        reader: SnapshotReader | None = None,
    ) -> R:
        if timeout is None:
            timeout = self._timeout * (
                _SLOW_TIMEOUT_FACTOR if isinstance(request, _SLOW_REQUEST_TYPES) else 1
            )
        exchange = self.begin(
            server_id, address, request, self._runtime.condition(), timeout, reader
        )
        with self._lock:
            self._calls[exchange] = None
            closed = self._closed
        try:
            if closed:
                exchange.finish(None, TransportShutdownError("transport is closed"))
            response = exchange.wait(timeout)
        finally:
            with self._lock:
                self._calls.pop(exchange, None)
        if not isinstance(response, kind):
            raise ProtocolError(f"unexpected response to {type(request).__name__}: {response!r}")
        return response

    # ---- used by exchanges and pipelines ----

    @property
    def timeout(self) -> float:
        """The default RPC timeout, in seconds."""
        return self._timeout

    @property
    def runtime(self) -> Runtime:
        """The runtime that provides this transport's clock and synchronization primitives."""
        return self._runtime

    def begin(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: Request,
        changed: Condition,
        timeout: float,
        reader: SnapshotReader | None = None,
    ) -> _Exchange:
        """Deliver a request to the transport at `address`, and return a handle for the response."""
        with self._lock:
            target = self._find_peer(address)
        exchange = _Exchange(self._runtime, changed, target)
        shared = None
        if isinstance(request, InstallSnapshotRequest) and reader is not None:
            shared = _SharedReader(reader, request.size, exchange)
        rpc = RPC(request, exchange.respond, shared, self._identity.cluster_id())
        target.admit(rpc, exchange, server_id, timeout)
        return exchange

    def admit(self, rpc: RPC, exchange: _Exchange, wanted: ServerID, timeout: float) -> None:
        """Accept a request from another transport. Runs on the sender's thread."""
        check_server(wanted, self._identity.server_id, self._address)
        check_same_cluster(rpc.cluster_id, self._identity.cluster_id(), f"peer {self._address}")
        with self._lock:
            if self._closed:
                raise PeerUnreachableError(f"failed to connect to peer: {self._address}")
            self._inbound[exchange] = None
        try:
            self._delivery.deliver(rpc, timeout)
        except RaftError:
            self.forget(exchange)
            raise

    def forget(self, exchange: _Exchange) -> None:
        """Stop tracking an inbound RPC that has finished."""
        with self._lock:
            self._inbound.pop(exchange, None)

    def forget_pipeline(self, pipeline: _InmemPipeline) -> None:
        """Stop tracking a closed pipeline."""
        with self._lock:
            self._pipelines.pop(pipeline, None)

    def _check_open(self) -> None:
        if self._closed:
            raise TransportShutdownError("transport is closed")

    def _find_peer(self, address: ServerAddress) -> InmemTransport:
        """Return the transport connected at `address`. The caller must hold the lock."""
        self._check_open()
        target = self._peers.get(address)
        if target is None:
            raise PeerUnreachableError(f"failed to connect to peer: {address}")
        return target


class _InmemPipeline:
    """An in-memory `AppendPipeline` to one peer. Responses are returned in request order."""

    def __init__(
        self, transport: InmemTransport, server_id: ServerID, address: ServerAddress
    ) -> None:
        self.address = address
        self._transport = transport
        self._server_id = server_id
        # Guards the attributes below and the outcomes of the pending exchanges.
        self._changed = transport.runtime.condition()
        self._pending: deque[_Exchange] = deque()
        self._closed = False

    def append_entries(self, request: AppendEntriesRequest) -> None:
        """Send a request without waiting for its response."""
        self._check_open()
        transport = self._transport
        exchange = transport.begin(
            self._server_id, self.address, request, self._changed, transport.timeout
        )
        with self._changed:
            if not self._closed:
                self._pending.append(exchange)
                self._changed.notify_all()
                return
        error = PipelineShutdownError("append pipeline closed")
        exchange.finish(None, error)
        raise error

    def receive(self, timeout: float | None = None) -> AppendEntriesResponse:
        """Return the next response, in request order. Raise it if it is an error response.

        The call also blocks if no request has been sent yet. After `RPCTimeoutError`, the request
        is still pending and the call can be retried.
        """
        limit = self._transport.timeout if timeout is None else timeout
        runtime = self._transport.runtime
        until = runtime.monotonic() + limit
        with self._changed:
            while not self._closed and not (self._pending and self._pending[0].is_done):
                left = until - runtime.monotonic()
                if left <= 0:
                    raise RPCTimeoutError(f"no answer within {limit:g} s")
                self._changed.wait(left)
            self._check_open()
            exchange = self._pending.popleft()
        response = exchange.outcome()
        if not isinstance(response, AppendEntriesResponse):
            raise ProtocolError(f"unexpected response to AppendEntries: {response!r}")
        return response

    def close(self) -> None:
        """Close the pipeline, discarding any responses that have not been received."""
        error = PipelineShutdownError("append pipeline closed")
        with self._changed:
            self._closed = True
            dropped = list(self._pending)
            self._pending.clear()
            self._changed.notify_all()
        for exchange in dropped:
            exchange.finish(None, error)
        self._transport.forget_pipeline(self)

    def _check_open(self) -> None:
        if self._closed:
            raise PipelineShutdownError("append pipeline closed")
