"""The HTTP server on the port that RAFT_METRICS names."""

from __future__ import annotations

import socket
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from raft.runtime import THREADS
from raft.transport import forks
from raft.transport.listening import listen_with_retry

_EXIT_TIMEOUT = (
    3.0  # seconds for which the previous process may outlive its node, and keep the port
)


class _MetricsServer(ThreadingHTTPServer):
    def get_request(self) -> tuple[socket.socket, Any]:
        connection, name = forks.accept(self.socket)
        connection.settimeout(socket.getdefaulttimeout())  # macOS passes the listener's mode on
        return connection, name


def start_metrics_server(
    address: str, handler: type[BaseHTTPRequestHandler]
) -> ThreadingHTTPServer:
    """Serve `handler` at HOST:PORT until the process exits. Raise `OSError` if binding fails."""
    server = _MetricsServer(("", 0), handler, bind_and_activate=False)
    server.socket.close()
    server.socket = listen_with_retry(address, _EXIT_TIMEOUT, THREADS)
    server.socket.setblocking(False)
    forks.close_in_children(server.socket)
    # The name has no `raft-` prefix, because this thread outlives the node.
    THREADS.spawn("metrics-port", server.serve_forever)
    return server
