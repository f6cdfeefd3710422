"""Tells when the process of a client has ended: what that held is free at once then.

A closed connection alone does not say so, because clients connect again. Linux tells whether a
process has ended; elsewhere, and over TCP, what was held is free when its time is over.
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

_CREDENTIALS = struct.Struct("3i")  # process, user, group
# By number, because a Python that was built on an old system lacks the names on any kernel.
_SO_PEERPIDFD, _PIDFD_OPEN = 77, 434
_OTHER_NUMBERS = ("alpha", "ia64", "mips", "parisc", "sparc")
_HAS_PIDFD = sys.platform == "linux" and not os.uname().machine.startswith(_OTHER_NUMBERS)


class Process:
    """The process at the other end of a socket file."""

    def __init__(self, sock: socket.socket) -> None:
        self._descriptor = -1
        if sock.family == socket.AF_UNIX and _HAS_PIDFD:
            with suppress(OSError):  # the kernel is too old, or the process has ended already
                self._descriptor = _open_peer(sock)

    def has_ended(self, timeout: float) -> bool:
        """Tell whether it has, or does within so many seconds; to be asked once."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor < 0:
            return False
        try:
            return wait_for(descriptor, POLLIN, timeout) != 0
        finally:
            os.close(descriptor)


def _open_peer(sock: socket.socket) -> int:
    """Return a descriptor of the process that has connected; -1 or `OSError` if there is none."""
    with suppress(OSError):  # since Linux 6.5, also for a process in another container
        return sock.getsockopt(socket.SOL_SOCKET, _SO_PEERPIDFD)
    if not hasattr(socket, "SO_PEERCRED"):
        return -1
    said = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    process = ctypes.c_long(_CREDENTIALS.unpack(said)[0])
    return int(ctypes.CDLL(None).syscall(ctypes.c_long(_PIDFD_OPEN), process, ctypes.c_long(0)))
