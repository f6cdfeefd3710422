"""Detects that a client process has exited, so that its locks can be released immediately.

A closed connection is not proof of an exit, because clients reconnect. Detection uses a Linux
pidfd. On other systems, and over TCP, a dead client's locks are released when their leases expire.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys
from contextlib import suppress
from select import POLLIN

from raft.transport.stream import wait_for

_CREDENTIALS = struct.Struct("3i")  # struct ucred: pid, uid, gid
# Hard-coded, because a Python built on an old system lacks these constants even on a new kernel.
_SO_PEERPIDFD, _PIDFD_OPEN = 77, 434
_UNSUPPORTED_ARCHITECTURES = ("alpha", "ia64", "mips", "parisc", "sparc")
_HAS_PIDFD = sys.platform == "linux" and not os.uname().machine.startswith(
    _UNSUPPORTED_ARCHITECTURES
)


class PeerProcess:
    """A handle on the peer process of a Unix socket, used to detect that it has exited."""

    def __init__(self, sock: socket.socket) -> None:
        self.pidfd = -1
        """Becomes readable when the process exits. It is -1 if the exit cannot be observed."""
        if sock.family == socket.AF_UNIX and _HAS_PIDFD:
            with suppress(OSError):  # the kernel is too old, or the process has already exited
                self.pidfd = _open_peer_pidfd(sock)

    def wait_for_exit(self, timeout: float) -> bool:
        """Return True if the process exits within `timeout` seconds, or already has.

        Returns False at once if there is no pidfd.
        """
        return self.pidfd >= 0 and wait_for(self.pidfd, POLLIN, timeout) != 0

    def close(self) -> None:
        """Close the pidfd."""
        descriptor, self.pidfd = self.pidfd, -1
        if descriptor >= 0:
            os.close(descriptor)


def _open_peer_pidfd(sock: socket.socket) -> int:
    """Return a pidfd for the socket's peer. Return -1 or raise `OSError` if none is available."""
    with suppress(OSError):  # needs Linux 6.5; works even if the peer is in another container
        return sock.getsockopt(socket.SOL_SOCKET, _SO_PEERPIDFD)
    if not hasattr(socket, "SO_PEERCRED"):
        return -1
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    process = ctypes.c_long(_CREDENTIALS.unpack(credentials)[0])
    return int(ctypes.CDLL(None).syscall(ctypes.c_long(_PIDFD_OPEN), process, ctypes.c_long(0)))
