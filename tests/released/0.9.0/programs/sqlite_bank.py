"""docs/sqlite.md: transactions, errors, reading through a client, and a new migration."""
import json
import socket
import sqlite3
import tempfile
import time

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raftsqlite import SQLiteFSM, reading

MIGRATIONS = [
    "create table accounts (name text primary key, cents integer check (cents >= 0))",
    "insert into accounts values ('ada', 100), ('bob', 0)",
]


def add_history(db):
    db["history"].create({"command": str, "at": str})


def transfer(db, command):
    if command == b"version":
        return db.version
    source, target, cents = json.loads(command)
    for name, change in (target, cents), (source, -cents):
        sql = "update accounts set cents = cents + ? where name = ?"
        if db.execute(sql, [change, name]).rowcount == 0:
            raise LookupError(f"no account {name}")
    if db.version >= 3:
        db["history"].insert({"command": command.decode(), "at": db.now})


def fails(error, function, *arguments):
    try:
        function(*arguments)
    except error:
        return True
    return False


folder = tempfile.mkdtemp()
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
for migrations, left in (MIGRATIONS, 70), ([*MIGRATIONS, add_history], 40):
    fsm = SQLiteFSM(folder, transfer, migrations=migrations)
    with (
        open_node(folder, ExactlyOnce(fsm), "n1", members) as node,
        Endpoint(node, f"unix://{folder}/raft.sock"),
        RaftClient(f"unix://{folder}/raft.sock") as client,
    ):
        while node.call(b"version", 60) < len(migrations):
            time.sleep(0.05)
        client.apply(b'["ada", "bob", 30]', 60).result()
        assert fails(sqlite3.IntegrityError, node.call, b'["ada", "bob", 500]')
        assert fails(LookupError, client.call, b'["eve", "bob", 1]')
        client.barrier(60).result()
        client.read_barrier(timeout=60).result()
        with reading(folder) as db:
            assert dict(db.execute("select * from accounts")) == {"ada": left, "bob": 100 - left}
with reading(folder) as db:
    assert db["history"].count == 1
