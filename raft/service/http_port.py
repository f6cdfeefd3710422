"""The HTTP server of RAFT_HEALTH and RAFT_METRICS, which answers GET requests on one thread.

These ports are unauthenticated. With `http.server`, every idle connection would cost the node a
thread and a file descriptor, whereas this server evicts its oldest connection when it is full.
"""

import selectors
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from raft.logs import get_logger
from raft.runtime import THREADS, Deadline
from raft.transport import forks

_log = get_logger(__name__)

_RETRY_DELAY = 0.1  # seconds before retrying a failed accept
_CLOSE_TIMEOUT = 30.0  # seconds
_MAX_CONNECTIONS = 64
_MAX_REQUEST_BYTES = 64 * 1024
_DISCARD_SECONDS = 2.0  # for which the rest of a larger request is read
_HEADERS_TOO_LARGE = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\n"
    b"Content-Length: 0\r\nConnection: close\r\n\r\n"
)

# Like a WSGI application, but it gets only the request line and the headers.
Page = Callable[[dict[str, str], Callable[..., Any]], Iterable[bytes]]


class HTTPPort:
    """Serves a page on a listening socket, which it owns, until `close`."""

    def __init__(self, listening: socket.socket, page: Page, thread_name: str) -> None:
        self._listening, self._page = listening, page
        self._waker, self._woken = socket.socketpair()
        forks.close_in_children(listening, self._waker, self._woken)
        # A connection's request so far, and then the rest of its response. The oldest is first.
        self._buffers: dict[socket.socket, bytes] = {}
        self._selector = selectors.DefaultSelector()
        listening.setblocking(False)
        for each in (listening, self._woken):
            self._selector.register(each, selectors.EVENT_READ)
        self._thread = THREADS.spawn(thread_name, self._run)

    def close(self) -> None:
        """Close the port and its connections."""
        self._waker.close()
        self._thread.join(_CLOSE_TIMEOUT)

    def _run(self) -> None:
        with self._selector, self._woken, self._listening:
            while True:
                ready = {key.fileobj: key.data for key, _ in self._selector.select()}
                if self._woken in ready:
                    break
                for connection in [each for each in self._buffers if each in ready]:
                    self._continue(connection, ready[connection])
                if self._listening in ready:
                    self._accept()
            for connection in list(self._buffers):
                self._drop(connection)

    def _accept(self) -> None:
        if len(self._buffers) >= _MAX_CONNECTIONS:
            self._drop(next(iter(self._buffers)))
        try:
            connection, _ = forks.accept(self._listening)
        except OSError:  # the client disconnected, or the process is out of file descriptors
            THREADS.event().wait(_RETRY_DELAY)
            return
        connection.setblocking(False)
        self._buffers[connection] = b""
        self._selector.register(connection, selectors.EVENT_READ, self._read)

    def _continue(self, connection: socket.socket, step: Callable[[socket.socket], bool]) -> None:
        """Read or write, and close the connection unless the step says that more is to come."""
        with suppress(OSError):
            if step(connection):
                return
        self._drop(connection)

    def _read(self, connection: socket.socket) -> bool:
        piece = connection.recv(_MAX_REQUEST_BYTES)
        request = self._buffers[connection] = self._buffers[connection] + piece
        head, is_complete, _ = request.replace(b"\r", b"").partition(b"\n\n")
        if not is_complete:
            if len(request) >= _MAX_REQUEST_BYTES:
                self._refuse(connection)
            return bool(piece)
        self._buffers[connection] = _respond(self._page, _parse_head(head))
        self._selector.modify(connection, selectors.EVENT_WRITE, self._write)
        return self._write(connection)

    def _refuse(self, connection: socket.socket) -> None:
        """Answer 431, and read on, because closing a socket with unread data resets it."""
        connection.send(_HEADERS_TOO_LARGE)
        connection.shutdown(socket.SHUT_WR)
        self._buffers[connection] = b""
        discard = partial(_discard, Deadline(THREADS, _DISCARD_SECONDS))
        self._selector.modify(connection, selectors.EVENT_READ, discard)

    def _write(self, connection: socket.socket) -> bool:
        sent = connection.send(self._buffers[connection])
        self._buffers[connection] = self._buffers[connection][sent:]
        return bool(self._buffers[connection])

    def _drop(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        del self._buffers[connection]
        connection.close()


def _discard(deadline: Deadline, connection: socket.socket) -> bool:
    return bool(connection.recv(_MAX_REQUEST_BYTES)) and not deadline.is_over()


def _parse_head(head: bytes) -> dict[str, str]:
    request_line, *headers = head.decode("latin-1").split("\n")
    method, _, rest = request_line.partition(" ")
    path, _, query = rest.partition(" ")[0].partition("?")
    request = {"REQUEST_METHOD": method, "PATH_INFO": path, "QUERY_STRING": query}
    for header in headers:
        name, _, value = header.partition(":")
        request["HTTP_" + name.upper().replace("-", "_")] = value.strip()
    return request


def _respond(page: Page, request: dict[str, str]) -> bytes:
    lines: list[str] = []

    def start_response(status: str, headers: list[tuple[str, str]]) -> None:
        lines[:] = [f"HTTP/1.1 {status}", *(f"{name}: {value}" for name, value in headers if name)]

    try:
        body = b"".join(page(request, start_response))
    except Exception:  # noqa: BLE001 - the application may have registered its own collectors
        _log.exception("failed to answer an HTTP request")
        start_response("500 Internal Server Error", [])
        body = b""
    lines += [f"Content-Length: {len(body)}", "Connection: close", "", ""]
    return "\r\n".join(lines).encode() + (b"" if request["REQUEST_METHOD"] == "HEAD" else body)
