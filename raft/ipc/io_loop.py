"""The endpoint's I/O loop: one thread that reads requests and writes responses for all clients.

A single thread lets concurrent requests and responses be batched. With a thread per client, a
thousand clients would starve the node's own threads of the GIL. While the loop is idle, a thread
that completes a client's only request sends the response itself, which is faster than waking the
loop. The loop must never block, so slow requests get their own thread.
"""

import selectors
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from selectors import EVENT_READ, EVENT_WRITE
from typing import Protocol

from raft.errors import ConnectionLostError
from raft.logs import get_logger
from raft.runtime import THREADS, LazyThread, can_run_signal_handlers, reraise_if_thread_exit
from raft.transport import forks
from raft.transport.stream import SocketStream
from raft.util.lockfree import drain

_log = get_logger(__name__)

_READ_BUFFER_BYTES = 256 * 1024  # bytes read from a socket at a time
# Seconds a client may go without reading its responses before it is dropped.
_SLOW_CLIENT_TIMEOUT = 60.0


class Client(Protocol):
    """A connection served by the I/O loop. Methods run under the I/O lock and must not block."""

    stream: SocketStream
    """The connected stream, used only by the I/O loop from `add` until `connection_lost`."""

    def pidfd(self) -> int:
        """Return a descriptor that becomes readable when the client's process exits, or -1."""

    def data_received(self, data: memoryview) -> None:
        """Handle received bytes. An exception closes the connection."""

    def data_to_send(self) -> memoryview:
        """Return the next bytes to send, which are empty if there are none."""

    def buffered_bytes(self) -> int:
        """Return the number of bytes buffered for this client. Thread-safe."""

    def connection_lost(self, error: Exception | None) -> None:
        """Release all resources, including the stream, after the connection has ended."""

    def close(self) -> None:
        """Shut the socket down, so that the I/O loop ends the connection. Thread-safe."""


