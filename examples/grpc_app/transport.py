"""A Raft transport over gRPC, the counterpart of Go's raft-grpc-transport.

    transport = GRPCTransport("10.0.0.1:7000", credentials=(server, channel))
    node = open_node("data", Shop(), "n1", MEMBERS, transport=transport)

Use it on networks that allow only gRPC. Otherwise prefer `TLSTransport`, which authenticates each
peer's server id, keeps unauthenticated clients from exhausting its connections, and lets heartbeats
overtake large messages on slow links. Each gRPC message here is a type byte followed by one message
encoded with `raft.codec`, so this transport cannot talk to raft-grpc-transport. It serves 64 calls
at a time, and each message must arrive within `timeout`, whatever its size.

The transport has its own port and threads. If it shared the application's, clients waiting for a
commit could occupy all the threads that are needed to receive entries.
"""

import io
import ipaddress
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import suppress
from typing import Any, BinaryIO, cast

import grpc

from raft import (
    AppendPipeline,
    ConnectionLostError,
    InvalidConfigError,
    PeerUnreachableError,
    PipelineShutdownError,
    ProtocolError,
    RPCTimeoutError,
    SnapshotError,
    SnapshotReader,
    TransportError,
    TransportShutdownError,
)
from raft.codec import decode_message, dumps, encode_message
from raft.messages import (
    RPC,
    AppendEntriesRequest,
    AppendEntriesResponse,
    ForwardRequest,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
)
from raft.runtime import THREADS, Queue
from raft.transport.calls import Calls, R
from raft.transport.connection import ERROR_FRAME, MAX_FRAME, raise_error
from raft.transport.delivery import (
    Delivery,
    Identity,
    check_caller,
    check_server,
    describe,
    error_kind,
)
from raft.transport.listening import split_address
from raft.types import ServerAddress, ServerID, check_address

Credentials = tuple[grpc.ServerCredentials, grpc.ChannelCredentials]

