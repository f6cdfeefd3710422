"""The HTTP server on the port that RAFT_METRICS names."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from raft.runtime import THREADS
from raft.transport.listening import listen_with_retry

_EXIT_TIMEOUT = (
    3.0  # seconds for which the previous process may outlive its node, and keep the port
)


def start_metrics_server(
    address: str, handler: type[BaseHTTPRequestHandler]
) -> ThreadingHTTPServer:
    """Serve `handler` at HOST:PORT until the process exits. Raise `OSError` if binding fails."""
    server = ThreadingHTTPServer(("", 0), handler, bind_and_activate=False)
    server.socket.close()
    server.socket = listen_with_retry(address, _EXIT_TIMEOUT, THREADS)
    # The name has no `raft-` prefix, because this thread outlives the node.
    threading.Thread(target=server.serve_forever, name="metrics-port", daemon=True).start()
    return server
