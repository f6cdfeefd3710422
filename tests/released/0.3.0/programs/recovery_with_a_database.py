"""A recovery replays commands whose rows the machine's own database has, and so rejects."""
import contextlib
import socket
import sqlite3
import tempfile

import raft
from raftsqlite import SQLiteStore


def execute(sql, *values):
    with contextlib.closing(sqlite3.connect(f"{folder}/orders.db")) as db, db:
        return db.execute(sql, values).fetchall()


class Orders:
    def apply(self, log):
        execute("insert into orders values (?, ?)", log.index, log.data.decode())
        return len(execute("select * from orders"))

    def snapshot(self):
        return repr(execute("select * from orders")).encode()

    def restore(self, reader):
        reader.read()


folder = tempfile.mkdtemp()
execute("create table orders (entry primary key, item)")
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
with raft.open_node(folder, Orders(), "n1", {"n1": address}) as node:
    node.call(b"tea", 60)
with SQLiteStore(f"{folder}/raft.db") as store:
    stores = store, store, raft.FileSnapshotStore(folder)
    members = raft.Configuration([raft.Server("n1", address)])
    raft.recover_cluster(raft.Config("n1"), Orders(), *stores, members)
with raft.open_node(folder, Orders(), "n1", {"n1": address}) as node:
    assert node.call(b"milk", 60) == 2