_SERVICE = "raft.Transport"
_MAX_CONCURRENT_CALLS = 64  # concurrent inbound calls; each peer needs at most six
_CHUNK_SIZE = 256 * 1024  # bytes of snapshot data per message
_MAX_ERROR_LENGTH = 2000  # characters of an error message sent to a peer
# Seconds for the peer to make a snapshot durable. Keepalive pings detect a dead peer during this
# wait.
_INSTALL_TIMEOUT = 600.0
_CLOSE_TIMEOUT = 5.0
_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_FRAME + 1),
    ("grpc.max_send_message_length", MAX_FRAME + 1),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Allow unlimited pings, because no data flows while a peer installs a snapshot.
    ("grpc.http2.max_pings_without_data", 0),
)
_SERVER_OPTIONS = (
    *_OPTIONS,
    ("grpc.so_reuseport", 0),  # otherwise two processes could listen on the same address
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
)
_CHANNEL_OPTIONS = (
    *_OPTIONS,
    ("grpc.enable_http_proxy", 0),  # ignore HTTP proxies set in the environment
    # Reconnect quickly to a restarted server. The default backoff grows to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 3_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)


def _pack(message: Request | Response) -> bytes:
    code, payload = encode_message(message)
    return bytes([code]) + payload


def _unpack(data: bytes, kind: type[R]) -> R:
    """Decode a message of type `kind`. If the peer sent an error instead, raise that error."""
    if data[:1] == bytes([ERROR_FRAME]):
        raise_error(data[1:])
    message = decode_message(int.from_bytes(data[:1]), data[1:])
    if not isinstance(message, kind):
        raise ProtocolError(f"received an unexpected message type: {type(message).__name__}")
    return message


class GRPCTransport(Calls):
    """A `raft.Transport` over gRPC. It starts serving at the first `deliver_to` or `consumer` call.

    Args:
        bind: The `host:port` to listen on. Port 0 picks a free port; see `local_addr()`.
        advertise: The `host:port` that peers connect to, if it differs from `bind`.
        timeout: Timeout in seconds for each call, and for each chunk of a snapshot.
        credentials: The results of `grpc.ssl_server_credentials(..., require_client_auth=True)` and
            `grpc.ssl_channel_credentials(...)`. Any holder of a certificate from the same authority
            can impersonate any server.
        unprotected: Set to True to listen on a non-loopback address without credentials.

    Raises:
        InvalidConfigError: `bind` is not a loopback address and neither `credentials` nor
            `unprotected` is set, or peers could not connect to the address and `advertise` is
            needed.
        TransportError: The address cannot be bound.
    """

    def __init__(
        self,
        bind: ServerAddress,
        advertise: ServerAddress | None = None,
        timeout: float = 10.0,
        *,
        credentials: Credentials | None = None,
        unprotected: bool = False,
    ) -> None:
        host, _ = split_address(bind)
        if credentials is None and not unprotected and not _is_loopback(host):
            raise InvalidConfigError(
                f"any machine that reaches {bind} could read, change and erase all data: pass"
                " credentials=..., or unprotected=True if only the servers are on this network"
            )
        self._timeout = timeout
        self._credentials = credentials
        self._identity = Identity()
        self._delivery = Delivery(THREADS)
        self._server = grpc.server(
            _DaemonThreadExecutor(),
            options=_SERVER_OPTIONS,
            maximum_concurrent_rpcs=_MAX_CONCURRENT_CALLS,
        )
        handlers = {
            "Call": grpc.unary_unary_rpc_method_handler(self._on_call),
            "Pipeline": grpc.stream_stream_rpc_method_handler(self._on_pipeline),
            "InstallSnapshot": grpc.stream_unary_rpc_method_handler(self._on_snapshot),
        }
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(_SERVICE, handlers),)
        )
        try:
            if credentials is None:
                port = self._server.add_insecure_port(bind)
            else:
                port = self._server.add_secure_port(bind, credentials[0])
        except RuntimeError as error:
            raise TransportError(
                f"cannot listen on {bind} (the port may be in use): {error}"
            ) from error
        self._address = advertise or f"{bind.rpartition(':')[0]}:{port}"
        try:
            self.check_address(self._address)
        except ValueError as error:
            raise InvalidConfigError(
                f"pass advertise='host:port' with an address that peers can reach: {error}"
            ) from error
        self._lock = threading.Lock()  # guards the fields below
        self._channels: dict[ServerAddress, grpc.Channel] = {}
        self._is_serving = False
        self._is_closed = False

    # ---- setup and shutdown ----

    def local_addr(self) -> ServerAddress:
        """Return the address that peers use to connect to this transport."""
        return self._address

    def check_address(self, address: ServerAddress) -> None:
        """Raise `ValueError` if `address` is not a valid peer address. Does no network I/O."""
        check_address(address)
        split_address(address)

    def identify(self, local_id: ServerID, cluster_id: Callable[[], str | None]) -> None:
        """Set the local identity, so that requests for another server or cluster are rejected."""
        self._identity.learn(local_id, cluster_id)

    def set_heartbeat_handler(self, handler: Callable[[RPC], None] | None) -> None:
        """Set the heartbeat handler, which runs on the thread that receives the RPC."""
        self._delivery.heartbeat_handler = handler

    def deliver_to(self, put: Callable[[RPC], None]) -> None:
        """Start serving, and pass every inbound request to `put`, which must not block."""
        self._delivery.put = put
        self._serve()

    def consumer(self) -> Queue[RPC]:
        """Start serving, and return the queue of inbound requests."""
        self._serve()
        return self._delivery.queue

    def _serve(self) -> None:
        with self._lock:
            if not self._is_serving and not self._is_closed:
                self._server.start()
                self._is_serving = True

    def close(self) -> None:
        """Cancel all inbound and outbound calls. Idempotent, and blocks for up to five seconds."""
        self._serve()  # gRPC releases the port on stop only if the server was started
        with self._lock:
            self._is_closed = True
            channels = list(self._channels.values())
        for channel in channels:
            channel.close()
        self._server.stop(0).wait(_CLOSE_TIMEOUT)

    # ---- outbound calls ----

    def _call(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: Request,
        kind: type[R],
        timeout: float | None,
    ) -> R:
        timeout = self._timeout if timeout is None else timeout
        channel = self._channel(address)
        if isinstance(request, ForwardRequest):
            self._connect(channel, address, timeout)
        try:
            call = channel.unary_unary(f"/{_SERVICE}/Call")
            data = call(_pack(request), timeout, self._metadata(server_id))
        except (grpc.RpcError, ValueError) as error:
            raise self._translate_error(error, address) from error
        return _unpack(data, kind)

    def append_entries_pipeline(
        self, server_id: ServerID, address: ServerAddress
    ) -> AppendPipeline:
        """Open a pipeline on a dedicated gRPC stream. Connection errors are raised on first use."""
        outbox = _Outbox()
        try:
            call = self._channel(address).stream_stream(f"/{_SERVICE}/Pipeline")
            answers = call(iter(outbox), metadata=self._metadata(server_id))
        except ValueError as error:
            raise self._translate_error(error, address) from error
        return _Pipeline(
            outbox, answers, self._timeout, lambda e: self._translate_error(e, address)
        )

    def install_snapshot(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: InstallSnapshotRequest,
        reader: SnapshotReader,
        timeout: float | None = None,
    ) -> InstallSnapshotResponse:
        """Stream a snapshot to a peer. `timeout` applies to each chunk, not to the whole transfer.

        Exceptions from `reader` propagate. Raises `SnapshotError` if `reader` does not yield
        exactly `request.size` bytes.
        """
        timeout = self._timeout if timeout is None else timeout
        outbox = _Outbox()
        try:
            send = self._channel(address).stream_unary(f"/{_SERVICE}/InstallSnapshot")
            call = send.future(iter(outbox), metadata=self._metadata(server_id))
        except ValueError as error:
            raise self._translate_error(error, address) from error
        call.add_done_callback(lambda _: outbox.end())
        try:
            outbox.put(_pack(request), timeout)
            self._send_chunks(reader, request.size, outbox, call, timeout)
            outbox.end()
            return _unpack(call.result(_INSTALL_TIMEOUT), InstallSnapshotResponse)
        except SnapshotError:
            # End the stream instead of canceling it, so that the peer also detects the wrong size.
            outbox.end()
            with suppress(grpc.FutureTimeoutError, grpc.FutureCancelledError):
                call.exception(timeout)
            raise
        except (grpc.RpcError, grpc.FutureTimeoutError, grpc.FutureCancelledError) as error:
            raise self._translate_error(error, address) from error
        finally:
            call.cancel()

    def _send_chunks(
        self, reader: SnapshotReader, size: int, outbox: _Outbox, call: grpc.Future, timeout: float
    ) -> None:
        left = size
        while chunk := reader.read(_CHUNK_SIZE):
            left -= len(chunk)
            if left < 0:
                raise SnapshotError(f"the snapshot is longer than its size of {size} bytes")
            outbox.put(chunk, timeout)
            if call.done():
                return  # the peer rejected the snapshot, or the call failed
        if left:
            raise SnapshotError(f"the snapshot ended {left} bytes before its size of {size}")

    def _channel(self, address: ServerAddress) -> grpc.Channel:
        """Return the channel that all calls to `address` share, creating it on first use."""
        with self._lock:
            if self._is_closed:
                raise TransportShutdownError("transport is closed")
            if address not in self._channels:
                self._channels[address] = (
                    grpc.insecure_channel(address, _CHANNEL_OPTIONS)
                    if self._credentials is None
                    else grpc.secure_channel(address, self._credentials[1], _CHANNEL_OPTIONS)
                )
            return self._channels[address]

    def _connect(self, channel: grpc.Channel, address: ServerAddress, timeout: float) -> None:
        """Wait for the channel to connect, and raise `PeerUnreachableError` on timeout.

        gRPC errors do not say whether a request was sent. The caller needs to know, because a
        forwarded command must not be submitted twice.
        """
        ready = grpc.channel_ready_future(channel)
        try:
            ready.result(timeout)
        except grpc.FutureTimeoutError as error:
            ready.cancel()
            raise PeerUnreachableError(
                f"nothing was sent: no connection to {address} within {timeout:g} s"
            ) from error

    def _metadata(self, server_id: ServerID) -> tuple[tuple[str, bytes], ...]:
        """Return gRPC metadata with the target server's id and the caller's cluster id."""
        cluster_id = self._identity.cluster_id() or ""
        return ("raft-server-bin", server_id.encode()), ("raft-cluster-bin", cluster_id.encode())

    def _translate_error(self, error: Exception, address: ServerAddress) -> TransportError:
        """Convert a gRPC error to the corresponding `TransportError`."""
        if self._is_closed:
            return TransportShutdownError("transport is closed")
        code = error.code() if isinstance(error, grpc.Call) else None
        if code is grpc.StatusCode.DEADLINE_EXCEEDED or isinstance(error, grpc.FutureTimeoutError):
            return RPCTimeoutError(f"timed out waiting for a response from {address}")
        reason = error.details() if isinstance(error, grpc.Call) else describe(error)
        return ConnectionLostError(f"no response from {address}: {reason}")

    # ---- inbound calls ----

    def _on_call(self, data: bytes, context: grpc.ServicerContext) -> bytes:
        return self._handle_request(data, context, _make_outcome_queue(context))

    def _on_pipeline(
        self, requests: Iterator[bytes], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        outcomes = _make_outcome_queue(context)
        for data in requests:
            yield self._handle_request(data, context, outcomes)

    def _on_snapshot(self, pieces: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        return self._handle_request(
            next(pieces, b""), context, _make_outcome_queue(context), pieces
        )

    def _handle_request(
        self,
        data: bytes,
        context: grpc.ServicerContext,
        outcomes: queue.SimpleQueue[Any],
        pieces: Iterator[bytes] | None = None,
    ) -> bytes:
        """Deliver a request to the node, and return the encoded response or error."""
        try:
            cluster_id = self._check_identity(context)
            request = _unpack(data, cast(type[Any], Request))
            incoming = None
            if isinstance(request, InstallSnapshotRequest):
                if pieces is None:
                    raise ProtocolError("InstallSnapshot must be sent on a streaming call")
                incoming = _IncomingSnapshot(pieces, request.size)
            is_awaited = isinstance(request, AppendEntriesRequest | ForwardRequest)
            rpc = RPC(
                request,
                lambda response, error: outcomes.put((response, error)),
                cast(BinaryIO, incoming and io.BufferedReader(incoming, _CHUNK_SIZE)),
                cluster_id,
                is_awaited,
            )
            self._delivery.deliver(rpc, self._timeout)
            response, error = self._wait_for_response(outcomes, incoming)
            if response is None:
                raise error
            return _pack(response)
        except Exception as error:  # noqa: BLE001 - every error is sent to the caller
            text = describe(error)[:_MAX_ERROR_LENGTH]
            return bytes([ERROR_FRAME]) + dumps([error_kind(error), text])

    def _check_identity(self, context: grpc.ServicerContext) -> str | None:
        """Reject a call meant for another server or cluster. Return the caller's cluster id."""
        named = dict(context.invocation_metadata())
        wanted, theirs = (
            named.get(f"raft-{name}-bin", b"").decode(errors="replace")
            for name in ("server", "cluster")
        )
        check_server(wanted, self._identity.server_id, self._address)
        check_caller(self._identity.cluster_id(), theirs, context.peer())
        return theirs or None

    def _wait_for_response(
        self, outcomes: queue.SimpleQueue[Any], incoming: _IncomingSnapshot | None
    ) -> Any:
        """Wait for the node's response, until the call ends or an inbound snapshot stalls."""
        before = -1
        while True:
            try:
                return outcomes.get(timeout=self._timeout)
            except queue.Empty:
                if incoming is not None and incoming.is_waiting:
                    if incoming.remaining == before:
                        raise RPCTimeoutError("timed out waiting for snapshot data") from None
                    before = incoming.remaining


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _make_outcome_queue(context: grpc.ServicerContext) -> queue.SimpleQueue[Any]:
    """Return a queue for the handler's (response, error) pair.

    When the gRPC call ends, an error is put on the queue to unblock the handler.
    """
    outcomes: queue.SimpleQueue[Any] = queue.SimpleQueue()
    over = None, ConnectionLostError("the caller disconnected")
    if not context.add_callback(lambda: outcomes.put(over)):
        outcomes.put(over)
    return outcomes


class _DaemonThreadExecutor(Executor):
    """An executor that runs each call on a new daemon thread, so calls never block process exit."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def run() -> None:
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - reported through the future
                future.set_exception(error)

        try:
            threading.Thread(target=run, name="raft-grpc-call", daemon=True).start()
        except RuntimeError as error:  # too many threads; gRPC's serving thread must survive
            future.set_exception(error)
        return future


class _Outbox:
    """A bounded queue of outgoing stream messages, which a gRPC thread consumes."""

    def __init__(self) -> None:
        self._messages: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._free_slots = threading.Semaphore(2)

    def __iter__(self) -> Iterator[bytes]:
        while (message := self._messages.get()) is not None:
            yield message
            self._free_slots.release()

    def put(self, message: bytes, timeout: float) -> None:
        """Enqueue a message. Raises `RPCTimeoutError` if the queue stays full for `timeout`
        seconds.
        """
        if not self._free_slots.acquire(timeout=timeout):
            raise RPCTimeoutError(f"nothing could be sent for {timeout:g} s")
        self._messages.put(message)

    def end(self) -> None:
        """End the stream, and wake a sender that is blocked in `put`."""
        self._messages.put(None)
        self._free_slots.release()


class _Pipeline:
    """A `raft.AppendPipeline` that sends AppendEntries requests on one gRPC stream."""

    def __init__(
        self,
        outbox: _Outbox,
        call: Any,
        timeout: float,
        explain: Callable[[Exception], TransportError],
    ) -> None:
        self._outbox = outbox
        self._call = call
        self._timeout = timeout
        self._translate_error = explain
        self._is_closed = False
        self._responses: queue.SimpleQueue[bytes | Exception] = queue.SimpleQueue()
        threading.Thread(
            target=self._receive_responses, name="raft-grpc-answers", daemon=True
        ).start()

    def append_entries(self, request: AppendEntriesRequest) -> None:
        """Send a request. Blocks for up to the transport's timeout if the send queue is full."""
        if not self._call.is_active():
            raise self._to_transport_error(ConnectionError("the stream has ended"))
        self._outbox.put(_pack(request), self._timeout)

    def receive(self, timeout: float | None = None) -> AppendEntriesResponse:
        """Return the next response. After `RPCTimeoutError`, a later call can still receive it."""
        limit = self._timeout if timeout is None else timeout
        try:
            answer = self._responses.get(timeout=limit)
        except queue.Empty:
            raise RPCTimeoutError(f"no response within {limit:g} s") from None
        if isinstance(answer, Exception):
            self._responses.put(answer)  # requeue the error, so that later calls fail too
            raise self._to_transport_error(answer)
        return _unpack(answer, AppendEntriesResponse)

    def close(self) -> None:
        """Cancel the stream, discarding any responses that have not arrived."""
        self._is_closed = True
        self._call.cancel()

    def _receive_responses(self) -> None:
        error: Exception = ConnectionError("the stream has ended")
        try:
            for answer in self._call:
                self._responses.put(answer)
        except grpc.RpcError as caught:
            error = caught
        self._responses.put(error)
        self._outbox.end()

    def _to_transport_error(self, error: Exception) -> TransportError:
        if self._is_closed:
            return PipelineShutdownError("append pipeline closed")
        return self._translate_error(error)


class _IncomingSnapshot(io.RawIOBase):
    """A readable stream of the snapshot data that a peer is sending.

    The final chunk is returned only after checking that no extra data follows it.
    """

    def __init__(self, pieces: Iterator[bytes], size: int) -> None:
        self.remaining = size  # bytes not yet received
        self.is_waiting = False
        self._chunks = pieces
        self._unread = memoryview(b"")

    def readable(self) -> bool:
        """Return True, because the stream supports reading."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Read into `buffer`, returning 0 at EOF. Raises `TransportError` on a broken stream."""
        if not self._unread and self.remaining:
            self._unread = memoryview(self._next_chunk())
            self.remaining -= len(self._unread)
            if (
                not self._unread
                or self.remaining < 0
                or (not self.remaining and self._next_chunk())
            ):
                raise ProtocolError("the snapshot does not have the size that was announced")
        count = min(len(buffer), len(self._unread))
        buffer[:count] = self._unread[:count]
        self._unread = self._unread[count:]
        return count

    def _next_chunk(self) -> bytes:
        self.is_waiting = True
        try:
            return next(self._chunks, b"")
        except grpc.RpcError as error:
            raise ConnectionLostError("the sender aborted the snapshot transfer") from error
        finally:
            self.is_waiting = False
