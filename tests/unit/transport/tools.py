"""Helpers for the transport tests, including fake peers that follow or violate the protocol."""

import logging
import os
import socket
import threading
from contextlib import contextmanager

from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotResponse,
    RPCHeader,
)
from raft.runtime import THREADS
from raft.transport.connection import Connection
from raft.transport.delivery import Identity
from raft.transport.stream import SocketStream

WAIT_TIMEOUT = 8.0
REQUEST = AppendEntriesRequest(RPCHeader("a", "a:1"), 3, 1, 1)
HEARTBEAT = AppendEntriesRequest(RPCHeader("a", "a:1"), 3)
INSTALLED = InstallSnapshotResponse(RPCHeader("b"), 3, True)
RESPONSE = AppendEntriesResponse(RPCHeader("b", "b:1"), 3, 7, True)


def identity(server_id, cluster_id=None):
    who = Identity()
    who.learn(server_id, lambda: cluster_id)
    return who


def connection(sock, peer="peer:1"):
    return Connection(SocketStream(sock, peer, THREADS, lambda _: None), THREADS)


@contextmanager
def connected():
    """Yield both ends of a new connection, before the handshake."""
    left, right = socket.socketpair()
    ours, theirs = connection(left), connection(right)
    try:
        yield ours, theirs
    finally:
        ours.close()
        theirs.close()


@contextmanager
def bare():
    """Yield a `Connection` and the raw socket at its other end."""
    left, right = socket.socketpair()
    right.settimeout(WAIT_TIMEOUT)
    ours = connection(left)
    try:
        yield ours, right
    finally:
        ours.close()
        right.close()


def dial(transport):
    """Return a raw socket that is connected to a listening transport."""
    host, _, port = transport.local_addr().rpartition(":")
    sock = socket.create_connection((host, int(port)), WAIT_TIMEOUT)
    sock.settimeout(WAIT_TIMEOUT)
    return sock


def is_closed_by_peer(sock):
    """Return True if the peer closes the socket, or False on data or a timeout."""
    try:
        return sock.recv(1) == b""
    except ConnectionResetError:
        return True
    except TimeoutError:
        return False


@contextmanager
def address_without_listener():
    """Yield an address that is bound but not listening, so that no other process can take it."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{sock.getsockname()[1]}"


class FakePeer:
    """A listener that accepts connections one at a time and runs the next script on each."""

    def __init__(self, *scripts):
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._scripts = scripts
        self._thread = threading.Thread(target=self._run, name="fake peer", daemon=True)

    def __enter__(self):
        self._listener.settimeout(WAIT_TIMEOUT)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._listener.close()
        self._thread.join(WAIT_TIMEOUT)
        assert not self._thread.is_alive()

    def _run(self):
        for script in self._scripts:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            link = connection(sock)
            try:
                script(link)
            finally:
                link.close()


def answer(link, times=1):
    """Complete the handshake and respond to `times` requests. A script for `FakePeer`."""
    link.server_handshake(identity("b"), WAIT_TIMEOUT)
    for _ in range(times):
        link.receive(WAIT_TIMEOUT)
        link.send_message(RESPONSE, WAIT_TIMEOUT)


def transport_threads():
    return sorted(t.name for t in threading.enumerate() if t.name.startswith("raft-"))


def open_descriptors():
    return len(os.listdir("/dev/fd"))


def complaints(caplog):
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


def telling(event, call):
    """Wrap `call` so that `event` is set when the call returns."""

    def call_and_tell(*args, **options):
        result = call(*args, **options)
        event.set()
        return result

    return call_and_tell
