"""docs/backup.md: a recovery script has one thread, so its machine takes a plain connection."""
import json
import socket
import sqlite3
import tempfile

import raft
from raftsqlite import SQLiteStore


class Orders:
    def __init__(self, db):
        self.db = db
        db.execute("create table orders (item)")

    def apply(self, log):
        return self.db.execute("insert into orders values (?)", [log.data.decode()]).lastrowid

    def snapshot(self):
        return json.dumps(self.db.execute("select * from orders").fetchall()).encode()

    def restore(self, reader):
        self.db.execute("delete from orders")
        self.db.executemany("insert into orders values (?)", json.load(reader))


def service():
    machine = Orders(sqlite3.connect(":memory:", check_same_thread=False))
    return raft.open_node(folder, machine, "n1", {"n1": address})


folder = tempfile.mkdtemp()
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
with service() as node:
    node.call(b"tea", 60)
    node.snapshot().result(60)
    node.call(b"milk", 60)
with SQLiteStore(f"{folder}/raft.db") as store:
    stores = store, store, raft.FileSnapshotStore(folder)
    members = raft.Configuration([raft.Server("n1", address)])
    raft.recover_cluster(raft.Config("n1"), Orders(sqlite3.connect(":memory:")), *stores, members)
with service() as node:
    assert node.call(b"sugar", 60) == 3
