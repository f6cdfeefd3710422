"""Detects that a client process has exited, so that its locks can be released immediately.

A closed connection is not proof of an exit, because clients reconnect. Detection uses a Linux
pidfd. On other systems, and over TCP, a dead client's locks are released when their leases expire.
"""

import os
import socket

from raft.util import system


class PeerProcess:
    """A handle on the peer process of a Unix socket, used to detect that it has exited."""

    def __init__(self, sock: socket.socket) -> None:
        self.pidfd = system.open_peer_pidfd(sock)
        """Becomes readable when the process exits. It is -1 if the exit cannot be observed."""

    def wait_for_exit(self, timeout: float) -> bool:
        """Return True if the process exits within `timeout` seconds, or already has.

        Returns False at once if there is no pidfd.
        """
        return self.pidfd >= 0 and system.wait_for(self.pidfd, system.POLLIN, timeout) != 0

    def close(self) -> None:
        """Close the pidfd."""
        descriptor, self.pidfd = self.pidfd, -1
        if descriptor >= 0:
            os.close(descriptor)
