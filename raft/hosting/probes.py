"""HTTP health checks (`/livez`, `/readyz`) of `raft serve`, for Kubernetes and load balancers."""

from __future__ import annotations

import errno
import selectors
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus

from raft.errors import InvalidConfigError
from raft.runtime import THREADS, Deadline
from raft.transport import forks
from raft.transport.listening import listen

_PORT_RELEASE_TIMEOUT = (
    30.0  # seconds to wait for a previous process to release the port, or for shutdown
)
_RETRY_DELAY = 0.1  # seconds before retrying a failed bind or accept
_MAX_CONNECTIONS = 64
_MAX_REQUEST_BYTES = 8192  # maximum size of an HTTP request


@contextmanager
def serve_probes(address: str, is_ready: Callable[[], bool]) -> Iterator[None]:
    """Serve health checks at HOST:PORT for the duration of the block.

    `is_ready` is called on the probe server's only thread and must not block.
    """
    with _listen(address) as listening:
        waker, woken = socket.socketpair()
        forks.close_in_children(listening, waker, woken)
        probes = _ProbeServer(listening, woken, is_ready)
        thread = THREADS.spawn("raft-probes", probes.run)
        try:
            yield
        finally:
            waker.close()
            thread.join(_PORT_RELEASE_TIMEOUT)


def _listen(address: str) -> socket.socket:
    deadline = Deadline(THREADS, _PORT_RELEASE_TIMEOUT)
    while True:
        try:
            return listen(address, prefer_ipv4=True)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or deadline.is_over():
                raise InvalidConfigError(
                    f"RAFT_HEALTH: cannot listen at {address}: {error}. Choose an address that"
                    " is not in use"
                ) from error
        threading.Event().wait(_RETRY_DELAY)


class _ProbeServer:
    """A single-threaded HTTP server for health checks that evicts its oldest connection when full.

    The port is unauthenticated. With `http.server`, every idle connection would cost the node a
    thread and a file descriptor.
    """

    def __init__(
        self, listening: socket.socket, woken: socket.socket, is_ready: Callable[[], bool]
    ) -> None:
        self._listening, self._stop_socket, self._is_ready = listening, woken, is_ready
        self._requests: dict[socket.socket, bytes] = {}
        self._selector = selectors.DefaultSelector()
        listening.setblocking(False)
        for each in (listening, woken):
            self._selector.register(each, selectors.EVENT_READ)

    def run(self) -> None:
        with self._selector, self._stop_socket:
            while self._stop_socket not in (
                ready := {key.fileobj for key, _ in self._selector.select()}
            ):
                for connection in [each for each in self._requests if each in ready]:
                    self._read(connection)
                if self._listening in ready:
                    self._accept()
            for connection in list(self._requests):
                self._close(connection)

    def _accept(self) -> None:
        if len(self._requests) >= _MAX_CONNECTIONS:
            self._close(next(iter(self._requests)))
        try:
            connection, _ = forks.accept(self._listening)
        except OSError:  # the client disconnected, or the process is out of file descriptors
            threading.Event().wait(_RETRY_DELAY)
            return
        connection.setblocking(False)
        self._requests[connection] = b""
        self._selector.register(connection, selectors.EVENT_READ)

    def _read(self, connection: socket.socket) -> None:
        with suppress(OSError):
            piece = connection.recv(_MAX_REQUEST_BYTES)
            request = self._requests[connection] = self._requests[connection] + piece
            if b"\n\n" in request.replace(b"\r", b""):
                connection.send(self._build_response(request))
            elif piece and len(request) < _MAX_REQUEST_BYTES:
                return
        self._close(connection)

    def _build_response(self, request: bytes) -> bytes:
        method, _, rest = request.partition(b" ")
        path = rest.partition(b" ")[0].partition(b"?")[0]
        if path not in (b"/livez", b"/readyz"):
            status, text = HTTPStatus.NOT_FOUND, "ask for /livez or /readyz\n"
        elif path == b"/livez" or self._is_ready():
            status, text = HTTPStatus.OK, "ok\n"
        else:
            status, text = HTTPStatus.SERVICE_UNAVAILABLE, "not ready\n"
        return (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(text)}\r\nConnection: close\r\n\r\n"
            f"{'' if method == b'HEAD' else text}"
        ).encode()

    def _close(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        del self._requests[connection]
        connection.close()
