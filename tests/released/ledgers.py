"""A ledger for each kind of application that can run under a release. Runs with released sources.

A write returns the row that it has added. Where the application has code, the row names the `rule`
that made it, so a command that another release has applied again is easy to see.
"""

from __future__ import annotations

import json
import os
import uuid
from pathlib import Path
from typing import Any, BinaryIO

import raft
from raft.sessions import ExactlyOnce
from raft.shared import Shared, SharedMachine
from raftsqlite import SQLiteFSM, execute_sql, reading, sql_machine

WITH_CODE, WITHOUT_CODE = ("own", "sqlite-with-apply"), ("sqlite", "shared")
KINDS = (*WITH_CODE, *WITHOUT_CODE)
TIMEOUT = 40.0  # seconds for a write, which may have to wait for a restart of all servers
_TABLE = "create table if not exists ledger (row)"


class Rows:
    def __init__(self, rule: str) -> None:
        self.rule, self.rows = rule, []

    def apply(self, log: raft.Log) -> str:
        self.rows.append(f"{log.data.decode()} by {self.rule}")
        return self.rows[-1]

    def query(self, _: bytes) -> list[str]:
        return list(self.rows)

    def snapshot(self) -> bytes:
        return json.dumps(self.rows).encode()

    def restore(self, reader: BinaryIO) -> None:
        self.rows = json.load(reader)


def make_machine(kind: str, folder: Path, rule: str) -> Any:
    def insert(db: Any, command: bytes) -> str:
        row = f"{command.decode()} by {rule}"
        db.execute("insert into ledger values (?)", [row])
        return row

    if kind == "shared":
        return SharedMachine()
    if kind == "sqlite":
        return ExactlyOnce(sql_machine(folder))
    if kind == "sqlite-with-apply":
        return ExactlyOnce(SQLiteFSM(folder, insert, migrations=[_TABLE]))
    return ExactlyOnce(Rows(rule))


def served(folder: Path) -> Any:
    """Return the machine for `raft serve`."""
    return make_machine(os.environ["KIND"], folder, os.environ["RAFT_RELEASE"])


def write(kind: str, cluster: raft.Raft | raft.RaftClient, name: str) -> str:
    """Add a row exactly once, and return it."""
    once = {"timeout": TIMEOUT, "operation_id": uuid.uuid4().hex}
    if kind == "shared":
        return str(Shared(cluster, timeout=TIMEOUT).counter("ledger").add())
    if kind == "sqlite":
        execute_sql(cluster, [_TABLE, ("insert into ledger values (?)", [name])], **once)
        return name
    return cluster.call(name.encode(), **once)


def read(kind: str, cluster: raft.Raft | raft.RaftClient, folder: Path) -> list[str]:
    """Return the rows in a server's own state. Raise `NotAppliedError` if it stands by."""
    cluster.read_barrier(TIMEOUT).result(TIMEOUT)
    if kind == "shared":
        return [str(i + 1) for i in range(Shared(cluster).counter("ledger").get())]
    if kind == "own":
        return cluster.query(b"", TIMEOUT)
    with reading(folder) as db:
        return [row for (row,) in db.execute("select row from ledger order by rowid")]
