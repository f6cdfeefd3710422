"""Test the example gRPC transport against the transport contract and in a cluster."""

import ipaddress
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import grpc
import pytest
from cryptography import x509

from examples.grpc_app.transport import Credentials, GRPCTransport
from examples.ports import free_address
from raft import (
    Configuration,
    InvalidConfigError,
    PeerUnreachableError,
    Raft,
    Server,
    TransportError,
)
from raft.messages import ForwardRequest, RPCHeader
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import fast_config
from raft.testing.fsm import RecordingFSM
from raft.testing.transport_contract import APPEND, Pair, TransportContract
from tests.unit.transport.certificates import Authority

WAIT_TIMEOUT = 10.0
LOOPBACK = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))


def credentials(authority: Authority) -> Credentials:
    """Return what a server with a certificate of this authority proves, and asks for."""
    certificate, key = (path.read_bytes() for path in authority.issue(names=[LOOPBACK]))
    root = authority.file.read_bytes()
    return (
        grpc.ssl_server_credentials([(key, certificate)], root, require_client_auth=True),
        grpc.ssl_channel_credentials(root, key, certificate),
    )


@pytest.fixture(params=["plain", "tls"])
def proof(request: pytest.FixtureRequest, tmp_path: Path) -> Credentials | None:
    return credentials(Authority(tmp_path)) if request.param == "tls" else None


class TestGRPCTransport(TransportContract):
    @pytest.fixture
    def transports(self, proof: Credentials | None) -> Iterator[Pair]:
        a, b = (GRPCTransport("127.0.0.1:0", timeout=5.0, credentials=proof) for _ in "ab")
        a.identify("a", lambda: "cluster")
        b.identify("b", lambda: "cluster")
        yield a, b
        a.close()
        b.close()


def test_a_follower_takes_commands_to_the_leader() -> None:
    with ExitStack() as opened:
        transports = {name: GRPCTransport("127.0.0.1:0") for name in ("n1", "n2", "n3")}
        nodes = []
        for name, transport in transports.items():
            store = InmemStore()
            nodes.append(
                Raft(
                    fast_config(name), RecordingFSM(), store, store, InmemSnapshotStore(), transport
                )
            )
            opened.enter_context(nodes[-1])
        members = [Server(name, each.local_addr()) for name, each in transports.items()]
        nodes[0].bootstrap_cluster(Configuration(members)).result(WAIT_TIMEOUT)

        for node in nodes:
            node.call(b"x", WAIT_TIMEOUT)


def test_commands_are_not_sent_where_nobody_listens() -> None:
    """Only this error lets the caller send them again."""
    with closing(GRPCTransport("127.0.0.1:0")) as transport:
        request = ForwardRequest(RPCHeader("n1", "n1:1"), ((b"id", b"command"),))

        with pytest.raises(PeerUnreachableError, match="nothing was sent"):
            transport.forward("n2", free_address(), request, 0.2)


def test_a_stranger_is_not_answered(tmp_path: Path) -> None:
    ours, theirs = (credentials(Authority(tmp_path, name)) for name in ("ours", "theirs"))
    with (
        closing(GRPCTransport("127.0.0.1:0", credentials=ours)) as transport,
        closing(GRPCTransport("127.0.0.1:0", credentials=(theirs[0], ours[1]))) as member,
        closing(GRPCTransport("127.0.0.1:0", credentials=(ours[0], theirs[1]))) as stranger,
    ):
        transport.deliver_to(lambda rpc: rpc.respond(None, ValueError("it was let in")))

        with pytest.raises(TransportError, match="it was let in"):
            member.append_entries("", transport.local_addr(), APPEND)
        with pytest.raises(TransportError, match="no response from"):
            stranger.append_entries("", transport.local_addr(), APPEND)


def test_a_port_that_others_can_reach_wants_proof_or_a_word() -> None:
    with pytest.raises(InvalidConfigError, match="unprotected=True"):
        GRPCTransport("0.0.0.0:0", "10.0.0.1:7000")

    with closing(GRPCTransport("0.0.0.0:0", "10.0.0.1:7000", unprotected=True)) as transport:
        assert transport.local_addr() == "10.0.0.1:7000"


def test_a_closed_transport_leaves_its_port() -> None:
    transport = GRPCTransport("127.0.0.1:0")  # it has never served anybody
    transport.close()

    GRPCTransport(transport.local_addr()).close()


def test_a_port_in_use_is_an_error() -> None:
    with (
        closing(GRPCTransport("127.0.0.1:0")) as transport,
        pytest.raises(TransportError, match="the port may be in use"),
    ):
        GRPCTransport(transport.local_addr())
