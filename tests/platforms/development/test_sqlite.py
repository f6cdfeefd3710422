"""A `SQLiteFSM`, and the commands for it."""

import sqlite3
from contextlib import closing

import pytest

from raftsqlite import reading
from tests.platforms.development.project import BINARY, Project, free_addresses, wait_until

pytestmark = pytest.mark.slow

_SHOP = """
    from raftsqlite import SQLiteFSM

    MIGRATIONS = ["create table items (data blob)"]

    def apply(db, command):
        return db.execute("insert into items (data) values (?)", [command]).lastrowid

    def machine(folder):
        return SQLiteFSM(folder, apply, migrations=MIGRATIONS)
"""


def test_the_manuals_program_counts_its_orders(project: Project) -> None:
    project.copy_programs("docs/sqlite.md")
    text = (project.folder / "orders.py").read_text("utf-8")
    project.write("orders.py", text.replace("127.0.0.1:7001", *free_addresses(1)))
    assert project.python("orders.py").startswith("order 1")
    assert project.python("orders.py").startswith("order 2")


def test_a_database_survives_a_kill_a_migration_and_a_restore(project: Project) -> None:
    def read(sql: str) -> list[object]:
        client.read_barrier().result(10)
        with reading(client.stats()["folder"]) as db:
            return [row[0] for row in db.execute(sql)]

    project.write("shop.py", _SHOP)
    node, client = project.serve("shop:machine"), project.client()
    for number in range(1, 4):
        assert client.call(BINARY) == number
        client.snapshot()
    project.raft("backup", "three.raft")
    assert client.call(b"fourth") == 4
    node.kill()

    project.write("shop.py", _SHOP + '\n    MIGRATIONS += ["create table users (name text)"]')
    project.raft("rehearse", "shop:machine", "--from", "three.raft")
    node = project.serve("shop:machine")
    wait_until(lambda: "users" in read("select name from sqlite_master"))
    assert read("select data from items") == [BINARY] * 3 + [b"fourth"]

    with reading(client.stats()["folder"]) as db:  # another process has the database open
        assert db["items"].count == 4
        project.raft("restore", "three.raft")
    assert read("select data from items") == [BINARY] * 3
    assert client.call(b"after") == 4
    node.stop()
    project.serve("shop:machine")
    assert read("select data from items") == [BINARY] * 3 + [b"after"]


def test_plain_sql_is_exported_and_imported(project: Project) -> None:
    node = project.serve("raftsqlite:sql_machine")
    project.raft("sql", f"create table t (b); insert into t values (x'{BINARY.hex()}')")
    assert "\U0001f600" in project.raft("sql", "select char(128512)")  # no code page has it
    project.raft("export", "app.db")
    project.raft("backup", "app.raft")
    project.raft("export", "again.db", "--from", "app.raft")
    assert "exists" in project.refusal("export", "app.db")
    for name in "app.db", "again.db":
        with closing(sqlite3.connect(project.folder / name)) as db:
            assert db.execute("select b from t").fetchall() == [(BINARY,)]

    project.raft("sql", "drop table t")
    project.raft("restore", "app.db", "--yes")
    assert (
        project.raft("sql", "select hex(b) as b from t", "--csv")
        == f'"b"\n"{BINARY.hex().upper()}"'
    )

    dump = b"BEGIN TRANSACTION;\nCREATE TABLE u(t);\nINSERT INTO u VALUES('a\x1ab');\nCOMMIT;\n"
    project.raft("restore", "-", "--yes", stdin=dump)
    assert "611A62" in project.raft("sql", "select hex(t) from u")
    node.stop()
    assert not list(project.folder.glob("*.tmp"))
