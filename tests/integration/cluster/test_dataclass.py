"""A `StateMachine` on running nodes, and the programs of docs/dataclasses.md."""

import os
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import Config, ExactlyOnce, SnapshotError, open_node
from raft.endpoint import Endpoint
from raft.service.dev_node import open_dev_node
from raft.state import StateMachine, command, query
from raft.status import machine_status
from raft.testing import Cluster
from tests.unit.state.graphs import entry, restored
from tests.unit.state.versions import load

pytestmark = pytest.mark.real_time

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/dataclasses.md").read_text()
STORE, BUY, FLAGS = (
    re.search(rf"```python\n(# {name}\.py\n.*?)```", PAGE, re.DOTALL)[1]
    for name in ("store", "buy", "flags")
)
CONVERTED = (ROOT / "examples/converted.py").read_text()


@dataclass
class Notes(StateMachine):
    notes: dict = field(default_factory=dict)

    @command
    def put(self, key: str, text: str) -> int:
        self.notes[key] = {text} if text == "a set" else text
        return len(self.notes)

    @query
    def get(self, key: str) -> str:
        return self.notes[key]


@pytest.fixture
def cluster():
    with Cluster(3, make_fsm=lambda: ExactlyOnce(Notes())) as cluster:
        yield cluster


def test_the_proxy_works_on_every_server_and_has_no_fields(cluster):
    proxies = [Notes.connect(each.node) for each in cluster.running()]

    assert [each.put(str(i), "a") for i, each in enumerate(proxies)] == [1, 2, 3]
    assert proxies[0].get("2") == "a"
    with pytest.raises(KeyError):
        proxies[0].get("3")
    with pytest.raises(AttributeError, match="write a query"):
        print(proxies[0].notes)
    with pytest.raises(AttributeError):
        proxies[0].notes = {}


def test_a_direct_command_is_refused_as_soon_as_a_node_has_the_machine(cluster):
    with pytest.raises(TypeError, match=r"Notes.connect\(node\).put"):
        cluster["n1"].fsm.fsm.put("a", "lost")


@pytest.mark.parametrize("data", [b"old", b"@new {}", b"@put " + b"[" * 100_000], ids=len)
def test_a_malformed_command_fails_on_every_server_and_halts_none(cluster, data):
    with pytest.raises(TypeError):
        cluster.leader().node.call(data)

    for member in cluster.running():
        assert Notes.connect(member.node).put("a", "b") == 1
        assert member.node._core.fsm.failed_commands() == 1


def test_a_value_that_cannot_be_saved_is_a_finding_until_it_is_overwritten(cluster):
    node = cluster.leader().node

    assert Notes.connect(node).put("a", "a set") == 1
    assert "`put`, the state cannot be saved: Notes.notes['a']: set" in " ".join(node.explain())
    with pytest.raises(SnapshotError, match="set cannot be stored"):
        node.snapshot().result(10)

    Notes.connect(node).put("a", "text")
    for member in cluster.running():
        member.node.read_barrier(10).result(10)
        member.node.snapshot().result(10)
    cluster.wait_for(lambda: "cannot be" not in " ".join(node.explain()))


def test_a_sole_voter_computes_a_slow_digest_only_on_request(monkeypatch):
    def configure(config):
        config.compare_interval = 0.01

    def count_ticks(fsm):
        ticks.append(node.last_index())
        return machine_status.status_of(fsm)

    monkeypatch.setattr(machine_status, "_MAX_DIGEST_SECONDS", 60.0)
    with Cluster(1, make_fsm=Notes, configure=configure) as cluster:
        node, ticks = cluster.leader().node, []
        monkeypatch.setattr("raft.engine.determinism.result_comparison.status_of", count_ticks)
        cluster.wait_for(lambda: len(set(ticks)) > 2)  # each comparison appends an entry

        monkeypatch.setattr(machine_status, "_MAX_DIGEST_SECONDS", -1.0)
        cluster.wait_for(lambda: ticks.count(ticks[-1]) > 2)

        index = node.last_index()
        assert tuple(node.compare_replicas()) == (index + 1, (), ())


