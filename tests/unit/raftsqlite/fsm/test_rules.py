"""The two versions of the rules: what each allows, and why the newest still refuses some SQL."""

import os
import sqlite3
import time
from contextlib import closing

import pytest

from raft.errors import FSMHaltError
from tests.unit.raftsqlite.fsm.driver import SCHEMA, comparable, insert
from tests.unit.raftsqlite.fsm.schemas import FAMILY, NOTES

pytestmark = pytest.mark.slow


def script(text):
    return lambda db: db.executescript(text).fetchall()


@pytest.mark.parametrize(
    "sql",
    [
        "alter table t add column stock integer not null default 0 check (stock >= 0)",
        "create temp table x (a)",
        "create table temp.x (a)",
        "create virtual table temp.x using fts5(a)",
        "pragma user_version = 2",
        "pragma foreign_keys = off",
        "pragma foreign_keys = on",
        "pragma journal_mode = wal",
        "pragma synchronous = off",
        "pragma optimize",
        "pragma quick_check",
        "pragma recursive_triggers = off",
        "select count(*) from t where date(v) = date('now')",
    ],
)
def test_new_sql_is_refused_until_the_entry_that_starts_the_rules(start, sql):
    machine = start(SCHEMA, "create index days on t (date(v))", has_new_rules=False)
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(sql)

    machine.control.start_rules(machine.log())
    machine.run(sql)
    machine.restart()
    machine.run(insert("a"))
    assert machine.values() == ["a"]


def test_the_old_rules_refuse_a_transform_that_would_cascade(start):
    machine = start(FAMILY, has_new_rules=False)
    with pytest.raises(sqlite3.NotSupportedError, match="until every voter"):
        machine.run(lambda db: db["parent"].transform(types={"name": str}))


def test_temporary_objects_end_with_their_command(machine):
    use = script(
        "create temp table t (v); create temp view w as select 1; create index i on t (v);"
        " create temp table s (id integer primary key autoincrement);"
        " create temp trigger g after insert on main.t begin select raise(abort, 'no'); end;"
        " alter table s rename to _raft_state; insert into t values (7); select v from t"
    )
    assert machine.batch(use, insert("a"), use) == [[(7,)], 1, [(7,)]]
    assert machine.values() == ["a"]
    assert machine.position() == machine.index


def test_two_migrations_may_use_one_temporary_name(start):
    copy = "create temp table old as select {} as v; insert into t (v) select v from old"
    assert start(SCHEMA, copy.format(1), copy.format(2)).values() == [1, 2]


def test_the_setting_of_recursive_triggers_is_named_stored_and_restored(start):
    machine, other = start(NOTES), start(NOTES)
    edit = "update notes set body = 'final'"
    with pytest.raises(sqlite3.OperationalError, match="PRAGMA recursive_triggers = OFF"):
        machine.run(edit)
    machine.batch(script("pragma recursive_triggers = off; select missing"))
    assert machine.run("pragma recursive_triggers") == [(1,)]

    machine.run("pragma recursive_triggers = off")
    other.restore(machine.snapshot())
    machine.restart()
    for each in (machine, other):
        each.run(edit)
        assert each.run("select * from notes") == [("final", 1)]


def test_user_version_is_rolled_back_with_its_command_and_is_part_of_the_digest(machine):
    before = machine.digest()
    machine.batch(script("pragma user_version = 2; select missing"))
    assert machine.digest() == before

    machine.run("pragma user_version = 2")
    assert machine.run("pragma user_version") == [(2,)]
    assert machine.digest() != before


def test_a_command_can_rebuild_a_table_without_foreign_keys(start):
    machine = start(FAMILY)
    rebuild = script(
        "pragma foreign_keys = off; create table new (id integer primary key);"
        " insert into new select id from parent; drop table parent;"
        " alter table new rename to parent; pragma foreign_keys = on"
    )
    orphan = script("pragma foreign_keys = 0; delete from parent")
    count = "select count(*) from child"
    results = machine.batch(count, rebuild, count, orphan, "delete from parent", count)

    assert results[:3] == [[(1,)], [], [(1,)]]
    assert comparable(results[3])[0] is sqlite3.IntegrityError
    assert results[5] == [(0,)]


def test_only_new_violations_of_foreign_keys_fail(start):
    machine = start(FAMILY)
    machine.fsm.close()
    with closing(sqlite3.connect(machine.folder / "state" / "state-1.db")) as imported:
        imported.executescript("insert into child values (99)")
    machine.create([FAMILY, "alter table child rename to kid"])
    machine.migrate()
    defer = "pragma defer_foreign_keys = on; insert into kid values (2);"

    with pytest.raises(sqlite3.IntegrityError):
        machine.run(script(defer))
    machine.run(script(defer + "insert into parent values (2, 'b')"))


def test_a_migration_that_relies_on_a_cascade_is_told_so(start):
    with pytest.raises(FSMHaltError, match="runs no ON DELETE"):
        start(FAMILY, "delete from parent")


