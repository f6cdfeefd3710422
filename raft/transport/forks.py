"""Keeps the library's sockets out of forked children.

A child that outlives its parent would keep the node's ports in use, and hide the node's end from
peers and clients. So sockets are registered here when they are opened, and the child closes them.
Only a transport's listener is left to `StreamLayer.abandon`, which custom layers implement too.
"""

import os
import socket
from types import MethodType
from typing import Any

from raft.runtime import after_fork_in_child
from raft.util import system


def close_in_children(*sockets: socket.socket) -> None:
    """Make each forked child close its copies of these sockets. The parent's stay open."""
    for sock in sockets:
        after_fork_in_child(MethodType(close_inherited, sock))


def close_inherited(sock: socket.socket) -> None:
    """Close the descriptor at once. `sock.close` would wait for the files of `sock.makefile`."""
    descriptor = sock.detach()
    if descriptor >= 0:
        os.close(descriptor)  # gevent aborts after `socket.close`, which it does not patch


def accept(listening: socket.socket) -> tuple[socket.socket, Any]:
    """Accept a connection that no child will keep. Call this only if `listening` is readable."""
    with system.FORK_LOCK:
        sock, name = listening.accept()
        close_in_children(sock)
    return sock, name
