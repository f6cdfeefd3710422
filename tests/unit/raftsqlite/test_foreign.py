"""Test that a store treats a data directory from elsewhere as untrusted input."""

import shutil
import sqlite3
import struct

import pytest

from raft.errors import StoreError
from raft.testing.contracts import entries, stored
from raftsqlite import SQLiteStore


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "raft.db"
    with SQLiteStore(path) as store:
        store.store_logs(entries(1, 3))
        store.set(b"vote", b"n1")
    return path


def change(path, *statements):
    connection = sqlite3.connect(path, isolation_level=None)
    try:
        connection.execute("PRAGMA trusted_schema = ON")
        for statement in statements:
            connection.execute(statement)
    finally:
        connection.close()


ENDLESS = (
    "CREATE VIEW batches AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
    " SELECT i AS first, i AS last, x'' AS entries FROM n"
)
CHANGES = {
    "a trigger": (
        "CREATE TRIGGER t AFTER INSERT ON stable BEGIN"
        " UPDATE stable SET value = x'6e31' WHERE key = x'766f7465'; END",
    ),
    "a view": ("CREATE VIEW more AS SELECT 1",),
    "a view in place of a table": ("DROP TABLE batches", ENDLESS),
    "another view in place of ours": ("DROP VIEW log", "CREATE VIEW log AS SELECT 1"),
    "an index": ("CREATE INDEX i ON batches (last)",),
    "a virtual table": ("CREATE VIRTUAL TABLE more USING fts5(a)",),
    "another column": ("ALTER TABLE batches ADD COLUMN more DEFAULT 0",),
    "a table that is missing": ("DROP TABLE stable",),
}


@pytest.mark.parametrize("what", CHANGES)
@pytest.mark.parametrize("read_only", [False, True])
def test_a_file_with_another_schema_is_refused_before_it_is_used(path, what, read_only):
    change(path, *CHANGES[what])

    with pytest.raises(StoreError, match="has an unexpected schema"):
        SQLiteStore(path, read_only=read_only)


@pytest.mark.parametrize(
    "statements",
    [
        ("ANALYZE",),
        ("CREATE TABLE more (a INTEGER PRIMARY KEY, b UNIQUE)", "CREATE INDEX i ON more (b)"),
    ],
)
def test_tables_and_indexes_added_by_other_tools_are_tolerated(path, statements):
    """A program that copies databases adds a table of its own, for example."""
    change(path, *statements)

    with SQLiteStore(path) as store:
        assert store.last_index() == 3


@pytest.mark.parametrize("read_only", [False, True])
def test_a_rollback_journal_is_never_carried_out(path, tmp_path, read_only):
    victim = tmp_path / "victim"
    victim.write_bytes(b"precious")
    # A journal with the name of a super-journal at its end: SQLite removes what it names.
    name = bytes(str(victim), "utf8")
    magic = bytes.fromhex("d9d505f920a163d7")
    journal = magic + bytes(504) + (0).to_bytes(4, "big") + name
    journal += len(name).to_bytes(4, "big") + (sum(name) & 0xFFFFFFFF).to_bytes(4, "big") + magic
    (tmp_path / "raft.db-journal").write_bytes(journal)

    with pytest.raises(StoreError, match="never has a rollback journal"):
        SQLiteStore(path, read_only=read_only)

    assert victim.exists()
    (tmp_path / "raft.db-journal").unlink()
    with SQLiteStore(path) as store:
        assert len(stored(store)) == 3


def test_stores_of_all_versions_and_tools_are_known(path, tmp_path):
    """The text of a schema depends on the version of sqlite-utils that made it."""
    older = tmp_path / "older.db"
    shutil.copy(path, older)
    shutil.copy(f"{path}.mark", f"{older}.mark")
    change(
        older,
        "PRAGMA writable_schema = ON",
        "UPDATE sqlite_master SET sql = replace(replace(sql, '[', '\"'), ']', '\"')",
    )

    with SQLiteStore(older) as store:
        assert store.get(b"vote") == b"n1"


# ---- files that never end ----

PAGE = 4096


def cells(page, start):
    """Return the cells of a leaf of a table, whose header begins at `start`."""
    count = int.from_bytes(page[start + 3 : start + 5], "big")
    places = struct.unpack_from(f">{count}H", page, start + 8)
    ends = sorted([*places, PAGE])
    return [page[place : ends[ends.index(place) + 1]] for place in places]


def page_of(kind, contents, start=0, right=b""):
    """Return a page of a table's tree with these cells; `right` is the last child."""
    at, places, body = PAGE, [], b""
    for cell in contents:
        at -= len(cell)
        places.append(at)
        body = cell + body
    head = struct.pack(">BHHHB", kind, 0, len(places), at, 0) + right
    head += struct.pack(f">{len(places)}H", *places)
    return head + bytes(at - start - len(head)) + body


def circle(path):
    """Have the schema's tree lead to one leaf, with the entry of an index, 200 ** 6 times."""
    change(path, "PRAGMA journal_mode = DELETE")
    data = bytearray(path.read_bytes())
    first, leaf, interior = 100, 13, 5
    rows = cells(data[:PAGE], first)
    index = [row for row in rows if b"sqlite_autoindex" in row]
    number = len(data) // PAGE + 1  # of the next page
    data += page_of(leaf, rows) + page_of(leaf, index)
    lowest = number + 1
    for _ in range(5):
        child = struct.pack(">I", lowest)
        data += page_of(interior, [child + b"\x01"] * 200, right=child)
        lowest = len(data) // PAGE
    tables, child = struct.pack(">I", number), struct.pack(">I", lowest)
    data[first:PAGE] = page_of(interior, [tables + b"\x01"], first, right=child)
    data[28:32] = struct.pack(">I", len(data) // PAGE)
    path.write_bytes(data)


@pytest.mark.slow
@pytest.mark.parametrize("read_only", [False, True])
def test_a_schema_without_an_end_is_refused(path, read_only):
    circle(path)

    with pytest.raises(StoreError, match="exceeded the step limit"):
        SQLiteStore(path, read_only=read_only)


def test_a_link_to_another_store_is_not_followed(path, tmp_path):
    (tmp_path / "copy").mkdir()
    link = tmp_path / "copy" / "raft.db"
    link.symlink_to(path)

    with pytest.raises(OSError, match="use the target path"):
        SQLiteStore(link)
