"""Migrations that could never work are refused."""

from functools import partial

import pytest

from raft.errors import FSMHaltError, InvalidConfigError
from raftsqlite import SQLiteFSM
from tests.unit.raftsqlite.fsm.driver import SCHEMA


async def coroutine(db):
    pass


def generator(db):
    yield


async def async_generator(db):
    yield


@pytest.mark.parametrize("function", [coroutine, generator, async_generator])
def test_a_migration_whose_body_would_not_run_is_refused(tmp_path, start, function):
    with pytest.raises(InvalidConfigError, match=r"migration 2 .* ordinary function"):
        SQLiteFSM(tmp_path, print, migrations=["", function])
    with pytest.raises(FSMHaltError, match="ordinary function"):
        start(lambda db: function(db))


def test_a_script_that_rolls_back_fails(start):
    with pytest.raises(FSMHaltError, match="roll back"):
        start("create table t (v); rollback;")


def test_the_error_says_how_to_drop_a_migration_that_the_log_already_counts(start):
    with pytest.raises(FSMHaltError, match=r'Do not remove it.*replace it with "select 1"'):
        start(SCHEMA, "select missing")


def test_a_script_with_its_own_transaction_stays_atomic(start):
    script = """PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; insert into t values (1, 'a');
        -- done
        COMMIT; VACUUM; PRAGMA foreign_keys=ON;"""
    assert start(SCHEMA, script).values() == ["a"]

    machine = start(SCHEMA)
    machine.fsm.close()
    machine.create([SCHEMA, script + "select missing"])
    with pytest.raises(FSMHaltError, match="no such column"):
        machine.migrate()
    assert machine.values() == []


def test_a_script_may_have_triggers_and_savepoints(start):
    start(
        "create table t (v default '; begin;'); savepoint s; rollback to s; release s;"
        " create trigger g after insert on t begin select 1; end;"
    )


def test_a_migration_that_returns_its_sql_instead_of_running_it_fails(start):
    with pytest.raises(FSMHaltError, match="executescript"):
        start(lambda db: "create table users (name)")


def test_a_migration_that_was_inserted_before_an_applied_one_is_refused(start):
    to_cents = "update t set v = v * 100"
    machine = start(SCHEMA, to_cents)
    machine.fsm.close()
    machine.create([SCHEMA, "create table other (v)", to_cents])

    with pytest.raises(InvalidConfigError, match="is now migration 3"):
        machine.fsm.load_position()


@pytest.mark.parametrize(("ending", "is_edited"), [(";\n-- a comment", False), ("; drop t", True)])
def test_an_edited_migration_causes_a_warning(machine, caplog, ending, is_edited):
    machine.fsm.close()
    machine.create([SCHEMA + ending])
    machine.fsm.load_position()

    assert ("was edited" in caplog.text) == is_edited


def test_two_functions_of_one_name_are_refused(tmp_path):
    first, second = (lambda db: None), (lambda db: None)
    SQLiteFSM(tmp_path, print, migrations=[first, SCHEMA, first, SCHEMA])
    with pytest.raises(InvalidConfigError, match="migrations 1 and 3 are both called '<lambda>'"):
        SQLiteFSM(tmp_path, print, migrations=[first, SCHEMA, second])


def test_a_partial_has_the_name_of_its_function(tmp_path):
    SQLiteFSM(tmp_path, print, migrations=[partial(min, 1), partial(max, 1)])
    with pytest.raises(InvalidConfigError, match="both called 'min'"):
        SQLiteFSM(tmp_path, print, migrations=[partial(min, 1), partial(min, 2)])


@pytest.mark.parametrize("name", ["apply", "version", "use_version"])
def test_an_override_that_would_have_no_effect_is_refused(name):
    with pytest.raises(TypeError, match=f"cannot override SQLiteFSM.{name}"):
        type("Shop", (SQLiteFSM,), {name: 1})


def test_the_version_cannot_be_assigned(tmp_path):
    with pytest.raises(AttributeError, match="append the migration"):
        SQLiteFSM(tmp_path, print).version = 2
