"""Add one row to a replicated SQLite database. The tests and `.ci/release` run this."""

from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raftsqlite import SQLiteFSM, reading


def apply(db, command):  # db is a sqlite_utils.Database
    return db["orders"].insert({"item": command.decode(), "at": db.now}, pk="id").last_pk


fsm = SQLiteFSM("data/n1", apply)
with open_node("data/n1", ExactlyOnce(fsm), "n1", {"n1": "127.0.0.1:7001"}) as node:
    node.call(b"tea")
    with reading("data/n1") as db:  # works in any process of this host
        print("orders:", db["orders"].count)
