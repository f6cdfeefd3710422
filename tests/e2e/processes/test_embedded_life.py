"""The life of test_cluster_life.py, with nodes inside gunicorn, and without the `raft` command.

The hosts have a secret, and gunicorn recycles their workers. Every write goes through a view.
The programs for membership and recovery are those of the manual.
"""

import itertools
import json
import shutil
import signal
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import RaftClient, RaftError
from tests.e2e.processes.web_hosts import (
    FLASK,
    WAIT_TIMEOUT,
    Host,
    both_frameworks,
    kill_with_children,
    stop,
)
from tests.integration.cli.hosts import REPAIR_ARGUMENTS, REPAIR_SCRIPT
from tests.support.hosts import wait_for

SHOP = """
import json

class Shop:
    def __init__(self):
        self.rows = []

    def apply(self, log):
        self.rows.append(log.data.decode() + " by {rule}")
        return self.rows[-1]

    def query(self, _):
        return list(self.rows)

    def snapshot(self):
        return json.dumps(self.rows).encode()

    def restore(self, reader):
        self.rows = json.load(reader)
"""
PRINTED_CALL = 'Shop.connect(embedded.node).buy("tea")'
ORDER = (
    'embedded.node.call((order := request.environ["QUERY_STRING"]).encode(), operation_id=order)'
)
MAX_REQUESTS = 20  # until gunicorn recycles a worker
WRITE_INTERVAL = 0.3  # seconds


def until(host, request, what):
    """Repeat a request to a host's node until its result is true."""

    def attempt():
        with suppress(RaftError), host.client() as client:
            return request(client)

    return wait_for(attempt, f"{what} on {host.id}")


def edit(host, rule):
    (host.folder / "shop.py").write_text(SHOP.format(rule=rule))
    shutil.rmtree(host.folder / "__pycache__", ignore_errors=True)


class Site:
    """The hosts, their web servers, and the rows that they have acknowledged."""

    def __init__(self, folder, framework, cleanup):
        self.folder, self.framework, self._cleanup = folder, framework, cleanup
        self.addresses = {f"n{i}": free_address() for i in range(1, 5)}
        self.hosts, self.servers, self.rows = [], {}, []
        self.rule = "a"  # names the newest release
        self._numbers = itertools.count()
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text("5e" * 32)

    def install(self, *names):
        """Prepare new machines without starting them, and list them on all hosts."""
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        new = [Host(folder / name, self.addresses, self._cleanup) for name in names]
        self.hosts += new
        for host in self.hosts:
            host.environment["MEMBERS"] = ",".join(f"{i.id}={i.raft_address}" for i in self.hosts)
        for host in new:
            self._cleanup.callback(lambda host=host: print(f"---- {host.id}\n{host.log()}"))
            host.environment |= {"RAFT_APP": "shop:Shop", "SECRET_FILE": f"{self.folder}/secret"}
            (host.folder / "repair.py").write_text(REPAIR_SCRIPT)
            views = host.folder / self.framework.views
            imports = "from flask import request\n" if self.framework is FLASK else ""
            views.write_text(imports + views.read_text().replace(PRINTED_CALL, ORDER))
            self._check_out(host)
        return new

    def _check_out(self, host):
        edit(host, self.rule)
        host.environment["RAFT_RELEASE"] = self.rule

    def boot(self, *hosts):
        command = f"{self.framework.production} --max-requests {MAX_REQUESTS}"
        self.servers |= {host: host.start(command) for host in hosts}
        for host in hosts:
            until(host, RaftClient.stats, "the start")

    def stop(self, host):
        stop(self.servers.pop(host))

    def kill(self, *hosts):
        for host in hosts:
            kill_with_children(self.servers.pop(host))

    def lose(self, *hosts):
        self.kill(*hosts)
        self.hosts = [host for host in self.hosts if host not in hosts]

    def deploy(self, rule, *hosts):
        self.rule = rule
        for host in hosts:
            self.stop(host)
            self._check_out(host)
            self.boot(host)
            until(host, RaftClient.is_ready, "readiness")

    def add(self, host):
        self.hosts[0].run(f"{self.framework.add_server} {host.id} {host.raft_address}")

    def repair(self, host, action, *members):
        """Run the manual's script, and return True if it succeeds."""
        peers = [{"id": each.id, "address": each.raft_address} for each in members]
        (host.folder / "peers.json").write_text(json.dumps(peers))
        arguments = " ".join(REPAIR_ARGUMENTS[action])
        return host.start(f"python repair.py {arguments}").wait(WAIT_TIMEOUT) == 0

    def write(self, host):
        order = f"order-{next(self._numbers)}"
        row = wait_for(lambda: (got := host.post(order))[0] == 200 and got[1].decode(), order)
        self.rows.append(row)
        return row

    @contextmanager
    def writing(self, *hosts):
        ended = threading.Event()

        def keep_writing(host):
            while not ended.wait(WRITE_INTERVAL):
                self.write(host)

        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(keep_writing, host) for host in hosts]
            try:
                yield
            finally:
                ended.set()
        for writer in writers:
            writer.result()

    def check(self):
        """Check that all hosts vote, run the newest release, and have the acknowledged rows."""
        for host in self.hosts:
            until(host, lambda client: client.read_barrier(5).result(5), "the release")
            assert self.write(host).endswith(f" by {self.rule}")
        states = [until(host, lambda client: client.query(b""), "a read") for host in self.hosts]
        assert states == [states[0]] * 3
        assert sorted(states[0]) == sorted(self.rows)
        for host in self.hosts:
            self._finish_recycling(host)
        for host in self.hosts:
            until(host, RaftClient.is_ready, "readiness")
            voters = until(host, RaftClient.get_configuration, "the members").voters()
            assert {each.id for each in voters} == {each.id for each in self.hosts}

    def _finish_recycling(self, host):
        """Return once a worker that stays has responded, because admin scripts do not retry."""
        count = None
        while count != (count := host.log().count("Autorestarting")):
            self.write(host)


