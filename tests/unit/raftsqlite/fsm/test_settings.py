"""Foreign keys as a setting of the database, and the warning about recursive triggers."""

import sqlite3
from functools import partial

import pytest

from raft import logs
from raftsqlite import execute_sql
from tests.unit.raftsqlite.fsm.remote import RemoteCluster
from tests.unit.raftsqlite.fsm.schemas import FAMILY, NOTES

OFF, ON = "pragma foreign_keys = off;", "pragma foreign_keys = on;"
ORPHAN = "insert into child values (99);"


def connect(machine):
    return partial(execute_sql, RemoteCluster(machine))


@pytest.mark.parametrize("pragma", [OFF, "-- why\nPRAGMA main.Foreign_Keys('NO'); /* end */"])
@pytest.mark.parametrize("is_migration", [False, True])
def test_the_pragma_alone_changes_the_setting(start, pragma, is_migration):
    machine = start(FAMILY, *[pragma, ORPHAN] * is_migration)
    run = connect(machine)
    if not is_migration:
        run(pragma)
        run(ORPHAN)
    machine.restore(machine.snapshot())

    assert run("delete from parent; select * from child")[1].rows == [(1,), (99,)]
    with machine.fsm.reading() as db:
        assert db.execute("pragma foreign_keys").fetchall() == [(0,)]
    run(ON)
    with pytest.raises(sqlite3.IntegrityError):
        run(ORPHAN)


def test_the_pragma_among_statements_or_in_an_own_command_leaves_the_setting(start):
    machine = start(OFF + FAMILY, lambda db: db.execute(OFF))
    connect(machine)(f"{OFF} select 1")
    machine.run(OFF)
    assert machine.run("pragma foreign_keys") == [(1,)]


@pytest.mark.parametrize("later", ["select 1", ON])
def test_a_migration_that_switches_foreign_keys_off_lasts_until_one_switches_them_on(start, later):
    machine = start(FAMILY, OFF, later)
    machine.run("delete from parent")
    assert machine.run("select * from child") == ([] if later == ON else [(1,)])


def test_the_rules_of_0_3_0_have_no_setting(start):
    machine = start(FAMILY, has_new_rules=False)
    machine.control.start_rules(machine.log(), 1)
    machine.fsm.close()
    machine.create([FAMILY, OFF])
    machine.migrate(has_new_rules=False)
    with pytest.raises(sqlite3.NotSupportedError, match="lasts for one command"):
        connect(machine)(OFF)
    assert machine.run("pragma foreign_keys") == [(1,)]


@pytest.mark.parametrize(
    "sql", [OFF + ORPHAN + ON, f"pragma defer_foreign_keys = 1; {ORPHAN}", "drop table parent"]
)
def test_nothing_is_checked_while_the_setting_is_off(start, sql):
    connect(start(FAMILY, OFF))(sql)
    start(FAMILY, OFF, sql, ON, "select 1")


def test_a_leading_pragma_enforces_foreign_keys_from_that_command_on(start):
    run = connect(start(FAMILY, OFF))
    with pytest.raises(sqlite3.IntegrityError):
        run(ON + ORPHAN)
    with pytest.raises(sqlite3.NotSupportedError, match="before the first write"):
        run(f"delete from parent; {ON}")
    assert run(f"{ON} delete from parent; {ON} select * from child")[-1].rows == []
    with pytest.raises(sqlite3.IntegrityError):
        run(ORPHAN)
    run("pragma foreign_keys = off")


@pytest.mark.parametrize(
    ("event", "body", "is_warned"),
    [
        ("update", "update t set b = 1", True),
        ('UPDATE OF a, "b"', "UPDATE OR IGNORE [T] SET c = 1, `b` = 1", True),
        ("update of b", "update t set (b, c) = (1, 2)", True),
        ("update of a", "update t set b = a where a = new.a", False),
        ("insert", "update t set b = 1", False),
        ("update", "update tt set b = 'update t set b = 1'", False),
    ],
)
def test_a_migration_warns_of_a_trigger_that_fires_itself(start, caplog, event, body, is_warned):
    start(f"create table t (a, b, c); create trigger g after {event} on t begin {body}; end")
    logs.flush(30)
    assert ("trigger g updates its own table" in caplog.text) == is_warned


def test_no_trigger_gets_a_warning_without_recursion(start, caplog):
    logs.flush(30)
    caplog.clear()
    start(NOTES, "pragma recursive_triggers = off")
    logs.flush(30)
    assert "recursive_triggers" not in caplog.text