class IOLoop:
    """A selector loop that serves each added client until its connection ends."""

    def __init__(
        self,
        name: str,
        after_reads: Callable[[], float | None],
        on_failure: Callable[[BaseException], None] | None = None,
    ) -> None:
        """Create the loop, whose thread starts with the first client.

        `after_reads` is called after each round of reads. It returns the longest time in seconds
        until it must be called again, or None for no limit. `on_failure` gets an exception that
        ends the loop.
        """
        self.clients: dict[Client, None] = {}
        self._after_reads = after_reads
        self._on_failure = on_failure
        self._thread = LazyThread(name, self._run)
        self._selector = selectors.DefaultSelector()
        # Wakes the I/O thread from select().
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        forks.close_in_children(self._wakeup_writer, self._wakeup_reader)
        self._wakeup_reader.setblocking(False)
        self._selector.register(self._wakeup_reader, EVENT_READ)
        # The I/O lock. The I/O thread holds it at all times, except while it waits in select().
        self._io_lock = threading.Lock()
        self._io_lock.acquire()
        # Non-empty while the I/O thread may be in select(). The thread that pops the item wakes it.
        self._needs_wakeup: list[bool] = []
        self._new_clients: deque[Client] = deque()
        self._ready: deque[Client] = deque()  # clients with responses to send
        # For each client whose socket is full: its deadline to resume reading, and the unsent
        # bytes. Ordered by deadline, earliest first.
        self.stalled_writes: dict[Client, tuple[float, memoryview]] = {}
        self._failed: dict[Client, Exception | None] = {}  # clients to which sending has failed
        self._is_closed = False

    # ---- called from any thread ----

    def add(self, client: Client) -> None:
        """Start serving a client. Raise `ConnectionLostError` if the loop has been closed."""
        self._thread.start()
        self.clients[client] = None
        self._new_clients.append(client)
        self._wake()
        if self._is_closed:  # the I/O thread may have exited without seeing this client
            raise ConnectionLostError("the connection was closed by the local endpoint")

    def send_to(self, client: Client, *, is_alone: bool = False) -> None:
        """Send a client's pending responses, directly or through the I/O thread.

        `is_alone` means that no other response is expected soon, so batching would gain
        nothing.
        """
        # A signal handler that raises on this thread could leave the I/O lock held.
        if is_alone and not can_run_signal_handlers(THREADS) and self._io_lock.acquire(False):
            try:
                self._send(client)
            finally:
                self._io_lock.release()
        else:
            self._ready.append(client)
            self._wake()

    def close(self, timeout: float | None) -> None:
        """Close all connections, and wait up to `timeout` seconds for the I/O thread to exit."""
        self._is_closed = True
        self._wake()
        # A running thread closes the descriptors itself, as closing them could cancel its wake-up.
        if (thread := self._thread.thread()) is not None:
            thread.join(timeout)
        else:
            self._close_descriptors()

    def _close_descriptors(self) -> None:
        for each in (self._selector, self._wakeup_writer, self._wakeup_reader):
            each.close()

    def _wake(self) -> None:
        if self._needs_wakeup:
            try:
                self._needs_wakeup.pop()
                self._wakeup_writer.send(b"\0")
            except IndexError, OSError:
                pass  # another thread is already waking the I/O thread, or it has exited

    # ---- called with the I/O lock held ----

    def _run(self) -> None:
        try:
            self._serve(memoryview(bytearray(_READ_BUFFER_BYTES)))
        except BaseException as error:  # noqa: BLE001 - top of the thread, so report any failure
            reraise_if_thread_exit(error)
            if self._on_failure is not None:
                self._on_failure(error)
            _log.exception("endpoint I/O loop failed, no longer serving clients")
        finally:
            self._is_closed = True
            for client in list(self.clients):
                self._disconnect(client, None)
            self._close_descriptors()

    def _serve(self, piece: memoryview) -> None:
        seconds: float | None = None
        while not self._is_closed:
            for key, events in self._wait(seconds):
                if key.data is None:
                    with suppress(BlockingIOError):  # select() may report a socket without data
                        self._wakeup_reader.recv(1)
                    continue
                if key.fileobj is not key.data.stream.sock:
                    # The process has exited, but a forked child may keep its socket open.
                    self._unwatch_process(key.data)
                    key.data.close()
                    continue
                if events & EVENT_WRITE:
                    self._resume_sending(key.data)
                if events & EVENT_READ:
                    self._receive(key.data, piece)
            while self._new_clients:
                client = self._new_clients.popleft()
                try:
                    self._selector.register(client.stream.sock, EVENT_READ, client)
                    if client.pidfd() >= 0:
                        self._selector.register(client.pidfd(), EVENT_READ, client)
                except ValueError, OSError:  # the socket is closed, or the selector is full
                    self._disconnect(client, None)
                self._receive(client, piece)  # data may have arrived with the handshake
            seconds = self._after_reads()
            if self._ready:
                for client in dict.fromkeys(drain(self._ready)):
                    self._send(client)

    def _wait(self, seconds: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        """Drop clients that have stopped reading, then wait up to `seconds` for socket events."""
        self._needs_wakeup.append(True)  # set before checking the queues, so no wake-up is lost
        while self._failed:
            self._disconnect(*self._failed.popitem())
        while self.stalled_writes:
            client, (until, _) = next(iter(self.stalled_writes.items()))
            left = until - THREADS.monotonic()
            if left > 0.0:
                seconds = left if seconds is None else min(left, seconds)
                break
            self._disconnect(client, ConnectionLostError("the client is not reading its responses"))
        if self._new_clients or self._ready or self._is_closed:
            seconds = 0.0
        self._io_lock.release()
        try:
            return self._selector.select(seconds)
        finally:
            self._io_lock.acquire()
            self._needs_wakeup.clear()

    def _receive(self, client: Client, piece: memoryview) -> None:
        """Read the available bytes from a client's socket and pass them to the client object."""
        stream = client.stream
        try:
            # The selector has already waited, so this read does not block.
            while client in self.clients and (count := stream._try_receive(piece)) is not None:
                if not count:
                    self._disconnect(client, None)
                    return
                client.data_received(piece[:count])
                if not stream._may_have_buffered:
                    return  # the stream buffers nothing, so the selector reports any more data
        except ConnectionError:
            self._disconnect(client, None)  # the client disconnected with responses unread
        except Exception as error:  # noqa: BLE001 - close only this connection
            self._disconnect(client, error)

    def _send(self, client: Client) -> None:
        """Write a client's pending output, unless it must wait until the socket is writable."""
        if client not in self.stalled_writes and (rest := self._write(client, b"")):
            self._selector.modify(client.stream.sock, EVENT_READ | EVENT_WRITE, client)
            self.stalled_writes[client] = THREADS.monotonic() + _SLOW_CLIENT_TIMEOUT, rest
            self._wake()  # the I/O thread may be waiting without that event and deadline

    def _resume_sending(self, client: Client) -> None:
        """Continue a stalled write, because the socket is writable."""
        if client not in self.stalled_writes:  # it has been disconnected in this round
            return
        rest = self._write(client, self.stalled_writes[client][1])
        del self.stalled_writes[client]
        if rest:
            self.stalled_writes[client] = THREADS.monotonic() + _SLOW_CLIENT_TIMEOUT, rest
        elif client not in self._failed:
            self._selector.modify(client.stream.sock, EVENT_READ, client)

    def _write(self, client: Client, rest: bytes | memoryview) -> memoryview | None:
        """Write `rest` and then the client's output. Return what the socket has not accepted."""
        if client not in self.clients or client in self._failed:
            return None
        try:
            while data := rest or client.data_to_send():
                sent = client.stream._try_send(data)
                if sent < len(data):
                    return memoryview(data)[sent:]
                rest = b""
        except Exception as error:  # noqa: BLE001 - close only this connection
            # Leave that to the I/O thread, whose select() may fail if another closes a socket.
            self._failed[client] = None if isinstance(error, OSError) else error
            self._wake()
        return None

    def _disconnect(self, client: Client, error: Exception | None) -> None:
        if client in self.clients:
            del self.clients[client]
            self.stalled_writes.pop(client, None)
            with suppress(KeyError, ValueError):  # the socket may not be registered yet
                self._selector.unregister(client.stream.sock)
            self._unwatch_process(client)
            client.connection_lost(error)

    def _unwatch_process(self, client: Client) -> None:
        with suppress(KeyError, ValueError):  # there is no pidfd, or it is not registered
            self._selector.unregister(client.pidfd())
