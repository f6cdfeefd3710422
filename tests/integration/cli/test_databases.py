"""Plain SQLite files go into a cluster with `raft restore`, and come out with `raft export`."""

import json
import sqlite3
import tarfile
from contextlib import closing, suppress
from pathlib import Path

import pytest

from examples.kv.tour import free_address
from raft.cli import databases
from raft.cli.main import main
from raft.errors import StoreError
from raft.sessions import ExactlyOnce
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteFSM, reading

RELEASED = Path(__file__).parents[2] / "released/0.2.0"
MIGRATIONS = ["create table notes (text); insert into notes (rowid, text) values (5, 'first')"]


def run_sql(db, command):
    return db.execute(command.decode()).fetchall()


@pytest.fixture
def start(hosts):
    """Return a function that starts a cluster of `SQLiteFSM`s, and returns its first node."""

    def start(migrations=(), count=1, wrap=ExactlyOnce):
        hosts.members = {f"n{number}": free_address() for number in range(1, count + 1)}
        for name in hosts.members:
            fsm = SQLiteFSM(hosts.root / name, run_sql, migrations=migrations)
            hosts.make_fsm = lambda fsm=fsm: wrap(fsm)
            hosts.start(name)
        hosts.leader()
        for name in hosts.members if migrations else ():
            wait_for(lambda name=name: version(name) == len(migrations))
        return hosts.nodes["n1"]

    return start


def version(folder):
    with suppress(StoreError), reading(folder) as db:
        return db.version


def query(path, sql):
    with closing(sqlite3.connect(path)) as db:
        return db.execute(sql).fetchall()


def files():
    return {path.name for path in Path().iterdir() if not path.name.startswith("n")}


# ---- raft export ----


@pytest.mark.parametrize("wrap", [ExactlyOnce, SharedMachine])
def test_an_export_is_one_plain_file_with_every_acknowledged_write(hosts, start, wrap):
    node = start(MIGRATIONS, wrap=wrap)
    if wrap is SharedMachine:
        Shared(node).dict("flags").set("a", "SQLite format 3\0")
    node.call(b"insert into notes values ('second') returning 'a result'", operation_id="a")

    status, output = hosts.run("n1", "raft export out.db")

    assert (status, "--migrations 1" in output, files()) == (0, True, {"out.db"})
    assert query("out.db", "select rowid, * from notes") == [(5, "first"), (6, "second")]
    assert query("out.db", "select name from sqlite_master") == [("notes",)]
    pragmas = ("application_id", "journal_mode", "integrity_check")
    assert [query("out.db", f"pragma {name}")[0][0] for name in pragmas] == [0, "delete", "ok"]
    assert b"a result" not in Path("out.db").read_bytes()
    assert node.stats()["last_backup_seconds"] == "never"


@pytest.mark.parametrize("kind", ["sqlite", "sqlite-shared"])
def test_a_backup_of_0_2_0_is_exported_without_a_node(tmp_path, monkeypatch, capsys, kind):
    monkeypatch.chdir(tmp_path)
    with tarfile.open(RELEASED / "persistent.tar.xz") as archive:
        Path("old.raft").write_bytes(archive.extractfile(f"persistent/{kind}/backup.raft").read())

    assert main(["export", "out.db", "--from", "old.raft", "--json"]) == 0

    assert json.loads(capsys.readouterr().out)["migrations"] == 2
    assert query("out.db", "select name from sqlite_master") == [("orders",), ("stock",)]
    assert query("out.db", "select item from orders limit 2") == [("tea",), ("salt",)]
    assert query("out.db", "pragma freelist_count") == [(0,)]
    assert files() == {"old.raft", "out.db"}


@pytest.mark.parametrize("name", ["out.db", "out.db-wal", "out.db-journal"])
@pytest.mark.parametrize("is_late", [False, True])
def test_an_export_replaces_no_file(hosts, start, monkeypatch, name, is_late):
    def appear(path):
        Path(name).write_text("mine")
        return 0

    start(MIGRATIONS)
    monkeypatch.setattr(databases, "make_plain", appear) if is_late else appear(None)
    status, output = hosts.run("n1", "raft export out.db")
    assert (status, f"{name} exists: remove it" in output) == (1, True)
    assert (files(), Path(name).read_text()) == ({name}, "mine")


def test_an_export_says_what_is_wrong_and_leaves_no_file(hosts):
    hosts.form(1)
    hosts.succeed("n1", "raft backup ledger.raft")
    query("app.db", "create table t (a)")
    for arguments, words in {
        "out.db": "not a SQLiteFSM",
        "out.db --from ledger.raft": "not a SQLiteFSM",
        "out.db --from app.db": "is a SQLite database",
        "absent/out.db": "Choose another folder",
        "-": "specify a file name",
    }.items():
        status, output = hosts.run("n1", f"raft export {arguments}")
        assert (status != 0, words in output) == (True, True), output
    assert files() == {"ledger.raft", "app.db"}


def test_an_export_without_a_majority_warns(hosts, start):
    start(MIGRATIONS, count=2)
    hosts.stop("n2")
    status, output = hosts.run("n1", "raft export out.db --quiet")
    assert (status, "may be stale" in output) == (0, True)
