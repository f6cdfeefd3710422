"""The files and snapshots of a `SQLiteFSM` follow the size of its data."""

import sqlite3
from contextlib import closing

import pytest

from raftsqlite.fsm import schema, space, wal
from raftsqlite.fsm.folder import StateFolder
from raftsqlite.fsm.space import convert_state
from raftsqlite.plain_files import Settings, make_state
from tests.unit.raftsqlite.fsm.driver import SCHEMA, comparable, insert, persist

pytestmark = pytest.mark.slow

SMALL = 500_000
FILL = (
    "with recursive n(i) as (select 1 union all select i + 1 from n where i < 300)"
    " insert into t select i, cast(i as blob) || zeroblob(5000) from n"
)


def size_on_disk(machine):
    return sum(path.stat().st_size for path in (machine.folder / "state").iterdir())


@pytest.fixture
def start_old(start, monkeypatch):
    """Like `start`, but the file has no auto-vacuum, as in 0.2.0, until the machine restarts."""

    def start_old(*migrations):
        with monkeypatch.context() as patch:
            patch.setattr(schema, "AUTO_VACUUM", 0)
            return start(*migrations)

    return start_old


@pytest.mark.parametrize("delete", ["delete from t where id > 2", "delete from t where id < 299"])
def test_a_delete_gives_its_space_back_without_a_further_command(machine, delete):
    machine.run(FILL)
    machine.run(delete)
    assert size_on_disk(machine) < SMALL
    assert len(machine.snapshot()) < SMALL


def test_a_migration_gives_the_space_of_a_dropped_table_back(machine):
    machine.run(FILL)
    machine.fsm.close()
    machine.create([SCHEMA, "drop table t"])
    machine.migrate()
    assert size_on_disk(machine) < SMALL


def test_readers_and_snapshots_keep_the_deleted_rows_until_they_end(start, monkeypatch):
    monkeypatch.setattr(wal, "_RESTART_TIMEOUT", 0)
    monkeypatch.setattr(wal, "_SHRINK_RETRY_INTERVAL", 0)
    machine, copy = start(), start()
    with machine.fsm.reading():
        machine.run(FILL)
        values, full = machine.values(), machine.fsm.snapshot()
    with machine.fsm.reading() as db:
        machine.run("delete from t where id < 300")
        copy.restore(small := machine.snapshot())
        assert (copy.values(), len(small) < SMALL) == (values[-1:], True)
        copy.restore(persist(full))
        assert copy.values() == [row["v"] for row in db["t"].rows] == values
    machine.run(insert("a"))
    assert size_on_disk(machine) < SMALL


HISTORY = """
create table t (id integer primary key, v unique); create table log (entry);
create trigger z after insert on t begin insert into log values ('z'); end;
create view seen as select * from log; create virtual table words using fts5(a);
create table gone (id integer primary key autoincrement); create index by_entry on log (entry);
create trigger log after insert on t begin insert into log values ('a'); end;
create table bare (v); insert into bare values (1), (2), (3); delete from bare where v = 2;
insert into words values ('tea'); analyze; drop table gone;
insert into sqlite_sequence (rowid, name, seq) values (7, 'kept', 5)
"""


def drop_under_a_cursor(db):
    for _ in db.execute("select * from bare"):
        db.execute("drop table log")


def create_under_a_cursor(db):
    return [db.execute(f"create table c{v} (a unique)").rowcount for (v,) in db.execute(BARE)]


BARE = "select v from bare"
PROBES = [
    "select rowid, type, name, tbl_name, sql from sqlite_master",
    *(f"select rowid, * from {name}" for name in ("bare", "sqlite_sequence", "sqlite_stat1")),
    "select rowid from words('tea')",
    insert("a"),
    "select rowid, * from log order by rowid desc limit 2",
    drop_under_a_cursor,
    create_under_a_cursor,
    "drop table log",
    "create table late (a)",
    lambda db: db.table_names(),
]


@pytest.mark.parametrize("way", ["restart", "restore"])
def test_a_state_of_0_2_0_gives_space_back_and_decides_as_before(start_old, way):
    old, new = start_old(HISTORY), start_old(HISTORY)
    for machine in (old, new):
        machine.batch(FILL, "delete from t")
    snapshot = old.snapshot()
    assert len(snapshot) > 3 * SMALL

    new.restart() if way == "restart" else new.restore(snapshot)

    assert size_on_disk(new) < SMALL
    assert (new.position(), new.digest()) == (old.position(), old.digest())
    assert list(map(comparable, new.batch(*PROBES))) == list(map(comparable, old.batch(*PROBES)))
    assert len(new.snapshot()) < SMALL


def test_a_constraint_with_a_function_of_a_command_does_not_prevent_the_conversion(start_old):
    def create(db):
        db.conn.create_function("is_valid", 1, bool)
        db.execute("create table checked (a check (is_valid(a)))")
        db.execute("insert into checked values (1)")

    machine = start_old(SCHEMA, create)
    machine.batch(FILL, "delete from t")
    machine.restart()
    assert size_on_disk(machine) < SMALL


def test_a_state_that_cannot_be_converted_is_used_as_it_is(start_old, monkeypatch, caplog):
    def fill_the_disk(source, path):
        path.write_bytes(b"half")
        raise sqlite3.OperationalError("database or disk is full")

    machine = start_old()
    machine.run(insert("a"))
    monkeypatch.setattr(space, "copy_compactly", fill_the_disk)
    machine.restart()
    machine.run(insert("b"))
    assert (machine.values(), "incoming.tmp" in machine.files()) == (["a", "b"], False)
    assert "disk is full" in caplog.text


def test_a_conversion_does_not_hide_damage(start_old, caplog):
    machine = start_old()
    machine.batch(FILL, "delete from t")
    machine.fsm.close()
    with closing((machine.folder / "state/state-1.db").open("r+b")) as file:
        file.seek(36)  # the number of free pages
        file.write((1).to_bytes(4))
    machine.restart()
    assert "state-1.db" in machine.files()
    assert "in database main" in caplog.text


@pytest.mark.parametrize("generated", ["", ", b as (a + 1)"])
def test_a_table_with_a_check_keeps_its_rowids_in_an_import_and_a_rewrite(tmp_path, generated):
    with closing(sqlite3.connect(source := tmp_path / "app.db")) as db:
        db.execute(f"create table t (a check (a > 0){generated})")
        db.executescript("insert into t (rowid, a) values (7, 1)")
    make_state(source, imported := tmp_path / "imported.db", Settings(0), max)
    folder = StateFolder(tmp_path / "n1")
    folder.lock()
    rewritten = convert_state(folder, source)
    folder.unlock()

    for path in imported, rewritten:
        with closing(sqlite3.connect(path)) as db:
            assert db.execute("select t.rowid, v.* from t, pragma_auto_vacuum v").fetchall() == [
                (7, 1)
            ]