@pytest.mark.slow
def test_a_conversion_is_rehearsed_before_it_takes_the_state_over(tmp_path):
    class Converting(Notes):
        def restore(self, reader):
            super().restore(reader)
            self.notes["all"] = set(self.notes)

    def start(kind, release):
        return open_node(tmp_path, kind(), "n1", members, config=Config(release=release))

    members = {"n1": free_address()}
    with start(Notes, "a") as node:
        Notes.connect(node).put("a", "b")

    with pytest.raises(SnapshotError, match="set cannot be stored"):
        start(Converting, "b")
    with start(Notes, "c") as node:
        assert Notes.connect(node).get("a") == "b"


def run_python(folder, *arguments):
    variables = os.environ | {"PYTHONPATH": str(ROOT), "RAFT_SOCKET": f"{folder}/s"}
    variables["RAFT_TEST_SOCKET"] = variables["RAFT_SOCKET"]
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


@pytest.mark.slow
def test_the_programs_of_the_guide_buy_tea():
    exec(STORE, store := {"__name__": __name__})
    cluster = Cluster(1, make_fsm=lambda: ExactlyOnce(store["Store"]()))
    with cluster, tempfile.TemporaryDirectory() as folder:
        Path(folder, "store.py").write_text(STORE)
        with Endpoint(cluster.leader().node, f"{folder}/s"):
            outputs = [run_python(folder, "-c", BUY).stdout for _ in range(2)]

    assert outputs == ["tea 1\ntea 3\n", "tea 4\ntea 5\n"]


def test_the_converted_counter_takes_old_snapshots_and_commands():
    exec(CONVERTED, module := {"__name__": __name__})

    assert restored(module["Counter"](), b"3").apply(entry(b"4")) == 7


@pytest.mark.slow
def test_raft_serve_prints_a_mistake_in_the_class_without_a_traceback():
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "store.py").write_text(STORE.replace("item: str\n", "item: set\n"))
        done = run_python(folder, "-m", "raft", "serve", "store:Store")

    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "Order.item: set cannot be stored" in line


def test_the_migration_of_the_guide_converts_the_earlier_code():
    old = load(FLAGS.replace("list[str]", "str").partition("    @migration")[0])

    flags = restored(load(FLAGS).Flags(), old.Flags({"beta": old.Flag("de,en")})).flags

    assert flags["beta"].languages == ["de", "en"]


@dataclass
class Bank(StateMachine):
    balances: dict[str, int] = field(default_factory=lambda: {"ada": 9, "bob": 0})

    @command
    def transfer(self, sender: str, receiver: str) -> int:
        self.balances[sender] -= 2
        self.balances[receiver] += 2
        return self.balances[sender]


def test_a_failed_transfer_is_undone_on_every_server_and_doctor_names_it(monkeypatch):
    monkeypatch.setattr(machine_status, "_LARGE_STATE_VALUES", 0)
    monkeypatch.setattr(machine_status, "_FREQUENT_REBUILDS", 2)
    with Cluster(3, make_fsm=lambda: ExactlyOnce(Bank())) as cluster:
        servers = cluster.running()
        for server in servers:
            Bank.connect(server.node).transfer("ada", "bob")
            with pytest.raises(KeyError):
                Bank.connect(server.node).transfer("ada", "nobody")

        for server in servers:
            server.node.read_barrier().result()
            assert server.fsm.fsm.balances == {"ada": 3, "bob": 6}
            assert "The command `transfer` often raises" in str(server.node.explain())


def test_a_retry_gets_the_result_of_a_command_that_was_stored_without_the_undo_mark(tmp_path):
    with open_dev_node(tmp_path, ExactlyOnce(Bank())) as node:
        stored = node.call(b'@transfer {"sender":"ada","receiver":"bob"}', operation_id="first")

        assert node.call(Bank.transfer.encode("ada", "bob"), operation_id="first") == stored == 7
