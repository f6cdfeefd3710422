"""Test the environment variables that configure `raft.shared:make_node`."""

from __future__ import annotations

import socket
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import prometheus_client
import pytest

from examples.kv.tour import free_address
from raft.cli.certificates import Authority
from raft.errors import InvalidConfigError, TransportError
from raft.messages import RequestPreVoteRequest, RPCHeader
from raft.shared import make_node
from raft.testing.cluster import wait_for
from raft.transport import MutualTLS, TCPTransport, TLSTransport

ANSWER = 20.0  # seconds


def who_answers(transport: TCPTransport | TLSTransport, address: str) -> str:
    """Call the server n2 as n1 would, and close the transport."""
    with closing(transport):
        transport.identify("n1", lambda: None)
        request = RequestPreVoteRequest(RPCHeader("n1", transport.local_addr()), 0, 0, 0)
        return transport.request_pre_vote("n2", address, request, ANSWER).header.id


@pytest.fixture
def address() -> str:
    return free_address()


@pytest.fixture
def n2(tmp_path: Path, address: str) -> dict[str, str]:
    """The variables of a server that waits for n1."""
    return {"HOST": "n2", "MEMBERS": f"n1=127.0.0.1:1,n2={address}", "FOLDER": f"{tmp_path}/n2"}


@pytest.mark.parametrize("last", ["n2=127.0.0.1:7003", " n2 = 127.0.0.1:7002"])
def test_a_name_twice_in_members_is_refused(tmp_path: Path, last: str) -> None:
    """It was meant to be n3. A cluster of two would form, which survives no failure."""
    members = f"n1=127.0.0.1:7001,n2=127.0.0.1:7002,{last}"

    with pytest.raises(InvalidConfigError, match="MEMBERS lists n2 twice, at "):
        make_node({"HOST": "n1", "MEMBERS": members, "FOLDER": f"{tmp_path}/n1"})

    assert list(tmp_path.iterdir()) == []


def test_two_secrets_count_while_one_replaces_the_other(
    tmp_path: Path, n2: dict[str, str], address: str
) -> None:
    secrets = {name: name.encode() * 16 + b"\n" for name in ("old", "new", "other")}
    for name, secret in secrets.items():
        (tmp_path / name).write_bytes(secret)

    with make_node(n2 | {"SECRET_FILE": f"{tmp_path}/old, {tmp_path}/new"}):
        for name in ("old", "new"):
            assert who_answers(TCPTransport("127.0.0.1:0", secret=secrets[name]), address) == "n2"
        with pytest.raises(TransportError, match="uses another secret"):
            who_answers(TCPTransport("127.0.0.1:0", secret=secrets["other"]), address)


def test_one_file_is_one_secret_whatever_its_name_and_its_lines(
    tmp_path: Path, n2: dict[str, str], address: str
) -> None:
    secret = b"a" * 64 + b"\n" + b"b" * 24 + b"\n"  # as `openssl rand -base64 64` writes it
    (tmp_path / "shop,2026").write_bytes(secret)

    with make_node(n2 | {"SECRET_FILE": f"{tmp_path}/shop,2026"}):
        assert who_answers(TCPTransport("127.0.0.1:0", secret=secret), address) == "n2"


def test_a_list_of_no_secrets_does_not_start_an_open_server(n2: dict[str, str]) -> None:
    with pytest.raises(InvalidConfigError, match="secret is empty"):
        make_node(n2 | {"SECRET_FILE": ","})


def test_a_folder_with_certificates_and_its_list_count(
    tmp_path: Path, n2: dict[str, str], address: str
) -> None:
    authority = Authority.create(tmp_path / "ca", "test", 30)
    theirs, ours = authority.issue("n1", 30), authority.issue("n2", 30)
    files = [theirs / name for name in ("server.crt", "server.key", "authority.crt")]
    contexts = MutualTLS.from_files(*files)
    (ours / "revoked.crl").symlink_to(authority.revoke([], 30))

    with make_node(n2 | {"RAFT_TLS": str(ours)}) as node:
        assert who_answers(TLSTransport("127.0.0.1:0", ssl_context=contexts), address) == "n2"
        authority.revoke(["n1"], 30)
        node.reload_certificates()
        with pytest.raises(TransportError):
            who_answers(TLSTransport("127.0.0.1:0", ssl_context=contexts), address)


def test_a_server_listens_elsewhere_than_it_is_dialed(n2: dict[str, str], address: str) -> None:
    """As in a container with a published port."""
    inside = free_address()

    with make_node(n2 | {"RAFT_LISTEN": inside}) as node:
        assert who_answers(TCPTransport("127.0.0.1:0"), inside) == "n2"
        assert node._core.header.address == address


def test_metrics_are_served(n2: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    servers, start, at = [], prometheus_client.start_http_server, free_address()
    monkeypatch.setattr(
        prometheus_client, "start_http_server", lambda *a, **k: servers.append(start(*a, **k)[0])
    )

    def scrape() -> bytes:
        with closing(HTTPConnection(at, timeout=ANSWER)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read()

    with make_node(n2 | {"RAFT_METRICS": at}), servers[0] as server:
        try:
            assert wait_for(lambda: b'node_id="n2"' in scrape())
        finally:
            server.shutdown()


def test_a_node_does_not_run_without_the_metrics_that_were_wanted(n2: dict[str, str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        at = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(InvalidConfigError, match="RAFT_METRICS: cannot listen at"):
            make_node(n2 | {"RAFT_METRICS": at})

    with make_node(n2) as node:  # folder and address are free again
        assert node.stats()["server_id"] == "n2"


@pytest.mark.parametrize(
    ("variables", "told"),
    [
        ({"RAFT_TLS": "tls", "SECRET_FILE": "secret"}, "are both set"),
        ({"RAFT_TLS": "nowhere"}, "is missing server.crt, server.key, authority.crt"),
        ({"RAFT_LISTEN": "7000"}, "RAFT_LISTEN must be HOST:PORT"),
        ({"RAFT_METRICS": ":9100"}, "RAFT_METRICS must be HOST:PORT"),
    ],
)
def test_a_variable_that_cannot_be_used_is_named(
    tmp_path: Path, n2: dict[str, str], variables: dict[str, str], told: str
) -> None:
    with pytest.raises(InvalidConfigError, match=told):
        make_node(n2 | variables)

    assert list(tmp_path.iterdir()) == []
