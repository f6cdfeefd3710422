"""A virtual table keeps state in the connection, which must not outlive a rollback."""

import re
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


def test_damage_inside_a_full_text_index_fails_the_command_and_the_digest(start):
    machine = start("create virtual table f using fts5(t)")
    machine.run(lambda db: db["f"].insert_all({"t": f"word{i}"} for i in range(50)) and None)
    ((block,),) = machine.run("select block from f_data order by length(block) desc limit 1")
    machine.fsm.close()
    path = machine.folder / "state/state-1.db"
    path.write_bytes(path.read_bytes().replace(block, b"\xff" * len(block)))
    (result,) = machine.batch("select count(*) from f where f match 'word*'")
    damage = "malformed|corruption found"  # the text depends on SQLite's version
    assert re.search(damage, str(result.error))
    with pytest.raises(sqlite3.DatabaseError, match=damage):
        machine.digest()


def test_a_stale_external_content_index_fails_only_the_command(start):
    machine = start(SCHEMA, "create virtual table f using fts5(v, content=t, content_rowid=id)")
    machine.run(insert("a"))
    failed, _ = machine.batch("insert into f (f, rank) values ('integrity-check', 1)", insert("b"))
    assert failed.error.sqlite_errorname == "SQLITE_CORRUPT_VTAB"
    assert machine.values() == ["a", "b"]