def test_a_later_migration_may_repair_a_foreign_key_only_under_the_new_rules(start):
    history = FAMILY, "delete from parent", "delete from child"
    start(*history)
    with pytest.raises(FSMHaltError, match="migration 2 failed"):
        start(*history, has_new_rules=False)


def test_a_later_migration_cannot_hide_a_cascade_that_was_asked_for(start):
    delete = "pragma foreign_keys = on; delete from parent"
    with pytest.raises(FSMHaltError, match="runs no ON DELETE"):
        start(FAMILY, delete, "insert into parent (name) values ('gets the same id')")


# ---- the reasons for the remaining refusals, shown on plain SQLite ----


@pytest.fixture
def servers(tmp_path):
    """Two databases with equal rows, of which the second has a longer history."""
    one, two = (sqlite3.connect(tmp_path / name, isolation_level=None) for name in "12")
    for each in (one, two):
        each.executescript("create table t (v); insert into t values (1)")
    two.executescript("create table x (v); insert into x values (zeroblob(50000)); drop table x")
    with closing(one), closing(two):
        yield one, two


@pytest.mark.parametrize(
    "sql",
    [
        "select total_changes()",
        "pragma page_count",
        "pragma freelist_count",
        "pragma schema_version",
        "pragma database_list",
    ],
)
def test_a_fact_about_the_file_or_the_connection_differs(machine, servers, sql):
    one, two = (each.execute(sql).fetchall() for each in servers)
    assert one != two
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(sql)


@pytest.mark.parametrize(
    ("setting", "query"),
    [
        ("pragma case_sensitive_like = on", "select 'a' like 'A'"),
        ("pragma reverse_unordered_selects = on", "select v from t"),
        ("pragma secure_delete = fast", "pragma secure_delete"),
        ("pragma query_only = on", "pragma query_only"),
        ("attach ':memory:' as other", "select count(*) from pragma_database_list"),
    ],
)
def test_a_setting_of_the_connection_is_lost_by_a_restart(
    machine, servers, tmp_path, setting, query
):
    servers[0].executescript(f"insert into t values (2); {setting}")
    with closing(sqlite3.connect(tmp_path / "1")) as restarted:
        assert restarted.execute(query).fetchall() != servers[0].execute(query).fetchall()
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(setting)


@pytest.mark.parametrize(
    "sql", ["select sqlite_version()", "select sqlite_source_id()", "pragma compile_options"]
)
def test_a_fact_about_the_build_is_refused(machine, servers, sql):
    version = sqlite3.sqlite_version
    facts = str(servers[0].execute(sql).fetchall())
    assert version in facts or "COMPILER=" in facts or facts.startswith("[('20")
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(sql)


@pytest.mark.parametrize("modifier", ["localtime", "utc"])
def test_local_time_differs(machine, servers, monkeypatch, modifier):
    sql, times = f"select datetime('2001-01-01', '{modifier}')", set()
    try:
        with monkeypatch.context() as patch:
            for zone in ("UTC0", "XYZ-9"):
                patch.setitem(os.environ, "TZ", zone)
                time.tzset()
                times.add(servers[0].execute(sql).fetchone())
    finally:
        time.tzset()
    assert len(times) == 2
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(sql)


def test_a_commit_would_keep_half_of_a_failed_command(machine, servers):
    half = "delete from t; commit; select missing"
    with pytest.raises(sqlite3.OperationalError):
        servers[0].executescript(f"begin; {half}")
    assert servers[0].execute("select * from t").fetchall() == []
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(script(half))


@pytest.mark.parametrize(
    "sql",
    [
        "delete from _raft_state",
        "pragma application_id = 7",
        "pragma writable_schema = on; delete from sqlite_master where name = '_raft_results'",
    ],
)
def test_damage_to_the_marks_of_a_state_would_make_it_unusable(machine, sql):
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(script(sql))
    machine.fsm.close()
    with closing(sqlite3.connect(machine.folder / "state" / "state-1.db")) as plain:
        plain.executescript(sql)
    with pytest.raises(Exception, match="no position"):
        machine.fsm.load_position()


def test_an_index_would_outlive_a_collation(machine, servers, tmp_path):
    servers[0].create_collation("mine", lambda a, b: 0)
    servers[0].execute("create index i on t (v collate mine)")
    restarted = sqlite3.connect(tmp_path / "1")
    with closing(restarted), pytest.raises(sqlite3.OperationalError, match="collation"):
        restarted.execute("insert into t values (2)")
    with pytest.raises(sqlite3.NotSupportedError):
        machine.run(lambda db: db.conn.create_collation("mine", min))


def test_plain_sqlite_keeps_the_time_out_of_an_index_too(start, servers):
    index, write = "create index days on t (date(v))", "insert into t (v) values ('now')"
    with pytest.raises(sqlite3.OperationalError, match="non-deterministic"):
        servers[0].executescript(f"{index}; {write}")
    with pytest.raises(sqlite3.NotSupportedError, match="'now'"):
        start(SCHEMA, index).run(write)
