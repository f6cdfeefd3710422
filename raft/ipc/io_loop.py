"""The endpoint's I/O loop: one thread that reads requests and writes responses for all clients.

A single thread lets concurrent requests and responses be batched. With a thread per client, a
thousand clients would starve the node's own threads of the GIL. While the loop is idle, a thread
that completes a client's only request sends the response itself, which is faster than waking the
loop.
"""

from __future__ import annotations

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
from raft.runtime import THREADS, LateThread, may_run_handlers
from raft.transport.stream import SocketStream
from raft.util.lockfree import take_out

_log = get_logger(__name__)

_PIECE = 256 * 1024  # bytes read from a socket at a time
_PATIENCE = 60.0  # seconds a client may go without reading its responses before it is dropped


class Client(Protocol):
    """A connection served by the I/O loop. Methods run under the I/O lock and must not block."""

    stream: SocketStream
    """The connected stream, used only by the I/O loop from `add` until `end`."""

    def take(self, data: memoryview) -> None:
        """Handle received bytes. An exception closes the connection."""

    def give(self) -> bytes:
        """Return the next bytes to send, or b"" if there are none."""

    def held(self) -> int:
        """Return the number of bytes buffered for this client. Thread-safe."""

    def end(self, error: Exception | None) -> None:
        """Release all resources, including the stream, after the connection has ended."""

    def close(self) -> None:
        """Shut the socket down, so that the I/O loop ends the connection. Thread-safe."""


