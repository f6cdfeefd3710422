"""A `db` works only on its own thread. The threads here take turns, so they cannot deadlock."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.unit.raftsqlite.fsm.driver import insert

USES = [
    lambda db, _: db["t"].insert({"v": "b"}),
    lambda db, _: db["t"].count,
    lambda db, _: db.register_function(lambda: 1, name="one"),
    lambda db, _: db.conn.executemany("delete from t where id = ?", [[1]]),
    lambda db, _: db.conn.executescript("select 1"),
    lambda _, cursor: cursor.execute("select 1"),
    lambda _, cursor: cursor.executemany("delete from t where id = ?", [[1]]),
    lambda _, cursor: cursor.fetchone(),
    lambda _, cursor: cursor.fetchmany(),
    lambda _, cursor: cursor.fetchall(),
    lambda _, cursor: next(cursor),
    lambda _, cursor: cursor.close(),
]


def on_another_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


def check_refusal(db, use, advice):
    cursor = db.execute("select v from t")
    with pytest.raises(sqlite3.ProgrammingError, match=advice):
        on_another_thread(use, db, cursor)
    assert cursor.fetchall() == [("a",)]


@pytest.mark.parametrize("use", USES)
def test_a_command_cannot_share_its_db_with_another_thread(machine, use):
    machine.run(insert("a"))
    machine.run(lambda db: check_refusal(db, use, "only on the thread"))
    assert machine.values() == ["a"]


@pytest.mark.parametrize("use", [*USES, lambda db, _: db.close()])
def test_a_reader_cannot_share_its_db_with_another_thread(machine, use):
    machine.run(insert("a"))
    with machine.fsm.reading() as db:
        check_refusal(db, use, "block per thread")


def test_each_command_may_run_on_a_different_thread(machine):
    machine.run(insert("a"))
    on_another_thread(machine.run, insert("b"))
    assert machine.values() == ["a", "b"]


def test_another_thread_may_end_a_reading_block(machine):
    block = machine.fsm.reading()
    cursor = block.__enter__().execute("select * from sqlite_master")
    on_another_thread(block.__exit__, None, None, None)
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        cursor.fetchone()
