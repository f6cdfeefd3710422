"""Base fuzz target and invariant checks for streams that authenticate before accepting data."""

import os
import random
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from raft.errors import ConnectionLostError, ProtocolError
from raft.transport.stream import SocketStream
from raft.types import ServerID
from tests.faults.fuzz.listener import ViolationError

WAIT_TIMEOUT = 10.0  # seconds


class StreamTarget:
    """Takes connections in. `close` it in the end."""

    honest: frozenset[ServerID] | None = None
    """Who an honest peer proves to be."""

    def __init__(self) -> None:
        self._descriptors = len(os.listdir("/dev/fd"))

    def close(self) -> None:
        """Let go of what is not memory."""

    def draw(self, chance: random.Random) -> bytes:
        """Return what one hostile connection says."""
        raise NotImplementedError

    def open(self, sock: socket.socket, *, inbound: bool) -> SocketStream:
        """Return one end of a connection; an honest peer has the other."""
        raise NotImplementedError

    def feed(self, data: bytes) -> None:
        """Take a connection with these bytes in: it must be refused, and leave nothing behind."""
        near, peer = socket.socketpair()
        stream = self.open(near, inbound=True)
        with peer, said(peer, data):
            try:
                stream.secure(WAIT_TIMEOUT)
            except ProtocolError, ConnectionLostError:
                pass
            except Exception as error:
                raise ViolationError(f"refused by {error!r}") from error
            else:
                raise ViolationError("a peer that proved nothing was let in")
            finally:
                stream.close()

    def check_service(self) -> None:
        """Raise unless an honest peer is heard, and no descriptor is left."""
        near, far = socket.socketpair()
        ours, theirs = self.open(near, inbound=True), self.open(far, inbound=False)

        def speak() -> None:
            theirs.secure(WAIT_TIMEOUT)
            theirs.send(b"x", WAIT_TIMEOUT)

        thread = threading.Thread(target=speak, daemon=True)
        thread.start()
        try:
            if ours.secure(WAIT_TIMEOUT) != self.honest:
                raise ViolationError("an honest peer was not known")
            if ours.receive_into(memoryview(bytearray(9)), WAIT_TIMEOUT) != 1:
                raise ViolationError("an honest peer was not heard")
        finally:
            thread.join()
            ours.close()
            theirs.close()
        if len(os.listdir("/dev/fd")) > self._descriptors:
            raise ViolationError("descriptors are left")


@contextmanager
def said(peer: socket.socket, data: bytes) -> Iterator[None]:
    """Have a peer say all it will ever say, while somebody listens or has closed."""

    def say() -> None:
        try:
            peer.sendall(data)
            peer.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # it was refused before

    thread = threading.Thread(target=say, daemon=True)
    thread.start()
    try:
        yield
    finally:
        thread.join()