class Switchboard:
    """A selector loop that serves each added client until its connection ends."""

    def __init__(self, name: str, on_taken: Callable[[], float | None]) -> None:
        """Create the loop, whose thread starts with the first client.

        `on_taken` is called after each round of reads. It returns the longest time in seconds until
        it must be called again, or None for no limit.
        """
        self.clients: dict[Client, None] = {}
        self._on_taken = on_taken
        self._thread = LateThread(name, self._run)
        self._selector = selectors.DefaultSelector()
        self._bell, self._ear = socket.socketpair()  # wakes the I/O thread from select()
        self._selector.register(self._ear, EVENT_READ)
        # The I/O lock. The I/O thread holds it at all times, except while it waits in select().
        self._turn = threading.Lock()
        self._turn.acquire()
        # Non-empty while the I/O thread may be in select(). The thread that pops the item wakes it.
        self._sleeps: list[bool] = []
        self._new: deque[Client] = deque()
        self._ready: deque[Client] = deque()  # clients with responses to send
        # For each client whose socket is full: its deadline to resume reading, and the unsent
        # bytes. Ordered by deadline, earliest first.
        self.unread: dict[Client, tuple[float, memoryview]] = {}
        self._is_closed = False

    # ---- called from any thread ----

    def add(self, client: Client) -> None:
        """Start serving a client. Raise `ConnectionLostError` if the loop has been closed."""
        self._thread.start()
        self.clients[client] = None
        self._new.append(client)
        self._ring()
        if self._is_closed:  # the I/O thread may have exited without seeing this client
            raise ConnectionLostError("closed on this side")

    def send_to(self, client: Client, *, is_alone: bool = False) -> None:
        """Send a client's pending responses, directly or through the I/O thread.

        `is_alone` means that no other response is expected soon, so batching would gain nothing.
        """
        # A signal handler that raises on this thread could leave the I/O lock held.
        is_safe = is_alone and not may_run_handlers(THREADS)
        if is_safe and self._turn.acquire(blocking=False):
            try:
                if client not in self.unread:  # otherwise sent once the socket is writable
                    self._send(client)
                is_unread = client in self.unread
            finally:
                self._turn.release()
            if is_unread:  # the I/O thread must wait for the socket to become writable
                self._ring()
        else:
            self._ready.append(client)
            self._ring()

    def close(self, timeout: float | None) -> None:
        """Close all connections, and wait up to `timeout` seconds for the I/O thread to exit."""
        self._is_closed = True
        self._ring()
        if (thread := self._thread.chosen()) is not None:
            thread.join(timeout)
        for each in (self._selector, self._bell, self._ear):
            each.close()

    def _ring(self) -> None:
        if self._sleeps:
            try:
                self._sleeps.pop()
                self._bell.send(b"\0")
            except (IndexError, OSError):
                pass  # another thread is already waking the I/O thread, or it has exited

    # ---- called with the I/O lock held ----

    def _run(self) -> None:
        try:
            self._serve(memoryview(bytearray(_PIECE)))
        except Exception:  # noqa: BLE001 - top of the thread, so log any failure
            _log.exception("endpoint I/O loop failed, no longer serving clients")
        finally:
            self._is_closed = True
            for client in list(self.clients):
                self._end(client, None)

    def _serve(self, piece: memoryview) -> None:
        seconds: float | None = None
        while not self._is_closed:
            for key, events in self._wait(seconds):
                if key.data is None:
                    self._ear.recv(1)
                    continue
                if events & EVENT_WRITE:
                    self._send(key.data)
                if events & EVENT_READ:
                    self._receive(key.data, piece)
            for client in take_out(self._new):
                with suppress(ValueError):  # the socket is already closed
                    self._selector.register(client.stream.sock, EVENT_READ, client)
                self._receive(client, piece)  # data may have arrived with the handshake
            seconds = self._on_taken()
            for client in dict.fromkeys(take_out(self._ready)):
                if client not in self.unread:
                    self._send(client)

    def _wait(self, seconds: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        """Drop clients that have stopped reading, then wait up to `seconds` for socket events."""
        self._sleeps.append(True)  # set before checking the queues, so no wake-up is lost
        while self.unread:
            client, (until, _) = next(iter(self.unread.items()))
            left = until - THREADS.monotonic()
            if left > 0.0:
                seconds = left if seconds is None else min(left, seconds)
                break
            self._end(client, ConnectionLostError("the client is not reading its responses"))
        if self._new or self._ready or self._is_closed:
            seconds = 0.0
        self._turn.release()
        try:
            return self._selector.select(seconds)
        finally:
            self._turn.acquire()
            self._sleeps.clear()

    def _receive(self, client: Client, piece: memoryview) -> None:
        """Read the available bytes from a client's socket and pass them to the client object."""
        stream = client.stream
        try:
            # The selector has already waited, so this read does not block.
            while client in self.clients and (count := stream._try_receive(piece)) is not None:
                if not count:
                    self._end(client, None)
                    return
                client.take(piece[:count])
                if not stream._may_hold:
                    return  # the stream buffers nothing, so the selector reports any more data
        except ConnectionError:
            self._end(client, None)  # the client disconnected with responses unread
        except Exception as error:  # noqa: BLE001 - close only this connection
            self._end(client, error)

    def _send(self, client: Client) -> None:
        """Write as much of a client's pending output as its socket accepts without blocking."""
        if client not in self.clients:
            return
        _, rest = self.unread.get(client, (0.0, memoryview(b"")))
        try:
            while rest or (rest := memoryview(client.give())):
                sent = client.stream._try_send(rest)
                rest = rest[sent:]
                if rest:
                    break
        except OSError:
            self._end(client, None)  # the client has disconnected
            return
        except Exception as error:  # noqa: BLE001 - close only this connection
            self._end(client, error)
            return
        if bool(rest) != (client in self.unread):
            wanted = EVENT_READ | (EVENT_WRITE if rest else 0)
            self._selector.modify(client.stream.sock, wanted, client)
        self.unread.pop(client, None)
        if rest:
            self.unread[client] = (THREADS.monotonic() + _PATIENCE, rest)

    def _end(self, client: Client, error: Exception | None) -> None:
        if client in self.clients:
            del self.clients[client]
            self.unread.pop(client, None)
            with suppress(KeyError, ValueError):  # the socket may not be registered yet
                self._selector.unregister(client.stream.sock)
            client.end(error)
