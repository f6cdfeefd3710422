"""Run the example programs in the manual that no other test covers."""

import itertools
import json
import re
import shutil
import subprocess
import sys
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import prometheus_client
import pytest
from flask import Flask

from examples.counter import Counter
from examples.ports import free_address
from raft import (
    Config,
    Configuration,
    ExactlyOnce,
    FileSnapshotStore,
    Raft,
    Server,
    VersionedFSM,
    open_node,
)
from raft.cli.main import main
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.state import StateMachine, command
from raft.stores import SegmentLog
from raft.testing import Cluster
from raft.testing.cluster import wait_for
from raft.transport import InmemTransport
from raftsqlite import SQLiteStore

DOCS = Path(__file__).parents[3] / "docs"


def program_of(page: str, word: str) -> str:
    """Return the program of a page that has a word."""
    programs = re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    (program,) = [each for each in programs if word in each]
    return program


def run(page: str, word: str, address: str = "", **known):
    """Run a program, on `address` instead of the page's own; return what it defines."""
    exec(re.sub(r"10\.0\.0\.\d:7000", address, program_of(page, word)), known)
    return known


def test_the_test_with_a_cluster_passes():
    run("testing.md", "Cluster(3)")["test_a_command_survives_its_leader"]()


def test_the_state_machine_with_a_version_applies_its_new_command():
    with Cluster(1, make_fsm=run("release-reference.md", "use_version")["Sales"]) as cluster:
        node = cluster.leader().node

        assert [node.call(each) for each in (b"buy", b"buy", b"refund")] == [1, 2, 1]


@dataclass
class SalesBefore(StateMachine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold


@dataclass
class SalesWithVersion(StateMachine, VersionedFSM):
    version = 1
    sold: int = 0
    rules: int = 0

    def use_version(self, version):
        self.rules = version

    @command
    def sell(self) -> int:
        self.sold += 10 if self.rules >= 1 else 1
        return self.sold


def test_a_dataclass_gets_a_version_in_a_rolling_restart():
    assert "declares `rules: int = 0` as a field" in (DOCS / "release-reference.md").read_text()
    with Cluster(3, make_fsm=lambda: ExactlyOnce(SalesBefore())) as cluster:

        def sell():
            return SalesBefore.connect(cluster.leader().node, timeout=30).sell()

        totals = []
        for member in cluster.running():
            totals.append(sell())
            member.node.snapshot().exception(30)
            member.make_fsm = lambda: ExactlyOnce(SalesWithVersion())
            cluster.restart(member)
        wait_for(lambda: all(each.fsm.fsm.rules for each in cluster.running()), 30)
        totals.append(sell())
        cluster["n1"].node.snapshot().exception(30)
        for member in cluster.running():
            cluster.restart(member)
        totals.append(sell())

        assert totals == [1, 2, 3, 13, 23]
        cluster.assert_same_state()


@pytest.mark.parametrize(("is_admin", "status"), [(True, 200), (False, 403)])
def test_the_mounted_page_asks_the_application_who_is_an_operator(tmp_path, is_admin, status):
    address, app = f"unix://{tmp_path}/raft.sock", Flask("shop")
    with Cluster(1) as one, Endpoint(one.leader().node, address), RaftClient(address) as client:
        run("operating.md", "make_page", app=app, cluster=client, is_admin=lambda _: is_admin)

        assert app.test_client().get("/cluster/").status_code == status


def test_the_leader_channel_and_an_observer_report_an_election():
    names = run("porting.md", "wait_until_leading")
    with Cluster(1, bootstrap=False) as cluster:
        node = cluster.members["n1"].node
        events = names["observe_leaders"](node)
        cluster.bootstrap()

        names["wait_until_leading"](node)

        assert events.get(timeout=10).data.leader_id == "n1"


def test_a_call_with_an_operation_id_counts_once():
    with Cluster(1, make_fsm=lambda: ExactlyOnce(Counter())) as cluster:
        node = cluster.leader().node
        for _ in range(2):
            run("state-machines.md", "order-17", node=node)

        assert node.call(b"1") == 4


@pytest.mark.parametrize("wrap", [ExactlyOnce, lambda machine: machine])
@pytest.mark.parametrize("count", [0, 2500])
def test_a_snapshot_in_pieces_is_restored(tmp_path, wrap, count):
    class Shop(
        run("state-machines.md", "def persist", json=json, itertools=itertools)["Inventory"]
    ):
        def apply(self, log):
            pass

    before, after, members = Shop(), Shop(), {"n1": free_address()}
    before.stock = {f"item\n{number}": number for number in range(count)}
    with open_node(tmp_path, wrap(before), "n1", members) as node:
        node.call(b"", 30)
        node.snapshot().result(30)

    with open_node(tmp_path, wrap(after), "n1", members):
        assert after.stock == before.stock


def test_the_digest_does_not_depend_on_the_order_of_keys():
    digest = run("state-machines.md", "def digest", json=json)["digest"]
    shops = [SimpleNamespace(stock=stock) for stock in ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {})]

    assert digest(shops[0]) == digest(shops[1]) != digest(shops[2])


