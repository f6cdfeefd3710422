"""One thread that reads what all clients of an endpoint ask, and sends them the answers.

So requests that come together are handled together, and answers leave together. With threads for
each client, those of a thousand would keep the interpreter from the node's own. While it waits, who
has an answer that is the only one for its client sends it, as to wake a thread takes longer.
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

_PIECE = 256 * 1024  # bytes that are read at a time
_PATIENCE = 60.0  # seconds in which a client reads nothing of what is sent


class Client(Protocol):
    """One client. Who has the turn of the switchboard calls, so nothing here may wait."""

    stream: SocketStream
    """Ready for sending and receiving; nobody else uses it from `add` to `end`."""

    def take(self, data: memoryview) -> None:
        """Handle bytes that have come; an exception ends the connection."""

    def give(self) -> bytes:
        """Return what is to be sent next, b"" for nothing."""

    def held(self) -> int:
        """Return how many bytes are kept for it; any thread may call."""

    def end(self, error: Exception | None) -> None:
        """Let go of everything, the stream included: the connection is over."""

    def close(self) -> None:
        """Have the connection end, by shutting its socket down; any thread may call."""


class Switchboard:
    """Serves clients from `add` on, until their connection ends."""

    def __init__(self, name: str, on_taken: Callable[[], float | None]) -> None:
        """Call `on_taken` when all that has come was taken, and after the seconds it returns."""
        self.clients: dict[Client, None] = {}
        self._on_taken = on_taken
        self._thread = LateThread(name, self._run)
        self._selector = selectors.DefaultSelector()
        self._bell, self._ear = socket.socketpair()  # wakes the thread
        self._selector.register(self._ear, EVENT_READ)
        # Held by who serves clients: always the thread, but while it waits for news.
        self._turn = threading.Lock()
        self._turn.acquire()
        self._sleeps: list[bool] = []  # not empty while the thread may wait: who takes it out rings
        self._new: deque[Client] = deque()
        self._ready: deque[Client] = deque()  # those who have something to give
        # What clients have not read yet, and until when they must go on: the most urgent first.
        self.unread: dict[Client, tuple[float, memoryview]] = {}
        self._is_closed = False

    # ---- any thread ----

    def add(self, client: Client) -> None:
        """Serve one more client."""
        self._thread.start()
        self.clients[client] = None
        self._new.append(client)
        self._ring()
        if self._is_closed:  # perhaps nobody looks any more
            raise ConnectionLostError("closed on this side")

    def send_to(self, client: Client, *, is_alone: bool = False) -> None:
        """Send what a client gives; `is_alone` if nothing more is going to come soon."""
        is_safe = is_alone and not may_run_handlers(THREADS)  # one that raises might keep the turn
        if is_safe and self._turn.acquire(blocking=False):
            try:
                if client not in self.unread:  # else it follows when that is read
                    self._send(client)
                is_unread = client in self.unread
            finally:
                self._turn.release()
            if is_unread:  # the thread is to watch over that
                self._ring()
        else:
            self._ready.append(client)
            self._ring()

    def close(self, timeout: float | None) -> None:
        """End all connections; wait for that."""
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
                pass  # somebody else rings, or the thread has ended

    # ---- who has the turn ----

    def _run(self) -> None:
        try:
            self._serve(memoryview(bytearray(_PIECE)))
        except Exception:  # noqa: BLE001 - a thread's root: it must not end in silence
            _log.exception("clients are not served any more")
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
                with suppress(ValueError):  # it was closed at once
                    self._selector.register(client.stream.sock, EVENT_READ, client)
                self._receive(client, piece)  # what came with the handshake
            seconds = self._on_taken()
            for client in dict.fromkeys(take_out(self._ready)):
                if client not in self.unread:
                    self._send(client)

    def _wait(self, seconds: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for news, at most so long; let those go who have read nothing for too long."""
        self._sleeps.append(True)  # first: who brings something from now on rings
        while self.unread:
            client, (until, _) = next(iter(self.unread.items()))
            left = until - THREADS.monotonic()
            if left > 0.0:
                seconds = left if seconds is None else min(left, seconds)
                break
            self._end(client, ConnectionLostError("the client reads no answers"))
        if self._new or self._ready or self._is_closed:
            seconds = 0.0
        self._turn.release()
        try:
            return self._selector.select(seconds)
        finally:
            self._turn.acquire()
            self._sleeps.clear()

    def _receive(self, client: Client, piece: memoryview) -> None:
        """Take what has come."""
        stream = client.stream
        try:
            # One attempt, which does not wait: the selector has done so.
            while client in self.clients and (count := stream._try_receive(piece)) is not None:
                if not count:
                    self._end(client, None)
                    return
                client.take(piece[:count])
                if not stream._may_hold:
                    return  # the selector knows of all that is left
        except ConnectionError:
            self._end(client, None)  # it has left, and has not read its last answers
        except Exception as error:  # noqa: BLE001 - it ends this connection, and no other
            self._end(client, error)

    def _send(self, client: Client) -> None:
        """Send what there is, as much as the client takes at once."""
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
            self._end(client, None)  # it has left
            return
        except Exception as error:  # noqa: BLE001 - as above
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
            with suppress(KeyError, ValueError):  # it has just come
                self._selector.unregister(client.stream.sock)
            client.end(error)
