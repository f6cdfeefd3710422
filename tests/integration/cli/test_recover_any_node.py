"""Test `raft recover` on nodes built directly with `Raft(...)`. It must never start the node."""

import json
import sys
import textwrap

import pytest

from examples.ports import free_address
from raft import Config, Configuration, Log, Raft, Server, bootstrap_cluster, recover_cluster
from raft.cli.main import main
from raft.hosting.inspection import inspect_data_directory
from raft.snapshots import FileSnapshotStore
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore

pytestmark = pytest.mark.slow

HEAD = """
from concurrent.futures import ThreadPoolExecutor
from raft import *
from raft.snapshots import FileSnapshotStore
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore

config, alone = Config("n1"), Configuration([Server("n1", ADDRESS)])
store = SQLiteStore("raft.db")
stores = store, store, FileSnapshotStore(".")

def build():
    return Raft(config, RecordingFSM(), *stores, TCPTransport(ADDRESS))
"""
PROGRAMS = {
    "function": "make_node = build",
    "at import": "make_node = build()",
    "bootstraps first": """
        def make_node():
            bootstrap_cluster(config, *stores, alone)
            return build()
    """,
    "on a thread": """
        def make_node():
            with ThreadPoolExecutor() as pool:
                return pool.submit(build).result()
    """,
    "closes its store on errors, and hides them": """
        def make_node():
            try:
                return build()
            except BaseException:
                store.close()
                raise RuntimeError("cannot start")
    """,
}


@pytest.fixture
def address(tmp_path, monkeypatch):
    """Leave the stores of n1, the survivor of three servers, in the working directory."""
    members = Configuration([Server(name, free_address()) for name in ("n1", "n2", "n3")])
    with SQLiteStore(tmp_path / "raft.db") as store:
        bootstrap_cluster(Config("n1"), store, store, FileSnapshotStore(tmp_path), members)
        store.store_log(Log(2, 1, data=b"kept").sealed())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return members.servers[0].address


@pytest.fixture
def recover(tmp_path, address, monkeypatch):
    def run(program, *options):
        text = f"ADDRESS = {address!r}\n{HEAD}{textwrap.dedent(program)}\n"
        (tmp_path / "handmade.py").write_text(text)
        opened = []
        with monkeypatch.context() as patch:
            patch.setattr(Raft, "_start", lambda *_: pytest.fail("a node was started"))
            for kind in (SQLiteStore, TCPTransport):  # the end of the process would close them
                patch.setattr(kind, "__init__", remembering(kind.__init__, opened))
            try:
                return main(["recover", "handmade:make_node", *options])
            finally:
                sys.modules.pop("handmade", None)
                for each in opened:
                    each.close()

    return run


def remembering(init, opened):
    def wrapper(self, *args, **kwargs):
        init(self, *args, **kwargs)
        opened.append(self)

    return wrapper


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_without_yes_it_reports_and_changes_nothing(recover, program, tmp_path, capsys):
    before = inspect_data_directory(tmp_path)

    assert recover(program) == 0

    assert "n1 has everything up to entry 2 of term 1" in capsys.readouterr().out
    assert inspect_data_directory(tmp_path) == before


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_with_yes_it_changes_nothing_and_names_recover_cluster(recover, program, tmp_path, capsys):
    before = inspect_data_directory(tmp_path)

    assert recover(program, "--yes") == 1

    assert "run a script that calls recover_cluster" in capsys.readouterr().err
    assert inspect_data_directory(tmp_path) == before


@pytest.mark.parametrize("others", [[], [{"id": "n4", "address": "127.0.0.1:1"}]])
def test_with_peers_it_recovers_and_keeps_the_old_stores(recover, address, tmp_path, others):
    before, peers = inspect_data_directory(tmp_path), [{"id": "n1", "address": address}, *others]
    (tmp_path / "peers.json").write_text(json.dumps(peers))

    assert recover(PROGRAMS["function"], "--peers", "peers.json", "--yes") == 0

    members = inspect_data_directory(tmp_path)["members"]
    assert members == [each | {"suffrage": "voter"} for each in peers]
    assert inspect_data_directory(tmp_path / "before-recovery-1") == before


def test_peers_without_this_server_are_refused_in_the_dry_run(recover, tmp_path, capsys):
    (tmp_path / "peers.json").write_text('[{"id": "n2", "address": "127.0.0.1:1"}]')

    assert recover(PROGRAMS["function"], "--peers", "peers.json") == 1

    assert "n1" in capsys.readouterr().err


def test_a_function_that_recovers_by_itself_is_stopped_first(recover, tmp_path, capsys):
    before = inspect_data_directory(tmp_path)

    assert recover("recover_cluster(config, RecordingFSM(), *stores, alone)") == 1

    assert "calls recover_cluster itself" in capsys.readouterr().err
    assert inspect_data_directory(tmp_path) == before


def test_a_function_that_builds_no_node_is_reported(recover, capsys):
    assert recover("make_node = lambda: None") == 1

    assert "must return a started raft.Raft" in capsys.readouterr().err


def test_a_recovery_script_is_warned_of_commands_that_raise(address, tmp_path, caplog):
    fsm, alone = RecordingFSM(), Configuration([Server("n1", address)])
    fsm.apply = lambda log: 1 / 0

    with SQLiteStore(tmp_path / "raft.db") as store:
        recover_cluster(Config("n1"), fsm, store, store, FileSnapshotStore(tmp_path), alone)

    assert "count=1 first=ZeroDivisionError" in caplog.text
