"""Follow the steps of docs/security.md on real processes, while TCP clients keep writing."""

import os
import secrets
import signal
import threading
from contextlib import ExitStack, closing

import pytest

from examples.ports import free_address
from raft import RaftClient
from raft.cli.main import main
from raft.shared import Shared
from tests.support.hosts import WAIT_TIMEOUT, Host, leader_of

pytestmark = pytest.mark.timeout(180)

NAMES = ("n1", "n2", "n3")


class Cluster:
    """Three servers, and threads that send requests to their TCP ports without a pause."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        self.ports = {name: free_address() for name in NAMES}
        self.hosts, self.threads, self.counts, self.errors = [], [], [], []
        self.added = []
        self.is_done = threading.Event()

    def start(self, variables_of):
        members = ",".join(f"{name}={free_address()}" for name in NAMES)
        for name, port in self.ports.items():
            host = Host(self.folder, name, members, RAFT_CLIENTS=port, **variables_of(name))
            self.stack.callback(host.kill)
            self.hosts.append(host)
        for host in self.hosts:
            host.until(RaftClient.is_ready, "it was ready")

    def add_counting_clients(self):
        """Add three clients with two threads each. Each client prefers another node."""
        addresses = [f"tcp://{port}" for port in self.ports.values()]
        for first in range(len(addresses)):
            client = self.stack.enter_context(RaftClient(addresses[first:] + addresses[:first]))
            shared = self.stack.enter_context(closing(Shared(client, timeout=WAIT_TIMEOUT)))
            for _ in range(2):
                self.repeat(lambda each=shared: self.added.append(each.counter("n").add(1)))

    def repeat(self, request):
        def run():
            while not self.is_done.is_set():
                try:
                    request()
                except Exception as error:  # noqa: BLE001 - fails the test
                    self.errors.append(error)
                self.counts[number] += 1

        number = len(self.counts)
        self.counts.append(0)
        self.threads.append(threading.Thread(target=run))
        self.threads[-1].start()
        self.stack.callback(self.stop_load)

    def wait_for_progress(self):
        before = self.counts.copy()
        self.hosts[0].wait_for(
            lambda: all(now > then + 10 for now, then in zip(self.counts, before, strict=True)),
            "every client made progress",
        )
        assert self.errors == []

    def stop_load(self):
        self.is_done.set()
        for thread in self.threads:
            thread.join()

    def assert_no_request_failed(self):
        self.stop_load()
        print(f"{sum(self.counts)} requests, {len(self.errors)} failed")
        assert self.errors == []
        assert sorted(self.added) == list(range(1, len(self.added) + 1))


@pytest.fixture
def cluster(tmp_path):
    with ExitStack() as stack:
        yield Cluster(tmp_path, stack)


def write(path, data):
    path.parent.mkdir(exist_ok=True)
    path.touch(0o600)
    path.write_bytes(data)


def test_an_authority_is_replaced_under_load(cluster, tmp_path, monkeypatch):
    def create(authority, days):
        assert main(["certificates", "create", str(authority), "--days", days]) == 0
        assert main(["certificates", "issue", str(authority), *NAMES, "web"]) == 0
        assert main(["certificates", "revoke", str(authority)]) == 0

    def trust(name, *authorities):
        for file in ("authority.crt", "revoked.crl"):
            data = b"".join((each / file).read_bytes() for each in authorities)
            write(tmp_path / f"tls-{name}" / file, data)

    def identify(name, authority):
        for file in ("server.crt", "server.key"):
            data = (authority / "servers" / name / file).read_bytes()
            write(tmp_path / f"tls-{name}" / file, data)

    def step(install, *authorities):
        for host in cluster.hosts:
            install(host.name, *authorities)
            reloads = host.output().count("certificates replaced")
            host.process.send_signal(signal.SIGHUP)
            host.wait_for(
                lambda h=host, n=reloads: h.output().count("certificates replaced") > n, "a reload"
            )
            cluster.wait_for_progress()
        install("web", *authorities)  # last, so that the clients' connections still use old files

    def warnings(host):
        return " ".join(text for text in host.until(explain, "it answered")[0] if "expire" in text)

    def explain(client):
        return [client.explain()]

    old, new = tmp_path / "old", tmp_path / "new"
    create(old, "5")
    for name in (*NAMES, "web"):
        trust(name, old)
        identify(name, old)
    cluster.start(lambda name: {"RAFT_TLS": f"tls-{name}", "RAFT_AUTHORIZE": "web"})
    monkeypatch.setenv("RAFT_TLS", str(tmp_path / "tls-web"))
    monkeypatch.setenv("RAFT_AUTHORIZE", ",".join(NAMES))
    cluster.add_counting_clients()
    # A barrier needs the leader, so this client also shows that no reload causes an election.
    leader = leader_of(cluster.hosts)
    direct = cluster.stack.enter_context(RaftClient(f"tcp://{cluster.ports[leader.name]}"))
    cluster.repeat(lambda: direct.barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT))
    cluster.wait_for_progress()
    assert "authority of this server expires in 5 days" in warnings(leader)
    assert "authority of the TCP client web expires in 5 days" in warnings(leader)

    create(new, "3650")
    step(trust, old, new)
    step(identify, new)
    leader.wait_for(lambda: "of this server" not in warnings(leader), "its own warning ended")
    step(trust, new)

    for host in cluster.hosts:
        host.wait_for(lambda h=host: not warnings(h), "all warnings ended")
    cluster.assert_no_request_failed()


@pytest.mark.full
def test_the_secret_is_changed_under_load(cluster, tmp_path, monkeypatch):
    def restart_with(listed):
        for host in cluster.hosts:
            assert host.stop() == 0
            host.start(SECRET_FILE=listed)
            host.until(RaftClient.is_ready, "it was ready")
            cluster.wait_for_progress()

    old, new = secrets.token_hex(32).encode(), secrets.token_hex(32).encode()
    for name, secret in ("old", old), ("new", new), ("web", old):
        write(tmp_path / name, secret)
    cluster.start(lambda _: {"SECRET_FILE": "old"})
    monkeypatch.setenv("SECRET_FILE", os.fspath(tmp_path / "web"))
    cluster.add_counting_clients()
    cluster.wait_for_progress()

    restart_with("old,new")
    restart_with("new,old")
    write(tmp_path / "web", new)
    restart_with("new")

    cluster.assert_no_request_failed()
