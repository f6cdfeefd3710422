"""An exception in a function that a command registers keeps its type."""

import errno
import sqlite3

import pytest

from raft import FSMHaltError
from tests.unit.raftsqlite.fsm.driver import insert


def scalar(db, fail):
    db.register_function(lambda v: fail() if v == "c" else v, name="f")
    return list(db.execute("select f(v) from t order by id"))


def convert(db, fail):
    db["t"].convert("v", fail)


def aggregate(method):
    def run(db, fail):
        methods = dict.fromkeys(["step", "inverse", "value", "finalize"], lambda *_: 1)
        kind = type("Aggregate", (), {**methods, method: fail})
        if method in ("inverse", "value"):
            db.conn.create_window_function("f", 1, kind)
            return db.execute("select f(v) over (rows 1 preceding) from t").fetchall()
        db.conn.create_aggregate("f", 1, kind)
        return db.execute("select f(v) from t").fetchall()

    return run


USES = [scalar, convert, *map(aggregate, ["__init__", "step", "inverse", "value", "finalize"])]


def raising(use, error):
    def fail(*_):
        raise error

    return lambda db: use(db, fail)


@pytest.fixture
def filled(machine):
    machine.batch(*map(insert, "abc"))
    return machine


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("error", [OSError(errno.EMFILE, "too many files"), FSMHaltError("local")])
def test_a_machine_fault_in_a_function_halts(filled, use, error):
    position = filled.position()
    with pytest.raises(type(error)):
        filled.batch(raising(use, error))
    assert filled.position() == position


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("kind", [ValueError, OverflowError])
def test_another_exception_in_a_function_fails_only_its_command(filled, use, kind):
    failed, _ = filled.batch(raising(use, kind("rejected")), insert("d"))
    assert type(failed.error) is kind
    assert filled.values() == list("abcd")


def test_stop_iteration_in_a_function_does_not_pass_for_the_last_row(filled):
    with pytest.raises(sqlite3.OperationalError):
        filled.run(raising(scalar, StopIteration()))
