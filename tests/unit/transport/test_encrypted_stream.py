"""Test the behavior that is common to the streams with certificates and with a secret."""

import socket
import threading
from functools import partial

import pytest

from raft.errors import ConnectionLostError, RPCTimeoutError
from raft.runtime import THREADS
from raft.testing.transport_contract import InBackground, raised_by
from raft.transport.secret import SecretStream
from raft.transport.stream import SocketStream
from raft.transport.tls import TLSStream
from tests.unit.transport.certificates import Authority
from tests.unit.transport.tools import WAIT_TIMEOUT

SECRET = bytes(range(32))


@pytest.fixture(params=["tls", "secret"])
def streams(request, tmp_path):
    """Both ends of a connection, hands shaken: the one that dialed, and the other."""
    if request.param == "tls":
        contexts = Authority(tmp_path).contexts("b")
        contexts.server.num_tickets = 2  # which are no data
        made = [partial(TLSStream, context=c) for c in (contexts.client, contexts.server)]
        proven = frozenset({"b"})
    else:
        made = [partial(SecretStream, secrets=(SECRET,))] * 2
        proven = None
    ends = []
    for sock, make, inbound in zip(socket.socketpair(), made, (False, True), strict=True):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)  # records leave in pieces
        ends.append(make(sock, "peer", THREADS, lambda _: None, inbound=inbound))
    other = InBackground(lambda: ends[1].secure(WAIT_TIMEOUT))
    assert ends[0].secure(WAIT_TIMEOUT) == proven
    assert other.outcome() == proven
    yield ends
    for end in ends:
        end.close()


def receive(stream, count):
    data = bytearray(count)
    at = 0
    while at < count:
        at += stream.receive_into(memoryview(data)[at:], WAIT_TIMEOUT)
    return bytes(data)


@pytest.mark.slow
def test_both_ends_send_and_receive_at_once(streams):
    blocks = [bytes([side]) * 70_000 + b"end" for side in (1, 2)]
    whole = [block * 100 for block in blocks]

    sending = [
        InBackground(lambda s=s, w=w: s.send(w, WAIT_TIMEOUT))
        for s, w in zip(streams, whole, strict=True)
    ]
    receiving = [
        InBackground(lambda s=s, w=w: receive(s, len(w)))
        for s, w in zip(reversed(streams), whole, strict=True)
    ]

    assert [r.outcome() for r in receiving] == whole
    assert [s.outcome() for s in sending] == [None, None]


def test_wait_readable_loses_no_data(streams):
    near, far = streams
    assert near.wait_readable(0.01) is False

    far.send(b"hello", WAIT_TIMEOUT)

    assert near.wait_readable(WAIT_TIMEOUT)
    assert near.wait_readable(0)
    assert receive(near, 5) == b"hello"
    assert near.wait_readable(0) is False


def test_the_end_is_seen_and_the_other_way_stays_open(streams):
    near, far = streams
    far.send(b"bye", WAIT_TIMEOUT)
    far.end_sending()

    assert receive(near, 3) == b"bye"
    assert near.wait_readable(WAIT_TIMEOUT)
    assert near.receive_into(memoryview(bytearray(1)), WAIT_TIMEOUT) == 0
    near.send(b"and you", WAIT_TIMEOUT)
    assert receive(far, 7) == b"and you"


def test_closing_wakes_both_directions(streams):
    near, _ = streams
    sending = InBackground(lambda: near.send(bytes(64 * 1024 * 1024), 60.0))
    waiting = InBackground(lambda: near.receive_into(memoryview(bytearray(1)), 60.0))
    assert not near.is_hung_up()

    near.close()

    assert isinstance(sending.outcome(), ConnectionLostError)
    assert isinstance(waiting.outcome(), ConnectionLostError)


def test_bytes_changed_on_the_way_end_the_connection(streams):
    near, far = streams
    far.sock.send(b"\x17\x03\x03\x00\x20" + bytes(64))  # a record of 32 bytes, with a wrong MAC

    error = raised_by(lambda: near.receive_into(memoryview(bytearray(1)), WAIT_TIMEOUT))

    assert isinstance(error, ConnectionLostError)
    reasons = ("bad record mac", "record layer failure")
    assert any(reason in str(error) for reason in reasons)


def test_sending_nothing_is_harmless(streams):
    near, far = streams

    near.send(b"", WAIT_TIMEOUT)
    near.send(b"x", WAIT_TIMEOUT)

    assert receive(far, 1) == b"x"


def test_a_call_that_ends_during_close_leaves_the_descriptor_open_for_it():
    """Otherwise `close` could shut down another socket, which has got the same number."""
    sending, may_return = threading.Event(), threading.Event()
    descriptors, released = [], []

    class Slow(socket.socket):
        def send(self, data):
            sending.set()
            may_return.wait(WAIT_TIMEOUT)
            return len(data)

        def shutdown(self, how):
            may_return.set()
            sender.outcome()
            descriptors.append(self.fileno())

    stream = SocketStream(Slow(), "peer", THREADS, released.append)
    descriptor = stream.sock.fileno()
    sender = InBackground(lambda: stream.send(b"x", WAIT_TIMEOUT))
    assert sending.wait(WAIT_TIMEOUT)

    stream.close()
    stream.close()

    assert descriptors == [descriptor]
    assert (stream.sock.fileno(), released) == (-1, [stream])


class Empty(SocketStream):
    """Takes bytes off the socket in which there is no data, as TLS does with new keys."""

    def _try_receive(self, buffer):
        super()._try_receive(buffer)
        return None


def test_bytes_without_data_do_not_prolong_a_wait():
    ours, theirs = socket.socketpair()
    stream = Empty(ours, "peer", THREADS, lambda _: None)
    ended = threading.Event()

    def chatter():
        while not ended.wait(0.01):
            theirs.send(b"x")

    thread = threading.Thread(target=chatter, daemon=True)
    thread.start()
    try:
        with pytest.raises(RPCTimeoutError):
            stream.receive_into(memoryview(bytearray(1)), 0.1)
    finally:
        ended.set()
        thread.join()
        stream.close()
        theirs.close()
