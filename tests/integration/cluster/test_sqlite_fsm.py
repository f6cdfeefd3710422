"""`SQLiteFSM` in a real node."""

import shutil
import socket
import sqlite3

import pytest

from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raft.testing.cluster import fast_config, wait_for
from raftsqlite import SQLiteFSM, reading

pytestmark = pytest.mark.real_time

MIGRATIONS = ["create table users (id integer primary key, name unique)"]


def add_user(db, command):
    return db.execute("insert into users (name) values (?)", [command.decode()]).lastrowid


@pytest.fixture
def start(tmp_path):
    def start(migrations=MIGRATIONS):
        fsm = ExactlyOnce(SQLiteFSM(tmp_path, add_user, migrations=migrations))
        return open_node(tmp_path, fsm, "n1", {"n1": address}, config=fast_config("n1"))

    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    return start


@pytest.mark.parametrize("is_state_lost", [False, True])
def test_a_retry_after_a_restart_gets_the_first_answer_or_error(start, tmp_path, is_state_lost):
    with start() as node:
        assert node.call(b"ada", operation_id="first") == 1
        node.snapshot().result()
        assert node.call(b"bob", operation_id="second") == 2
        with pytest.raises(sqlite3.IntegrityError):
            node.call(b"ada", operation_id="third")
    if is_state_lost:
        shutil.rmtree(tmp_path / "state")
    with start() as node:
        assert node.call(b"ada", operation_id="first") == 1
        assert node.call(b"bob", operation_id="second") == 2
        with pytest.raises(sqlite3.IntegrityError, match="UNIQUE"):
            node.call(b"ada", operation_id="third")
        with reading(tmp_path) as db:
            assert db["users"].count == 2


def test_a_new_migration_runs_after_a_restart(start, tmp_path):
    def version():
        with reading(tmp_path) as db:
            return db.version

    with start() as node:
        node.call(b"ada")
    with start([*MIGRATIONS, "insert into users (name) values ('admin')"]) as node:
        wait_for(lambda: version() == 2)
        assert node.call(b"bob") == 3
