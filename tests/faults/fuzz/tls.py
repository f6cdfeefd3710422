"""Fuzz target: the TLS handshake of a listener, with an unauthenticated peer.

Traffic after the handshake is not fuzzed here: it is the native protocol, from a known peer.
"""

import random
import socket
import ssl
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raft.runtime import THREADS
from raft.transport.tls import TLSStream
from tests.faults.fuzz.inputs import Inputs
from tests.faults.fuzz.streams import StreamTarget
from tests.unit.transport.certificates import Authority

RECORD_TYPES = (20, 21, 22, 23, 24, 0, 255)


class TLSTarget(StreamTarget):
    """Server `n1` with mutual certificates."""

    honest = frozenset({"n2"})

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="fuzz-")
        authority = Authority(Path(self._folder.name))
        self._server = authority.contexts("n1").server
        self._client = authority.contexts("n2").client
        super().__init__()

    def close(self) -> None:
        """Remove the certificates."""
        self._folder.cleanup()

    def open(self, sock: socket.socket, *, inbound: bool) -> TLSStream:
        """Return an end of a connection."""
        sock.setblocking(False)
        context = self._server if inbound else self._client
        return TLSStream(sock, "hostile:1", THREADS, lambda _: None, context, inbound=inbound)

    def draw(self, chance: random.Random) -> bytes:
        """Return what one hostile connection says."""
        return spoiled_handshake(chance, self._client)


def spoiled_handshake(chance: random.Random, context: ssl.SSLContext) -> bytes:
    """Return random input, or a damaged copy of what a client with this context says first."""
    if chance.random() < 0.2:
        return Inputs(chance).draw()
    hello = _hello(context)
    spoil: Callable[[], bytes] = chance.choice(
        (
            lambda: _flipped(chance, hello),
            lambda: hello[: chance.randrange(len(hello))],
            lambda: hello + chance.randbytes(chance.randrange(1, 300)),
            lambda: hello + hello,
            lambda: _record(chance, hello[5:]),
            lambda: hello + _record(chance, chance.randbytes(chance.randrange(200))),
            lambda: _record(chance, chance.randbytes(chance.randrange(200))),
        )
    )
    return spoil()


def _hello(context: ssl.SSLContext) -> bytes:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(incoming, outgoing).do_handshake()
    return outgoing.read()


def _flipped(chance: random.Random, data: bytes) -> bytes:
    changed = bytearray(data)
    for _ in range(chance.randint(1, 8)):
        changed[chance.randrange(len(changed))] ^= 1 << chance.randrange(8)
    return bytes(changed)


def _record(chance: random.Random, payload: bytes) -> bytes:
    length = len(payload) if chance.random() < 0.5 else chance.randrange(1 << 16)
    version = chance.choice((0x0300, 0x0301, 0x0303, 0x0304, 0xFFFF))
    head = bytes([chance.choice(RECORD_TYPES)]) + version.to_bytes(2, "big")
    return head + length.to_bytes(2, "big") + payload
