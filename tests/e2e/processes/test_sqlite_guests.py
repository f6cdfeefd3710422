"""Deploy an edited `SQLiteFSM` to real processes, whose release names are derived."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft import RaftClient
from raftsqlite import reading
from tests.support.hosts import ROOT, WAIT_TIMEOUT, start_hosts

SHOP = """
from raftsqlite import SQLiteFSM

def apply(db, command):
    {check}
    return db["orders"].insert({{"item": command.decode(), "at": db.now}}, pk="id").last_pk

def machine(folder):
    return SQLiteFSM(folder, apply)
"""


def install(folder, name, check):
    """Write one version of the code, and return the variables with which a host runs it."""
    (folder / name).mkdir()
    (folder / name / "shop.py").write_text(SHOP.format(check=check))
    return {"PYTHONPATH": f"{folder / name}:{ROOT}"}


def count_orders(cluster):
    """The reading example of the manual."""
    cluster.read_barrier(timeout=WAIT_TIMEOUT).result(timeout=WAIT_TIMEOUT)
    with reading(cluster.stats()["folder"]) as db:
        return db.execute("select count(*) from orders").fetchone()[0]


def order_and_read(host):
    with RaftClient(host.address) as client:
        number = client.call(b"tea", WAIT_TIMEOUT)
        assert count_orders(client) >= number


def await_state(host, state):
    host.until(lambda client: client.stats().get("release_state") == state, f"the state {state}")


def copies(folder):
    patterns = "n?/snapshots/*", "n?/state/*.db", "n?/**/*.raft"
    return sorted(path for pattern in patterns for path in folder.glob(pattern))


@pytest.fixture
def hosts(tmp_path):
    started = start_hosts(tmp_path, "shop:machine", **install(tmp_path, "old", "pass"))
    yield started
    for host in started:
        host.kill()


def test_a_harmless_edit_copies_nothing_and_every_host_keeps_reading(tmp_path, hosts):
    new, ended = install(tmp_path, "new", "assert command"), threading.Event()
    for host in hosts:
        await_state(host, "active")
        host.wait_for(
            lambda h=host: list(tmp_path.glob(f"{h.name}/snapshots/*[0-9]")), "a snapshot"
        )
        order_and_read(host)
    before = copies(tmp_path)

    def keep_ordering(host):
        while not ended.wait(0.05):
            order_and_read(host)

    for host, witness in zip(hosts, [*hosts[1:], hosts[0]], strict=True):
        ended.clear()
        with ThreadPoolExecutor() as pool:
            customer = pool.submit(keep_ordering, witness)
            try:
                host.stop()
                host.start(**new)
                host.until(RaftClient.is_ready, "readiness")
                await_state(host, "guest" if host is hosts[0] else "active")
                for each in hosts:
                    order_and_read(each)
            finally:
                ended.set()
        customer.result()

    assert copies(tmp_path) == before
    with RaftClient(hosts[0].address) as client:
        end = int(client.stats()["applied_index"])
    hosts[0].environment |= new
    output = hosts[0].command("backup", "replayed.raft", "--before", str(end))
    assert (tmp_path / "replayed.raft").exists(), output
