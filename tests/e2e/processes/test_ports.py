"""Test the `raft serve` ports for health probes and remote clients."""

import shutil
import signal
import socket
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.cli.certificates import Authority
from raft.cli.main import main
from raft.client import RaftClient
from raft.errors import InvalidConfigError, RaftError
from raft.hosting.probes import serve_probes
from raft.service.http_port import HTTPPort
from raft.shared import Shared
from raft.testing.cluster import wait_for
from raft.transport.listening import listen, split_address
from tests.e2e.processes.probes import probe
from tests.names import needs_ipv6
from tests.support.hosts import WAIT_TIMEOUT, Host

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def start(tmp_path: Path):
    hosts = []
    yield lambda *arguments, **more: hosts.append(Host(tmp_path, *arguments, **more)) or hosts[-1]
    for host in hosts:
        host.kill()


def test_a_node_without_a_majority_is_alive_and_not_ready(start):
    health, members = free_address(), f"n1={free_address()},n2={free_address()}"
    start("n1", members, RAFT_HEALTH=health)
    wait_for(lambda: probe(health, "/livez") == 200, WAIT_TIMEOUT)
    assert probe(health, "/readyz") == 503

    other = start("n2", members)
    wait_for(lambda: probe(health, "/readyz") == 200, WAIT_TIMEOUT)
    other.kill()

    wait_for(lambda: probe(health, "/readyz") == 503, WAIT_TIMEOUT)
    assert probe(health, "/livez") == 200


def test_a_node_that_takes_long_to_start_is_alive(start, tmp_path):
    (tmp_path / "slow.py").write_text("import threading\nmake_node = threading.Event().wait\n")
    health = free_address()

    host = start("n1", "", "slow", RAFT_HEALTH=health)

    wait_for(lambda: probe(health, "/livez") == 200, WAIT_TIMEOUT)
    assert probe(health, "/readyz") == 503
    assert host.end(signal.SIGTERM) == 0


def test_silent_and_wrong_requests_keep_no_probe_waiting():
    address = free_address()
    with serve_probes(address, lambda: True), ExitStack() as held:
        for data in [b"", b"GET /ready", b"\xff" * 9000, b"\n\n"] * 30:
            held.enter_context(socket.create_connection(split_address(address))).sendall(data)

        assert probe(address, "/readyz?verbose") == probe(address, "/livez", "HEAD") == 200
        assert probe(address, "/") == 404
    assert probe(address, "/livez") == 0


def test_huge_headers_are_answered_with_431():
    address = free_address()
    with (
        serve_probes(address, lambda: True),
        closing(HTTPConnection(address, timeout=WAIT_TIMEOUT)) as connection,
    ):
        connection.request("GET", "/readyz", headers={"Cookie": "x" * 2**20})

        with connection.getresponse() as response:
            assert response.status == 431


def test_a_large_page_arrives_beside_a_stalled_reader_and_a_failure():
    def page(request, start_response):
        start_response("200 OK", [("Echo", request.get("HTTP_ACCEPT_ENCODING", ""))])
        return [bytes(int(request["QUERY_STRING"]))]

    address = free_address()
    with (
        closing(HTTPPort(listen(address), page, "page")),
        socket.create_connection(split_address(address)) as stalled,
        closing(HTTPConnection(address, timeout=WAIT_TIMEOUT)) as connection,
    ):
        stalled.sendall(b"GET /?20000000 HTTP/1.1\r\n\r\n")
        assert probe(address, "/?nonsense") == 500

        connection.request("GET", "/?20000000", headers={"Accept-Encoding": "gzip"})
        with connection.getresponse() as response:
            assert (response.getheader("Echo"), len(response.read())) == ("gzip", 20_000_000)


def test_an_address_that_is_taken_gets_advice(monkeypatch):
    monkeypatch.setattr("raft.hosting.probes._PORT_RELEASE_TIMEOUT", 0.0)
    address = free_address()
    with (
        socket.create_server(split_address(address)),
        pytest.raises(InvalidConfigError, match="RAFT_HEALTH: cannot listen at"),
        serve_probes(address, bool),
    ):
        pass


@pytest.mark.parametrize(
    ("variables", "advice"),
    [
        ({"RAFT_CLIENTS": "127.0.0.1:7100"}, "set SECRET_FILE or RAFT_TLS"),
        ({"RAFT_CLIENTS": "7100"}, "RAFT_CLIENTS must be HOST:PORT"),
        ({"RAFT_HEALTH": "yes"}, "RAFT_HEALTH must be HOST:PORT"),
    ],
)
def test_wrong_variables_start_nothing(start, tmp_path, variables, advice):
    host = start(**variables)

    assert host.process.wait(WAIT_TIMEOUT) == 1
    assert advice in host.log.read_text()
    assert not (tmp_path / "n1").exists()


