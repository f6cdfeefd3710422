"""The HTTP server on the port that RAFT_METRICS names."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from raft.transport.listening import listen


def start_metrics_server(
    address: str, handler: type[BaseHTTPRequestHandler]
) -> ThreadingHTTPServer:
    """Serve `handler` at HOST:PORT until the process exits. Raise `OSError` if binding fails."""
    server = ThreadingHTTPServer(("", 0), handler, bind_and_activate=False)
    server.socket.close()
    server.socket = listen(address)
    # The name has no `raft-` prefix, because this thread outlives the node.
    threading.Thread(target=server.serve_forever, name="metrics-port", daemon=True).start()
    return server
