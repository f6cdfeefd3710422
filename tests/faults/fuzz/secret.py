"""Fuzz target: a listener that requires a shared secret.

The fuzzing peer has recorded the first message of an honest peer, but does not know the secret.
No variant of that message may complete the handshake.
"""

import random
import socket

from raft.runtime import THREADS
from raft.transport.secret import SecretStream, _context
from tests.faults.fuzz.streams import StreamTarget
from tests.faults.fuzz.tls import spoiled_handshake

SECRET = bytes(range(32))


class SecretTarget(StreamTarget):
    """A listener whose peers know the secret."""

    def open(self, sock: socket.socket, *, inbound: bool) -> SecretStream:
        """Return an end of a connection."""
        return SecretStream(sock, "n1:1", THREADS, lambda _: None, (SECRET,), inbound=inbound)

    def draw(self, chance: random.Random) -> bytes:
        """Return what one hostile connection says."""
        return spoiled_handshake(chance, _context((SECRET,), inbound=False))
