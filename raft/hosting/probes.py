"""HTTP health checks (`/livez`, `/readyz`) of `raft serve`, for Kubernetes and load balancers."""

import errno
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from raft.errors import InvalidConfigError
from raft.runtime import THREADS, Deadline
from raft.service.http_port import HTTPPort
from raft.transport.listening import listen

_PORT_RELEASE_TIMEOUT = 30.0  # seconds to wait for a previous process to release the port
_RETRY_DELAY = 0.1  # seconds before retrying a failed bind


@contextmanager
def serve_probes(address: str, is_ready: Callable[[], bool]) -> Iterator[None]:
    """Serve health checks at HOST:PORT for the duration of the block.

    `is_ready` is called on the probe server's only thread and must not block.
    """

    def page(request: dict[str, str], start_response: Callable[..., object]) -> list[bytes]:
        path = request["PATH_INFO"]
        if path not in ("/livez", "/readyz"):
            status, text = "404 Not Found", b"ask for /livez or /readyz\n"
        elif path == "/livez" or is_ready():
            status, text = "200 OK", b"ok\n"
        else:
            status, text = "503 Service Unavailable", b"not ready\n"
        start_response(status, [("Content-Type", "text/plain")])
        return [text]

    with closing(HTTPPort(_listen(address), page, "raft-probes")):
        yield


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
