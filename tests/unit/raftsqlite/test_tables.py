"""Test querying a store through sqlite-utils."""

import subprocess
import sys

import pytest

import raftsqlite
from raft.errors import LogMovedError, StoreError, StoreLockedError
from raft.stores import SegmentLog
from raft.testing.contracts import entries


@pytest.fixture
def folder(tmp_path):
    with raftsqlite.SQLiteStore(tmp_path / "raft.db") as store:
        store.store_logs(entries(1, 3))
    return tmp_path


def test_the_log_can_be_queried(folder):
    database = raftsqlite.tables(folder)
    try:
        rows = list(database.query("SELECT idx, data FROM log WHERE idx > 1"))
    finally:
        database.close()

    assert rows == [{"idx": log.index, "data": log.data} for log in entries(2, 3)]


def test_nothing_can_be_changed_and_nobody_else_opens_it(folder):
    database = raftsqlite.tables(folder)
    try:
        with pytest.raises(Exception, match="readonly database"):
            database["stable"].delete_where()
        with pytest.raises(StoreLockedError):
            raftsqlite.SQLiteStore(folder / "raft.db")
    finally:
        database.close()

    raftsqlite.SQLiteStore(folder / "raft.db").close()


def test_a_log_that_has_moved_is_not_shown_as_empty(folder):
    with raftsqlite.SQLiteStore(folder / "raft.db") as store:
        SegmentLog(folder / "log", store).close()

    with pytest.raises(LogMovedError):
        raftsqlite.tables(folder)

    raftsqlite.SQLiteStore(folder / "raft.db").close()


def test_a_folder_without_a_store_is_refused(tmp_path):
    with pytest.raises(StoreError, match="no store"):
        raftsqlite.tables(tmp_path)


@pytest.mark.slow
def test_a_node_does_not_import_it():
    """That would take a third of a second at each start."""
    code = "import sys, raft.folder, raftsqlite; sys.exit('sqlite_utils' in sys.modules)"

    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
