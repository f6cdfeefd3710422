"""A node of `bench_sqlite_fsm`. It is controlled in the same way as `benchmarks.member`."""

import logging
from functools import partial
from pathlib import Path
from typing import Any

import cbor2

from benchmarks.member import (
    SOCKET,
    TIMEOUT,
    Handlers,
    Operation,
    control_handlers,
    make_parser,
    serve_requests,
)
from raft import FSM, Config, Log, Raft, SnapshotReader
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raftsqlite import Database, SQLiteFSM

MACHINES = {
    "dict": "a dict in memory",
    "sql": "SQLiteFSM, db.execute(...)",
    "table": "SQLiteFSM, db[...].insert(...)",
}
CREATE_ITEMS = "create table items (id integer primary key, value blob)"
INSERT_ITEM = "insert into items (value) values (?)"
FILL = b"fill"  # the command that adds `FILL_ROWS` rows of random bytes
FILL_ROWS, FILL_ROW_BYTES = 2000, 1000
COPY_TIMEOUT = 1800.0  # seconds to wait for an operation that copies the whole state

MIGRATIONS = [CREATE_ITEMS, "create table padding (id integer primary key, value blob)"]
INSERT_PADDING = """
    with recursive numbers(n) as (select 1 union all select n + 1 from numbers where n < ?)
    insert into padding (value) select randomblob(?) from numbers
"""


class DictFSM:
    """The baseline: a state machine that stores each command in a dict."""

    def __init__(self) -> None:
        self.items: dict[int, bytes] = {}

    def apply(self, log: Log) -> int:
        """Store the command under a new id, and return the id."""
        self.items[len(self.items) + 1] = log.data
        return len(self.items)

    def snapshot(self) -> bytes:
        """Return the dict as CBOR."""
        return cbor2.dumps(self.items)

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the dict with the contents of a snapshot."""
        self.items = cbor2.loads(reader.read())


def insert_with_sql(db: Database, command: bytes) -> Any:
    """Store the command in a new row, and return the row's id. `FILL` adds padding instead."""
    if command == FILL:
        return db.execute(INSERT_PADDING, [FILL_ROWS, FILL_ROW_BYTES]).lastrowid
    return db.execute(INSERT_ITEM, [command]).lastrowid


def insert_with_table(db: Database, command: bytes) -> Any:
    """Store the command with sqlite-utils' table API, and return the row's id."""
    return db.table("items").insert({"value": command}).last_rowid


def make_fsm(machine: str, folder: Path) -> FSM:
    """Return the state machine that a key of `MACHINES` names."""
    if machine == "dict":
        return DictFSM()
    apply = insert_with_sql if machine == "sql" else insert_with_table
    return SQLiteFSM(folder, apply, migrations=MIGRATIONS)


def serve(node: Raft, fsm: FSM) -> None:
    """Handle requests until stdin closes."""
    ids: list[int] = []  # the results of the measured inserts

    def count_items(_: object) -> int:
        node.read_barrier(TIMEOUT).result(TIMEOUT)
        if isinstance(fsm, DictFSM):
            return len(fsm.items)
        assert isinstance(fsm, SQLiteFSM)
        with fsm.reading() as db:
            return int(db.table("items").count)

    operations: dict[str, Operation] = {
        "apply": lambda command: ids.append(node.apply(command, TIMEOUT).result(TIMEOUT)),
        "call": lambda command: ids.append(node.call(command, TIMEOUT)),
    }
    handlers: Handlers = {
        "count": count_items,
        "distinct_ids": lambda _: len(set(ids)),
        "snapshot": lambda _: str(node.snapshot().exception(COPY_TIMEOUT) or ""),
    }
    serve_requests(
        lambda: node.wait_for_leader(TIMEOUT)[1],
        operations,
        lambda command: partial(node.apply(command, TIMEOUT).result, TIMEOUT),
        control_handlers(node) | handlers,
    )


def main() -> None:
    """Run one node until stdin closes."""
    parser = make_parser()
    parser.add_argument("--machine", choices=MACHINES, required=True)
    parser.add_argument("--keep-log", action="store_true", help="take snapshots only on request")
    options = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)  # the benchmark itself kills nodes
    folder, name = options.folder, options.node
    config = Config(name)
    if options.keep_log:
        config.snapshot_threshold = 1 << 40
    fsm = make_fsm(options.machine, folder)
    with (
        open_node(folder, ExactlyOnce(fsm), name, options.addresses, config=config) as node,
        Endpoint(node, f"unix://{folder / SOCKET}"),
    ):
        serve(node, fsm)


if __name__ == "__main__":
    main()
