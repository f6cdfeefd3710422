"""A ledger for each kind of application that can run under a release.

A write returns the row that it has added. Where the application has code, the row names the `rule`
that made it, so a command that another release has applied again is easy to see.
"""

import itertools
import json
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import raft
from raft.sessions import ExactlyOnce
from raft.shared import Shared, SharedMachine
from raftsqlite import SQLiteFSM, execute_sql, reading, sql_machine
from tests.support.hosts import WAIT_TIMEOUT, Host

WITH_CODE, WITHOUT_CODE = ("own", "sqlite-with-apply"), ("sqlite", "shared")
KINDS = (*WITH_CODE, *WITHOUT_CODE)
TIMEOUT = 2 * WAIT_TIMEOUT  # for a write, which may wait for all servers to start, and for a leader
_WRITE_INTERVAL = 0.1  # seconds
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


class Ledger:
    """The rows that a cluster of processes has acknowledged, and the clients that write them."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.rows: list[str] = []
        self._numbers = itertools.count()

    def _write(self, client: raft.RaftClient) -> str:
        self.rows.append(row := write(self.kind, client, f"order {next(self._numbers)}"))
        return row

    def write(self, *hosts: Host, rule: str) -> None:
        """Write through each host. If the application has code, `rule` must apply the writes."""
        for host in hosts:
            with raft.RaftClient(host.address) as client:
                row = self._write(client)
            is_right = self.kind in WITHOUT_CODE or row.endswith(f" by {rule}")
            assert is_right, f"{host.name} has acknowledged {row!r} under release {rule}"

    @contextmanager
    def writing(self, *hosts: Host) -> Iterator[None]:
        """Keep writing through each host, and wait for it if it restarts. No write may fail."""
        ended = threading.Event()

        def keep_writing(host: Host) -> None:
            with raft.RaftClient(host.address) as client:
                while not ended.wait(_WRITE_INTERVAL):
                    self._write(client)

        with ThreadPoolExecutor(len(hosts)) as pool:
            writers = [pool.submit(keep_writing, host) for host in hosts]
            try:
                yield
            finally:
                ended.set()
        for writer in writers:
            writer.result()

    def check(self, *hosts: Host) -> None:
        """Assert that each host has exactly the acknowledged rows, and all in the same order."""
        expected, orders = Counter(self.rows), set()
        for host in hosts:
            folder = Path(host.environment["FOLDER"])
            (rows,) = host.until(lambda c, f=folder: [read(self.kind, c, f)], "a read")
            lost, extra = list(expected - Counter(rows)), list(Counter(rows) - expected)
            assert lost == extra == [], f"{host.name} lacks {lost[:9]}, and has added {extra[:9]}"
            orders.add(tuple(rows))
        assert len(orders) == 1, "the servers have their rows in different orders"
