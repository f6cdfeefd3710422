"""Run the public transport contract tests against the transports in `raft.transport`."""

import pytest

from raft.codec import decode_message, encode_message
from raft.messages import InstallSnapshotRequest, RPCHeader, TimeoutNowRequest
from raft.testing.transport_contract import (
    REFUSED,
    SERVERS,
    A,
    Answering,
    TransportContract,
    Zeros,
    answer_with,
)
from raft.transport import InmemTransport, TCPTransport, TLSTransport
from raft.transport.hashicorp import HashicorpTransport
from tests.unit.transport.certificates import Authority


def in_memory(_):
    a, b = InmemTransport(timeout=5.0), InmemTransport(timeout=5.0)
    a.connect(b.local_addr(), b)
    b.connect(a.local_addr(), a)
    return a, b


def over_tcp(_, **options):
    return [TCPTransport("127.0.0.1:0", timeout=5.0, **options) for _ in "ab"]


def with_a_secret(folder):
    return over_tcp(folder, secret=bytes(range(32)))


def over_tls(folder):
    contexts = map(Authority(folder).contexts, "ab")
    return [TLSTransport("127.0.0.1:0", timeout=5.0, ssl_context=each) for each in contexts]


def looking_addresses_up(_):
    book = {}
    a, b = (TCPTransport("127.0.0.1:0", None, 5.0, 3, Book(book)) for _ in "ab")
    book.update(a=a.local_addr(), b=b.local_addr(), c=b.local_addr())
    return a, b


class TestTransports(TransportContract):
    @pytest.fixture(
        params=[in_memory, over_tcp, with_a_secret, over_tls, looking_addresses_up],
        ids=lambda make: make.__name__,
    )
    def transports(self, request, tmp_path):
        a, b = request.param(tmp_path)
        a.identify("a", lambda: "cluster")
        b.identify("b", lambda: "cluster")
        yield a, b
        a.close()
        b.close()


class TestHashicorpTransport(TransportContract):
    @pytest.fixture
    def transports(self):
        a, b = (HashicorpTransport("127.0.0.1:0", timeout=5.0) for _ in "ab")
        yield a, b
        a.close()
        b.close()

    def test_a_snapshot_can_be_refused_unread(self, transports):
        """Here the answer is read once all was sent, so the rest must be taken in."""
        a, b = transports
        size = 32 * 1024 * 1024
        request = InstallSnapshotRequest(A, 10, 100, 9, SERVERS, 50, size)

        with Answering(b, answer_with(REFUSED)):
            assert a.install_snapshot("b", b.local_addr(), request, Zeros(size)) == REFUSED
            assert a.install_snapshot("b", b.local_addr(), request, Zeros(size)) == REFUSED


class Book:
    def __init__(self, addresses):
        self._addresses = addresses

    def server_addr(self, server_id):
        return self._addresses[server_id]


@pytest.mark.parametrize(
    "make", [lambda: InmemTransport("a:1"), lambda: TCPTransport("127.0.0.1:0")]
)
def test_an_address_is_the_same_behind_the_wire(make):
    """TRA-06, TRA-27: there is no encoding of addresses alone, they are text in headers."""
    transport = make()
    request = TimeoutNowRequest(RPCHeader("a", transport.local_addr()))

    assert decode_message(*encode_message(request)).header.address == transport.local_addr()
    transport.close()
