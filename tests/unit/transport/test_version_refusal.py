"""Test that peers and clients without a common protocol version are refused, with advice.

The `OLD_` bytes were recorded from version 0.9.0.
"""

import socket
import tempfile
from contextlib import contextmanager

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import EnqueueTimeoutError, ProtocolError, UnsupportedProtocolError
from raft.ipc.protocol import GREETING, HIGHEST_VERSION, agree_on_version
from raft.testing.cluster import Cluster
from raft.testing.transport_contract import InBackground, raised_by
from raft.transport import TCPTransport
from raft.transport.connection import UPGRADE_ADVICE, Greeting, decode_greeting
from raft.util import system
from tests.unit.transport.tools import REQUEST, WAIT_TIMEOUT, FakePeer, complaints, dial

OLD_GREETING = bytes.fromhex("5241465450590d0a00105171ef67870102626331636f6c64636e65776060")
OLD_REFUSAL = (
    b"RAFTPY\r\n\x00\xa5[AR\xc7\x87\x01\x02bc1coldcnewtunsupported-protocolx\x80no common protocol"
    b" version: this side speaks 1 to 2, server new speaks 3 to 3. Install the newer version of"
    b" raft-threads on both"
)
OLD_CLIENT_GREETING = b"raft endpoint 1\n"  # its nodes send the same
REFUSAL = (
    "no common protocol version: server new speaks 3 to 3, server old speaks 1 to 2. Stop all nodes"
    " and clients, install the newer version of raft-threads everywhere, and start them again"
)
needs_unix_sockets = pytest.mark.skipif(not system.HAS_UNIX_SOCKETS, reason="needs Unix sockets")


@contextmanager
def new_server(**options):
    transport = TCPTransport("127.0.0.1:0", timeout=WAIT_TIMEOUT, **options)
    transport.identify("new", lambda: "c1")
    transport.consumer()
    try:
        yield transport
    finally:
        transport.close()


def read_all(sock):
    return b"".join(iter(lambda: sock.recv(4096), b""))


def test_an_old_peer_that_dials_is_told_what_to_do_and_logged_once(caplog):
    with new_server() as server:
        for number in range(30):
            with dial(server) as sock:
                sock.sendall(OLD_GREETING)
                answer = decode_greeting(read_all(sock)[14:])
            assert (answer.refusal, answer.refusal_text) == ("unsupported-protocol", REFUSAL)
            with dial(server) as sock:  # another server on the same host
                sock.sendall(Greeting(1, 2, "c1", f"n{number}", "new").encode())
                read_all(sock)

    (logged,) = complaints(caplog)
    assert REFUSAL in logged


def test_dialing_an_old_peer_fails_with_what_to_do():
    def refuse(link):
        link.await_input(WAIT_TIMEOUT)
        link.stream.send(OLD_REFUSAL, WAIT_TIMEOUT)

    with new_server() as server, FakePeer(refuse) as peer:
        error = raised_by(lambda: server.append_entries("old", peer.address, REQUEST))

    assert (type(error), str(error)) == (UnsupportedProtocolError, REFUSAL)


def test_an_old_peer_with_a_secret_is_logged_for_its_version(caplog):
    with new_server(secret=b"s" * 32) as server, dial(server) as sock:
        sock.sendall(b"RAFTKEY\n" + bytes(40))
        sock.shutdown(socket.SHUT_WR)
        read_all(sock)

    (logged,) = complaints(caplog)
    assert f"runs an older version. {UPGRADE_ADVICE}" in logged


@needs_unix_sockets
def test_an_old_client_is_refused_and_logged_once(caplog):
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(1) as cluster,
        Endpoint(cluster.leader().node, f"{folder}/s"),
    ):
        for _ in range(30):
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(WAIT_TIMEOUT)
                sock.connect(f"{folder}/s")
                sock.sendall(OLD_CLIENT_GREETING)
                assert read_all(sock) == GREETING

    assert caplog.text.count(UPGRADE_ADVICE) == 1


@needs_unix_sockets
def test_a_client_of_an_old_node_fails_at_its_first_attempt_with_what_to_do():
    def greet():
        with listening.accept()[0] as sock:
            sock.sendall(OLD_CLIENT_GREETING)
            return read_all(sock)

    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listening:
        listening.settimeout(WAIT_TIMEOUT)
        listening.bind(f"{folder}/s")
        listening.listen()
        old_node = InBackground(greet)
        with RaftClient(f"{folder}/s") as client, pytest.raises(EnqueueTimeoutError) as raised:
            client.call(b"x")

        assert old_node.outcome() == GREETING
    assert str(raised.value).endswith(f"speaks 1 to 1. {UPGRADE_ADVICE}")


def test_a_later_client_or_node_uses_the_highest_common_version():
    assert agree_on_version(b"raft link 01-99\n", "peer") == HIGHEST_VERSION
    with pytest.raises(UnsupportedProtocolError, match="the other side speaks 98 to 99"):
        agree_on_version(b"raft link 98-99\n", "peer")
    with pytest.raises(ProtocolError, match="does not speak this protocol"):
        agree_on_version(b"HTTP/1.1 400 Bad", "peer")
