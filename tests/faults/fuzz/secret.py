"""Fuzz target: a listener that requires a shared secret.

The fuzzing peer knows what is visible on the wire (the magic bytes and the secret's identifier),
but not the secret. Whatever it sends after the handshake must close the connection before any of it
is accepted as data.
"""

import random
import socket

from raft.runtime import THREADS
from raft.transport.secret import (
    _HELLO_BYTES,
    _MAGIC,
    _NONCE_BYTES,
    _TAG_BYTES,
    SecretStream,
    _secret_tag,
)
from tests.faults.fuzz.inputs import Inputs
from tests.faults.fuzz.streams import StreamTarget

SECRET = bytes(range(32))


class SecretTarget(StreamTarget):
    """A listener whose peers know the secret."""

    is_proof_in_handshake = False

    def open(self, sock: socket.socket, *, inbound: bool) -> SecretStream:
        """Return an end of a connection."""
        return SecretStream(sock, "n1:1", THREADS, lambda _: None, (SECRET,), inbound=inbound)

    def draw(self, chance: random.Random) -> bytes:
        """Return what one hostile connection says."""
        if chance.random() < 0.2:
            return Inputs(chance).draw()
        nonce = chance.randbytes(_NONCE_BYTES)
        name = _secret_tag(SECRET, nonce) if chance.random() < 0.8 else chance.randbytes(_TAG_BYTES)
        said = _MAGIC + nonce + name
        if chance.random() < 0.2:
            said = said[: chance.randrange(_HELLO_BYTES)]
        for _ in range(chance.randrange(5)):
            size = chance.choice((0, 1, 5, 32, 1000, 65536))
            lie = chance.choice((0, 1, 65537, 2**31, 2**32 - 1))
            length = size if chance.random() < 0.6 else lie
            said += length.to_bytes(4, "big") + chance.randbytes(size + 32)
        return said
