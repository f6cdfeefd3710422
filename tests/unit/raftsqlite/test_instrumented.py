"""Test the store and `SQLiteFSM` when a tracing agent has wrapped `sqlite3.connect`."""

import sqlite3
from pathlib import Path

import pytest

import raftsqlite
from examples.ports import free_address
from raft import open_node
from raft.testing.contracts import entries, stored
from raftsqlite import SQLiteFSM, SQLiteStore, apply_sql, execute_sql, reading


class Traced:
    """A proxy of a connection, as wrapt makes them."""

    def __init__(self, *arguments, **named):
        self._connection = connect(*arguments, **named)

    def __getattr__(self, name):
        return getattr(self._connection, name)


connect = sqlite3.connect


@pytest.fixture(autouse=True)
def instrumented(monkeypatch):
    monkeypatch.setattr(sqlite3, "connect", Traced)


def test_a_store_works_and_can_be_backed_up(tmp_path):
    with SQLiteStore(tmp_path / "raft.db") as store:
        store.store_logs(entries(1, 3))

        store.backup(tmp_path / "backup.db")

    with SQLiteStore(tmp_path / "backup.db") as copy:
        assert stored(copy) == [(1, 1), (2, 1), (3, 1)]


@pytest.mark.slow
def test_a_machine_applies_commands_and_can_be_read(tmp_path):
    with open_node(tmp_path, SQLiteFSM(tmp_path, apply_sql), "n1", {"n1": free_address()}) as node:
        execute_sql(node, "create table t (a); insert into t values (date('2030-01-01'))")
        node.snapshot().result()

        with reading(tmp_path) as db:
            assert list(db["t"].rows) == [{"a": "2030-01-01"}]


def test_no_module_calls_the_function_that_agents_replace():
    sources = Path(raftsqlite.__file__).parent.rglob("*.py")

    assert [each.name for each in sources if b"sqlite3.connect(" in each.read_bytes()] == []