def test_the_prometheus_sink_is_scraped(monkeypatch):
    servers, start = [], prometheus_client.start_http_server
    monkeypatch.setattr(
        prometheus_client, "start_http_server", lambda _, **it: servers.extend(start(0, **it))
    )
    run("metrics.md", "PrometheusSink", Config=Config)["config"].metrics.set_gauge("raft.term", 7)
    server, thread = servers
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{server.server_port}", timeout=10) as page:
            assert b'raft_term{node_id="node1"} 7.0' in page.read()
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def test_the_tls_transport_takes_the_files_of_raft_certificates(tmp_path, monkeypatch):
    authority, address = str(tmp_path / "authority"), free_address()
    for action, *ids in (["create"], ["issue", "node1"], ["revoke"]):
        assert main(["certificates", action, authority, *ids]) == 0
    monkeypatch.chdir(f"{authority}/servers/node1")
    shutil.copy(f"{authority}/revoked.crl", ".")

    transport = run("security.md", "TLSTransport", address)["transport"]

    with open_node("data", Counter(), "node1", {"node1": address}, transport=transport) as node:
        assert node.call(b"2", timeout=20) == 2


def test_a_node_runs_on_the_transport_of_hashicorp_raft(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    address = free_address()
    names = run("interop.md", "HashicorpTransport", address, Shop=Counter, MEMBERS={"n4": address})

    with names["node"] as node:
        node.wait_for_leader(20)
        assert node.apply(b"2").result(20) == 2


def test_a_node_is_assembled_on_a_segment_log(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    transport = InmemTransport("n1")
    known = {"Raft": Raft, "SQLiteStore": SQLiteStore, "SegmentLog": SegmentLog}
    known |= {"config": Config("n1"), "fsm": Counter(), "transport": transport}
    known |= {"snapshots": FileSnapshotStore("data"), "only": Configuration([Server("n1", "n1")])}
    inside_the_block = """\
    with node:
        node.bootstrap_cluster(only).result(20)
        total = node.call(b"2", timeout=20)
"""

    exec(program_of("stores.md", "SegmentLog(") + inside_the_block, known)

    assert known["total"] == 2


@pytest.mark.timeout(120)
def test_the_contract_tests_run_on_a_store_of_your_own(tmp_path):
    store = "from examples.lmdb_store import LMDBStore as MyStore\n"
    (tmp_path / "test_store.py").write_text(store + program_of("stores.md", "LogStoreContract"))

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(DOCS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )

    assert done.returncode == 0, done.stdout


def test_the_porting_guide_bootstraps_only_empty_stores(tmp_path):
    bootstrap_if_empty = run("porting.md", "has_existing_state")["bootstrap_if_empty"]
    snapshots = FileSnapshotStore(tmp_path)
    with SQLiteStore(tmp_path / "raft.db") as store:
        for address in ("127.0.0.1:7001", "127.0.0.1:7002"):  # a second bootstrap would raise
            members = Configuration([Server("n1", address)])
            bootstrap_if_empty(Config("n1"), store, snapshots, members)

        assert store.last_index() == 1
