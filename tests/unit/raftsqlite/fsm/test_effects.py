"""Test that two codes report one effect only if they do the same to the database."""

import enum
import sqlite3
from collections import defaultdict
from contextlib import closing
from datetime import UTC, datetime

import pytest

from raft import FSMHaltError
from tests.unit.raftsqlite.fsm.driver import SCHEMA, Driver, insert

INSERT = "insert into t (v) values (?)"
CHILDREN = "create table c (parent references t deferrable initially deferred)"


class Size(enum.IntEnum):
    SMALL = 1


class Adapted:
    def __init__(self, value):
        self.value = value

    def __conform__(self, _protocol):
        return self.value

    def __repr__(self):
        return "Adapted"


def runs(sql, *parameters):
    return lambda db: db.execute(sql, *parameters) and None


def in_turn(*steps):
    return lambda db: [step(db) for step in steps] and None


def with_function(value, name="f"):
    return in_turn(
        lambda db: db.conn.create_function(name, 1, lambda _: value),
        runs(
            "insert into t (v) values (abs(-1))"
            if name != "f"
            else "insert into t values (1, f(1))"
        ),
    )


def with_aggregate(value):
    class Total:
        def step(self, _):
            pass

        def finalize(self):
            return value

    return in_turn(
        lambda db: db.conn.create_aggregate("f", 1, Total), runs("insert into t (v) select f(1)")
    )


def raises(error):
    def command(_):
        raise error

    return command


def drops_table(*, is_read):
    def command(db):
        db.conn.executemany(INSERT, [[1], [2], [3]])
        cursor = db.execute("select * from t")
        if not is_read:
            cursor.close()
        try:
            db.execute("drop table t")
        except sqlite3.OperationalError:
            cursor.close()

    return command


def draws(db):
    db.random.random()


def effect_of(folder, command, migration="select 1"):
    effects = {}
    driver = Driver(folder, [SCHEMA, CHILDREN, migration])
    driver.fsm._node_link.on_effect = effects.__setitem__
    with closing(driver.fsm):
        driver.migrate()
        driver.batch(command)
    return effects[1], effects[2]


ALIKE = {
    "a read": (insert(1), lambda db: db.execute("select 1").fetchall() and insert(1)(db)),
    "a tuple": (runs(INSERT, [1]), runs(INSERT, (1,))),
    "an enum": (runs(INSERT, [1]), runs(INSERT, [Size.SMALL])),
    "a buffer": (runs(INSERT, [b"a"]), runs(INSERT, [memoryview(b"a")])),
    "a time": (
        runs(INSERT, ["2001-01-01 00:00:00"]),
        runs(INSERT, [datetime(2001, 1, 1, tzinfo=UTC)]),
    ),
    "named values": (runs(INSERT.replace("?", ":v"), {"v": 1}),) * 2,
    "a function": (with_function(1), with_function(1)),
    "an aggregate": (with_aggregate(1), with_aggregate(1)),
    "an unused number": (runs(INSERT, [1]), in_turn(draws, runs(INSERT, [1]))),
    "an undone write": (raises(KeyError(1)), in_turn(insert(1), raises(KeyError(1)))),
}
DIFFERENT = {
    "a value": (runs(INSERT, [1]), runs(INSERT, [2])),
    "a type": (runs(INSERT, [1]), runs(INSERT, [1.0])),
    "an adapted value": (runs(INSERT, [Adapted(1)]), runs(INSERT, [Adapted(2)])),
    "computed values": tuple(
        runs(INSERT.replace("?", ":v"), defaultdict(kind)) for kind in (int, str)
    ),
    "many rows": tuple(
        in_turn(lambda db, v=v: db.conn.executemany(INSERT, [[0], [v]])) for v in (1, 2)
    ),
    "a script": tuple(
        in_turn(lambda db, v=v: db.executescript(f"select 1; insert into t values (1, {v})"))
        for v in (1, 2)
    ),
    "a write that begins like a read": tuple(
        runs("with x as (select ?) insert into t (v) select * from x", [v]) for v in (1, 2)
    ),
    "the result": (lambda _: 1, lambda _: 2),
    "the error": (raises(KeyError(1)), raises(ValueError(1))),
    "a function": (with_function(1), with_function(2)),
    "a replaced function": (with_function(2, "abs"), with_function(2, "other")),
    "an aggregate": (with_aggregate(1), with_aggregate(2)),
    "a caught failure": (drops_table(is_read=False), drops_table(is_read=True)),
    **{
        f"db.random before {name}": (write, in_turn(draws, write))
        for name in ("random()", "randomblob(4)")
        for write in [runs(f"insert into t (v) values ({name})")]
    },
}


@pytest.mark.parametrize(("old", "new"), ALIKE.values(), ids=ALIKE)
def test_a_harmless_edit_has_the_same_effect(tmp_path, old, new):
    assert effect_of(tmp_path / "old", old) == effect_of(tmp_path / "new", new)


@pytest.mark.parametrize(("old", "new"), DIFFERENT.values(), ids=DIFFERENT)
def test_an_edit_that_matters_has_another_effect(tmp_path, old, new):
    assert effect_of(tmp_path / "old", old) != effect_of(tmp_path / "new", new)


def test_an_edited_migration_has_another_effect(tmp_path):
    def migration(value):
        return lambda db: insert(value)(db)

    old, new = (effect_of(tmp_path / str(i), "select 1", migration(i))[0] for i in (1, 2))

    assert old != new


def test_a_command_that_fails_at_its_commit_reports_one_effect(tmp_path):
    driver, effects = Driver(tmp_path, [SCHEMA, CHILDREN]), set()
    with closing(driver.fsm):
        driver.migrate()
        driver.fsm._node_link.on_effect = lambda _, effect: effects.add(effect)

        with pytest.raises(sqlite3.IntegrityError):
            driver.run("insert into c values (7)")

    assert len(effects) == 1


def test_nothing_is_committed_if_the_node_refuses_an_effect(tmp_path):
    def refuse_the_second(index, _effect):
        if index == 3:
            raise FSMHaltError("it differs")

    driver = Driver(tmp_path, [SCHEMA])
    with closing(driver.fsm):
        driver.migrate()
        driver.fsm._node_link.on_effect = refuse_the_second

        with pytest.raises(FSMHaltError):
            driver.batch(insert("a"), insert("b"))

        assert (driver.values(), driver.position()) == ([], 1)


def test_the_hash_of_an_effect_is_frozen(tmp_path):
    command = runs("insert into t (v) values (? || ? || ? || ?)", [1, 0.5, "é", b"b"])

    assert [each.hex() for each in effect_of(tmp_path, command)] == [
        "db54fd1ddb5978d5",
        "2ebf33c82d1eabf8",
    ]
