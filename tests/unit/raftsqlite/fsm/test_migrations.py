"""Migrations that could never work are refused."""

import pytest

from raft.errors import FSMHaltError, InvalidConfigError
from raftsqlite import SQLiteFSM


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


@pytest.mark.parametrize(
    "line", ["BEGIN", "-- done\n commit", "/* ; */ END", "rollback", "PRAGMA foreign_keys=OFF"]
)
def test_a_script_that_manages_its_transaction_is_refused(tmp_path, line):
    with pytest.raises(InvalidConfigError, match="Remove"):
        SQLiteFSM(tmp_path, print, migrations=[f"create table t (v); {line};"])


def test_a_script_may_have_triggers_and_savepoints(start):
    start(
        "create table t (v default '; begin;'); savepoint s; rollback to s; release s;"
        " create trigger g after insert on t begin select 1; end;"
    )


def test_a_migration_that_returns_its_sql_instead_of_running_it_fails(start):
    with pytest.raises(FSMHaltError, match="executescript"):
        start(lambda db: "create table users (name)")