def test_programs_and_commands_use_the_port_by_their_environment(
    start, tmp_path, monkeypatch, capsys
):
    (secret := tmp_path / "secret").write_text("s" * 32)
    port = free_address()
    start(RAFT_CLIENTS=port, SECRET_FILE=str(secret))
    monkeypatch.setenv("RAFT_SOCKET", f"tcp://{free_address()}, tcp://{port}")
    with pytest.raises(InvalidConfigError, match="set SECRET_FILE or RAFT_TLS"):
        Shared().sizes()
    monkeypatch.setenv("SECRET_FILE", str(secret))

    with closing(Shared(timeout=WAIT_TIMEOUT)) as shared:
        assert shared.counter("visits").add() == 1
    assert main(["shared"]) == main(["doctor"]) == 0
    assert "counter/visits: 1" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["backup", f"{tmp_path}/backup"])
    assert "needs the node's socket file" in capsys.readouterr().err

    secret.write_text("x" * 32)
    with RaftClient(f"tcp://{port}") as client, pytest.raises(RaftError, match="secret"):
        client.is_ready(0.5)


def test_a_client_that_dials_the_port_of_the_peers_is_told_so(start, tmp_path, monkeypatch):
    (secret := tmp_path / "secret").write_text("s" * 32)
    monkeypatch.setenv("SECRET_FILE", str(secret))
    peers, health = free_address(), free_address()
    start(MEMBERS=f"n1={peers}", SECRET_FILE=str(secret), RAFT_HEALTH=health)
    wait_for(lambda: probe(health, "/readyz") == 200, WAIT_TIMEOUT)

    with RaftClient(f"tcp://{peers}") as client, pytest.raises(RaftError, match="RAFT_CLIENTS"):
        client.is_ready(2.0)


def test_the_port_admits_named_certificates_and_reloads_its_list(start, tmp_path, monkeypatch):
    authority = Authority.create(tmp_path / "ca", "test", 30)
    node, web, other = (authority.issue(name, 30) for name in ("n1", "web", "other"))
    shutil.copy(authority.revoke([], 30), node / "revoked.crl")
    port = free_address()
    host = start(RAFT_CLIENTS=port, RAFT_TLS=str(node), RAFT_AUTHORIZE="web, worker")

    def is_admitted(folder: Path, timeout: float) -> bool:
        monkeypatch.setenv("RAFT_TLS", str(folder))
        with suppress(RaftError), RaftClient(f"tcp://{port}") as client:
            client._ask_if_ready(timeout)
            return True
        return False

    with pytest.raises(InvalidConfigError, match="RAFT_AUTHORIZE is required"):
        monkeypatch.setenv("RAFT_TLS", str(web)) or RaftClient(f"tcp://{port}")
    monkeypatch.setenv("RAFT_AUTHORIZE", "n1")
    assert is_admitted(web, WAIT_TIMEOUT)
    assert not is_admitted(other, 0.5)

    shutil.copy(authority.revoke(["web"], 30), node / "revoked.crl")
    host.process.send_signal(signal.SIGHUP)
    wait_for(lambda: not is_admitted(web, 0.5), WAIT_TIMEOUT)
    assert is_admitted(authority.issue("worker", 30), WAIT_TIMEOUT)


@needs_ipv6
def test_every_port_on_the_ipv6_wildcard_serves_both_families(start, tmp_path):
    (secret := tmp_path / "secret").write_text("s" * 32)
    names = "RAFT_LISTEN", "RAFT_CLIENTS", "RAFT_HEALTH", "RAFT_METRICS"
    ports = own, clients, health, metrics = [split_address(free_address())[1] for _ in names]
    variables = {name: f"[::]:{port}" for name, port in zip(names, ports, strict=True)}
    start("n1", f"n1=[::1]:{own}", SECRET_FILE=str(secret), **variables)

    for host in ("[::1]", "127.0.0.1"):
        with RaftClient(f"tcp://{host}:{clients}", secret=b"s" * 32) as client:
            client.wait_for_leader(WAIT_TIMEOUT)
        assert probe(f"{host}:{health}", "/livez") == probe(f"{host}:{metrics}", "/metrics") == 200
        socket.create_connection(split_address(f"{host}:{own}"), WAIT_TIMEOUT).close()
