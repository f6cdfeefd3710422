"""Opening the state of a `SQLiteFSM`, and migrating it."""

import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from raft import FSMHaltError, InvalidConfigError, StateMismatchError
from raft.errors import StoreError, StoreLockedError, TooOldError
from raftsqlite import SQLiteFSM
from tests.unit.raftsqlite.fsm.driver import SCHEMA, insert


@pytest.mark.slow
def test_importing_the_store_does_not_import_sqlite_utils():
    program = "import sys, raftsqlite; assert 'sqlite_utils' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_the_files_are_created_at_load_position_and_are_private(tmp_path):
    with closing(SQLiteFSM(tmp_path / "n1", print)) as fsm:
        assert not list(tmp_path.iterdir())
        assert fsm.load_position() is None
        assert not any(path.stat().st_mode & 0o077 for path in tmp_path.rglob("*"))


@pytest.mark.parametrize("migrations", ["create table t (a)", [None], {"a", "b"}])
def test_migrations_must_be_a_list_of_scripts_and_functions(tmp_path, migrations):
    with pytest.raises(InvalidConfigError, match="must be a list"):
        SQLiteFSM(tmp_path, print, migrations=migrations)


def test_a_second_machine_is_refused_until_the_first_is_closed(machine):
    with closing(SQLiteFSM(machine.folder, print, migrations=[SCHEMA])) as second:
        with pytest.raises(StoreLockedError, match="another SQLiteFSM"):
            second.load_position()
        position = machine.fsm.load_position()
        machine.fsm.close()
        assert second.load_position() == position


def test_tables_without_a_position_are_refused(machine):
    machine.fsm.close()
    with closing(sqlite3.connect(machine.folder / "state/state-1.db")) as connection, connection:
        connection.execute("delete from _raft_state")
    with pytest.raises(StateMismatchError, match="no position"):
        machine.fsm.load_position()


@pytest.mark.parametrize("kept", [0, 100])
def test_a_corrupt_file_is_refused_with_advice_that_works(machine, kept):
    machine.fsm.close()
    path = machine.folder / "state/state-1.db"
    path.write_bytes(path.read_bytes()[:kept] + b"\xee" * 20000)
    with pytest.raises(StoreError, match=r"corrupt.*Move the folder .*state away"):
        machine.fsm.load_position()
    shutil.rmtree(machine.folder / "state")
    assert machine.fsm.load_position() is None


def test_removing_the_files_of_a_running_machine_halts_it(machine):
    shutil.rmtree(machine.folder / "state")
    with pytest.raises(FSMHaltError, match="removed or replaced"):
        machine.run(insert("a"))


def test_only_new_migrations_are_applied(machine):
    machine.fsm.close()
    machine.create([SCHEMA, insert("once"), insert("later")])
    machine.fsm.migrate(machine.log(), 2)
    machine.restart()
    assert (machine.values(), machine.position()) == (["once"], 2)
    assert machine.run(lambda db: db.version) == 2


def add_orphan(db):
    db.executescript("create table child (t references t); insert into child values (7)")


@pytest.mark.parametrize(
    ("broken", "words"),
    [("create tabel x", "'create tabel x'.*syntax"), (add_orphan, "FOREIGN KEY.*row of child")],
)
def test_a_failed_migration_changes_nothing_and_can_be_fixed(machine, broken, words):
    machine.fsm.close()
    machine.create([SCHEMA, insert("a"), broken])
    with pytest.raises(FSMHaltError, match=f"migration 3 .*{words}.*Fix it and restart"):
        machine.migrate()
    assert (machine.values(), machine.position()) == ([], 1)
    machine.fsm.close()
    machine.create([SCHEMA, insert("a"), insert("b")])
    machine.migrate()
    assert machine.values() == ["a", "b"]


def test_a_migration_can_rebuild_a_parent_table_without_losing_its_children(start):
    machine = start(
        "create table t (id integer primary key, v text)",
        """create table child (t references t on delete cascade);
        insert into t values (1, 'a'); insert into child values (1)""",
        lambda db: db["t"].transform(rename={"v": "w"}),
    )
    assert machine.run("select w from t join child on t = id") == [("a",)]
    machine.run("delete from t")
    assert machine.run("select * from child") == []


def test_code_with_fewer_migrations_leaves_the_state_alone(start):
    machine = start(SCHEMA, insert("a"))
    machine.fsm.close()
    machine.create([SCHEMA])
    with pytest.raises(TooOldError, match="needs 2 migrations"):
        machine.fsm.load_position()
    assert machine.values() == ["a"]
