"""A virtual table keeps state in the connection, which must not outlive a rollback."""

import sqlite3
from contextlib import suppress

import pytest

from raft import Raised
from tests.unit.raftsqlite.fsm.driver import SCHEMA, comparable, insert

CREATE = "create virtual table f using fts5(t); insert into f values ('a')"
SET_RANK = "insert into f (f, rank) values ('rank', 'bm25(10.0)')"
RANK = "select rank from f where f match 'a'"


def raising(script):
    def run(db):
        db.executescript(script)
        raise ValueError("rejected")

    return run


def undoing(script):
    def run(db):
        with suppress(ValueError), db.atomic():
            raising(script)(db)

    return run


def failing_midway(_script):
    def run(db):
        with suppress(sqlite3.Error):
            db.execute(f"{SET_RANK}, ('no such setting', 1)")

    return run


@pytest.mark.parametrize("undo", [raising, undoing])
@pytest.mark.parametrize("module", ["fts4", "fts5"])
def test_undoing_a_new_virtual_table_affects_no_other_command(start, undo, module):
    batched, single = start(), start()
    commands = [insert("a"), undo(CREATE.replace("fts5", module)), insert("b")]
    results = batched.batch(*commands)
    alone = [single.batch(command)[0] for command in commands]
    assert list(map(comparable, results)) == list(map(comparable, alone))
    assert batched.values() == single.values() == ["a", "b"]
    assert undo is undoing or comparable(results[1]) == (ValueError, "rejected")


@pytest.mark.parametrize("undo", [raising, undoing, failing_midway])
def test_an_undone_setting_of_a_virtual_table_is_forgotten(start, undo):
    machine = start(SCHEMA)
    machine.run(undoing("select 1"))  # puts ROLLBACK TO into the statement cache
    machine.run(lambda db: db.executescript(CREATE) and None)
    before, _, after = machine.batch(RANK, undo(SET_RANK), RANK)
    assert not isinstance(before, Raised)
    assert after == before
