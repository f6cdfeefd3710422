"""Test over TCP that the first election waits for a voter that is starting, and for no other."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import raft
from raft.cli.certificates import Authority
from raft.errors import ClusterMismatchError, PeerUnreachableError, RaftError, RPCTimeoutError
from raft.messages import RequestPreVoteRequest, RPCHeader
from raft.transport import MutualTLS, TLSTransport
from raft.transport.hashicorp import HashicorpTransport

pytestmark = pytest.mark.real_time

ANY_PORT = "127.0.0.1:0"


def open_tls(folder):
    issued = Authority.create(folder / "ca", "test", 30).issue("n1", 30)
    files = [issued / name for name in ("server.crt", "server.key", "authority.crt")]
    return TLSTransport(ANY_PORT, ssl_context=MutualTLS.from_files(*files))


TRANSPORTS = {
    "plain": lambda _: raft.TCPTransport(ANY_PORT),
    "secret": lambda _: raft.TCPTransport(ANY_PORT, secret=bytes(range(32))),
    "tls": open_tls,
    "hashicorp": lambda _: HashicorpTransport(ANY_PORT),
}


@pytest.fixture(params=TRANSPORTS)
def transport(request, tmp_path):
    with closing(TRANSPORTS[request.param](tmp_path)) as opened:
        yield opened


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0), backlog=1) as listening:
        listening.settimeout(10)
        yield listening


def address_of(port):
    return f"127.0.0.1:{port.getsockname()[1]}"


def failed_vote(transport, address, timeout=0.05):
    request = RequestPreVoteRequest(RPCHeader("n1"), 2, 1, 1)
    with pytest.raises(RaftError) as caught:
        transport.request_pre_vote("n3", address, request, timeout)
    return caught.value


def test_a_silent_port_counts_as_listening_until_it_refuses(transport, port):
    address = address_of(port)
    assert isinstance(failed_vote(transport, address), RPCTimeoutError)
    assert transport._is_listening("n3")

    port.close()
    failed_vote(transport, address, 10)

    assert not transport._is_listening("n3")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems may refuse the connection")
def test_a_full_backlog_neither_ends_nor_gives_the_evidence(transport, port):
    errors = (failed_vote(transport, address_of(port)) for _ in range(10))
    assert any(isinstance(each, PeerUnreachableError) for each in errors)
    assert transport._is_listening("n3")

    with closing(raft.TCPTransport(ANY_PORT)) as late:  # it sees a host that is switched off
        failed_vote(late, address_of(port))
        assert not late._is_listening("n3")


def test_a_proxy_that_hangs_up_does_not_count_as_listening(transport, port):
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: port.accept()[0].close())
        failed_vote(transport, address_of(port), 10)

    assert not transport._is_listening("n3")


def test_a_survivor_with_another_cluster_id_still_counts_as_listening():
    """Otherwise the candidate could win before that refusal has reached its main thread."""
    with closing(raft.TCPTransport(ANY_PORT)) as own, closing(raft.TCPTransport(ANY_PORT)) as other:
        own.identify("n1", lambda: "new")
        other.identify("n3", lambda: "recovered")
        other.consumer()

        assert isinstance(failed_vote(own, other.local_addr(), 10), ClusterMismatchError)
        assert own._is_listening("n3")
