"""Test the hashicorp/raft wire protocol with slow peers and large messages."""

import socket
import threading
from contextlib import closing, contextmanager

import msgpack.fallback
import pytest

from raft.errors import ProtocolError, RemoteError, RPCTimeoutError, WrongServerError
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestPreVoteRequest,
    RPCHeader,
)
from raft.runtime import THREADS
from raft.transport import NetworkTransport
from raft.transport.hashicorp import HashicorpConnection, HashicorpTransport, _IncomingSnapshot
from raft.transport.hashicorp_codec import encode_request, encode_response
from raft.transport.stream import SocketStream
from raft.types import Log
from tests.unit.transport.tools import HEARTBEAT, RESPONSE, WAIT_TIMEOUT, identity


@contextmanager
def bare():
    left, right = socket.socketpair()
    ours = HashicorpConnection(SocketStream(left, "peer:1", THREADS, lambda _: None), THREADS)
    try:
        yield ours, right
    finally:
        ours.close()
        right.close()


def test_the_memory_of_a_large_message_is_given_back():
    large = AppendEntriesRequest(RPCHeader("a", "a:1"), 3, 1, 1, (Log(2, 3, data=bytes(5 << 20)),))
    with bare() as (ours, peer):
        sender = threading.Thread(
            target=peer.sendall, args=[encode_request(large) + encode_request(HEARTBEAT)]
        )
        sender.start()

        assert len(ours.receive_request(WAIT_TIMEOUT).entries[0].data) == 5 << 20
        assert ours.memory_usage() > 5 << 20
        unpacker = ours._unpacker
        sender.join()
        first = ours.receive_request(WAIT_TIMEOUT)
        peer.sendall(encode_request(HEARTBEAT))

        assert first == ours.receive_request(WAIT_TIMEOUT) == HEARTBEAT
        assert ours.memory_usage() < 1000
        assert ours._unpacker is not unpacker


@pytest.mark.parametrize("unpacker", [msgpack.Unpacker, msgpack.fallback.Unpacker])
def test_a_snapshot_comes_whole_in_pieces(unpacker, monkeypatch):
    """Also where msgpack has no C part, as on PyPy: that gives no bytes before all are there."""
    monkeypatch.setattr("raft.transport.hashicorp.Unpacker", unpacker)
    with bare() as (ours, peer):
        incoming = _IncomingSnapshot(ours, 250_000, WAIT_TIMEOUT)
        sender = threading.Thread(target=peer.sendall, args=[bytes(range(250)) * 1000])
        sender.start()

        assert incoming.read(100_000) + incoming.read() == bytes(range(250)) * 1000
        sender.join()


def test_an_answer_that_trickles_in_ends_by_the_timeout():
    with bare() as (ours, peer):
        is_over = threading.Event()

        def trickle():
            for byte in encode_response(RESPONSE):
                if is_over.wait(0.02):
                    return
                peer.sendall(bytes([byte]))

        thread = threading.Thread(target=trickle)
        thread.start()

        # With a timeout for each read, the whole response would arrive.
        with pytest.raises(RPCTimeoutError):
            ours.receive_response(AppendEntriesResponse, 0.1)

        is_over.set()
        thread.join()


def test_an_error_that_is_a_number_takes_no_memory():
    with bare() as (ours, peer):
        peer.sendall(b"\xce\xff\xff\xff\xff\xc0")  # four billion, of which `bytes` would make zeros

        with pytest.raises(ProtocolError, match="an error that is not a string"):
            ours.receive_response(AppendEntriesResponse, WAIT_TIMEOUT)


def test_an_answer_of_another_server_does_not_count():
    with bare() as (ours, peer):
        ours.client_handshake(identity("a"), "c", WAIT_TIMEOUT)
        peer.sendall(encode_response(RESPONSE))

        with pytest.raises(WrongServerError, match="server b answers at peer:1, where c was"):
            ours.receive_response(AppendEntriesResponse, WAIT_TIMEOUT)


def test_a_peer_without_support_for_pre_vote_counts_as_granting_it(monkeypatch):
    errors = iter(["unexpected command", "disk on fire"])

    def refuse(*_):
        raise RemoteError(next(errors))

    monkeypatch.setattr(NetworkTransport, "request_pre_vote", refuse)
    request = RequestPreVoteRequest(RPCHeader("a", "a:1"), 3, 1, 1)
    with closing(HashicorpTransport("127.0.0.1:0")) as transport:
        assert transport.request_pre_vote("b", "b:1", request).granted
        with pytest.raises(RemoteError):
            transport.request_pre_vote("b", "b:1", request)