# ---- the steps ----


def install(site):
    site.boot(*site.install("n1", "n2", "n3"))


def recycle_every_worker(site):
    with site.writing(*site.hosts):
        for host in site.hosts:
            with host.replacing_its_process():
                for _ in range(MAX_REQUESTS):
                    site.write(host)


def pull_and_reload_by_mistake(site):
    host = site.hosts[0]
    until(host, lambda client: client.query(b""), "all rows")
    for rule in "a much higher price", "a":
        edit(host, rule)
        with host.replacing_its_process():
            site.servers[host].send_signal(signal.SIGHUP)
        assert sorted(until(host, lambda client: client.query(b""), "a read")) == sorted(site.rows)


def deploy_host_by_host(site):
    with site.writing(*site.hosts):
        site.deploy("b", *site.hosts)


def roll_back_with_a_host_down(site):
    *others, down = site.hosts
    with site.writing(*others):
        site.kill(down)
        site.deploy("a", *others)
        site.boot(down)
        site.write(down)
        site.deploy("a", down)


def replace_a_server(site):
    site.lose(site.hosts[2])
    (new,) = site.install("n4")
    site.boot(new)
    with site.hosts[0].client() as client:
        client.remove_server("n3", timeout=30)
        client.read_barrier(30).result(30)
    site.add(new)


def kill_all_hosts_during_a_deployment(site):
    first, *others = site.hosts
    with site.writing(*site.hosts):
        site.deploy("c", first)
        site.kill(*site.hosts)
        site.boot(*site.hosts)
        site.write(first)
        site.deploy("c", *others)


def lose_two_and_recover(site):
    survivor, *others = site.hosts
    until(survivor, lambda client: client.query(b""), "all rows")
    site.kill(survivor)
    assert not site.repair(survivor, "recover", survivor)
    assert "recovery is not needed" in survivor.log()

    site.lose(*others)
    site.boot(survivor)
    new = site.install(*(each.id for each in others))
    assert not site.repair(new[0], "bootstrap", *site.hosts)
    assert "call recover_cluster there" in new[0].log()

    site.stop(survivor)
    assert site.repair(survivor, "recover", survivor)
    site.boot(*site.hosts)
    site.write(survivor)
    for host in new:
        site.add(host)


def lose_all_and_restore_a_backup(site):
    backup = site.folder / "monday.raft"
    with site.hosts[1].client() as client:
        client.save_backup(backup)
    site.lose(*site.hosts)

    site.rule = "d"
    for host in site.install("n1", "n2", "n3"):
        assert site.repair(host, "bootstrap", *site.hosts)
        site.boot(host)
    for host in site.hosts:
        until(host, RaftClient.is_ready, "readiness")
    with site.hosts[0].client() as client:
        client.restore_backup(backup)


@both_frameworks
@pytest.mark.timeout(600)
@pytest.mark.full
def test_embedded_nodes_and_python_calls_lose_no_write(framework):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as cleanup:
        site = Site(Path(folder), framework, cleanup)
        for step in (
            install,
            recycle_every_worker,
            pull_and_reload_by_mistake,
            deploy_host_by_host,
            roll_back_with_a_host_down,
            replace_a_server,
            kill_all_hosts_during_a_deployment,
            lose_two_and_recover,
            lose_all_and_restore_a_backup,
        ):
            print(f"---- {step.__name__}, after {len(site.rows)} writes")
            step(site)
            site.check()
