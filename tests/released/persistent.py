"""Stored data of state machines on disk: a `SQLiteFSM`, and a `PersistentFSM` of one's own.

A release records a folder and a backup of each kind. The check continues from the stored state,
rebuilds that state from the snapshot and the log, and restores the backup. Stored databases know
the migrations by their text and name: append to them, but do not edit them.
"""

import hashlib
import json
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, BinaryIO

from sqlite_utils import Database

import raft
from raft.backup import restore_backup, save_backup
from raft.shared import Shared
from raft.snapshots import FileSnapshotStore
from raftsqlite import SQLiteFSM, reading
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT, wait_until

KINDS: dict[str, dict[str, Any]] = {
    "sqlite": {"by": "open_node", "exactly_once": True, "sqlite": True},
    "sqlite-shared": {"by": "open_node", "shared": True, "sqlite": True},
    "file": {"by": "open_node", "exactly_once": True},
}
_PADDING = 5 << 20  # bytes; a snapshot of 4 MiB or more has checkpoints
_COMMANDS = ["tea", "sold out", "salt", "rice", "sold out", "oil"]  # a snapshot has the first three


def add_stock(db: Database) -> None:
    db["stock"].insert({"padding": bytes(_PADDING)})


MIGRATIONS = ["create table orders (id integer primary key, item, at, now, a, b)", add_stock]


class Orders:
    """A `SQLiteFSM` whose rows hold the time and the random numbers of each command."""

    def __init__(self, folder: Path) -> None:
        self.delivered: list[str] = []
        self.fsm: Any = SQLiteFSM(folder, self._apply, migrations=MIGRATIONS)
        self._folder = folder

    def _apply(self, db: Any, command: bytes) -> int:
        item = command.decode()
        if item not in self.delivered:  # a batch may run a command again
            self.delivered.append(item)
        sql = "insert into orders values (null, ?, ?, current_timestamp, ?, random())"
        number: int = db.execute(sql, [item, db.now, db.random.random()]).lastrowid
        if item == "sold out":
            raise LookupError(item)
        return number

    def rows(self) -> list[Any]:
        with reading(self._folder) as db:
            rows = db.execute("select * from orders order by id").fetchall()
            return [*map(list, rows), *db.execute("select length(padding) from stock").fetchone()]


class Journal(raft.PersistentFSM):
    """Keeps its items, results and position in one JSON file."""

    def __init__(self, folder: Path) -> None:
        self.delivered: list[str] = []
        self.fsm = self
        self._file = folder / "state" / "journal.json"
        self._state: dict[str, Any] = {"items": [], "results": {}, "position": None}

    def load_position(self) -> str | None:
        if self._file.exists():
            self._state = json.loads(self._file.read_text())
        position: str | None = self._state["position"]
        return position

    def store_position(self, position: str) -> None:
        self._state["position"] = position
        self._file.parent.mkdir(exist_ok=True)
        self._file.write_text(json.dumps(self._state))

    def apply(self, log: raft.Log) -> int:
        self.delivered.append(log.data.decode())
        self._state["items"].append(log.data.decode())
        self._state["results"][str(log.index)] = number = len(self._state["items"])
        self.store_position(self.position_after(log))
        return number

    def load_result(self, log: raft.Log) -> Any:
        return self._state["results"][str(log.index)]

    def snapshot(self) -> bytes:
        return json.dumps(self.rows()).encode() + b" " * _PADDING

    def restore(self, reader: BinaryIO) -> None:
        self._state |= {"items": json.loads(reader.read()), "results": {}}

    def rows(self) -> list[Any]:
        return list(self._state["items"])


def _application(folder: Path, how: dict[str, Any]) -> Orders | Journal:
    return Orders(folder) if how.get("sqlite") else Journal(folder)


def _call(node: raft.Raft, number: int) -> Any:
    try:
        return node.call(_COMMANDS[number].encode(), TIMEOUT, operation_id=f"order-{number}")
    except LookupError as error:
        return repr(error)


def record(folder: Path, how: dict[str, Any]) -> None:
    """Leave a folder with commands before and after its snapshot, and a backup of that snapshot."""
    application = _application(folder / "n1", how)
    with running(folder / "n1", how, application.fsm) as node:
        leading([node])
        if how.get("sqlite"):
            wait_until(lambda: "machine: version 2" in node.stats()["fsm_versions"], "migrations")
        for number in range(len(_COMMANDS)):
            _call(node, number)
            if how.get("shared"):
                Shared(node, timeout=TIMEOUT).counter("orders").add()
            if number == 2:
                save_backup(node, folder / "backup.raft")


def reopen(folder: Path, how: dict[str, Any]) -> dict[str, Any]:
    """Describe what nodes find in copies of a folder that `record` has made."""
    with tempfile.TemporaryDirectory() as temp:
        resumed, rebuilt, damaged = (
            shutil.copytree(folder / "n1", Path(temp, name)) for name in ("a", "b", "c")
        )
        shutil.rmtree(rebuilt / "state")
        return {
            "resumed": _describe(resumed, how),
            "rebuilt": _describe(rebuilt, how),
            "restored": _describe(Path(temp, "d"), how, folder / "backup.raft"),
            "checkpoints": _read_start_of_damaged_snapshot(damaged),
        }


def _describe(folder: Path, how: dict[str, Any], backup: Path | None = None) -> dict[str, Any]:
    application = _application(folder, how)
    commit_record = b"" if backup else (folder / "raft.committed").read_bytes()
    with running(folder, how, application.fsm) as node:
        leading([node])
        if backup:
            restore_backup(node, backup, TIMEOUT)
        found = {
            "rows": application.rows(),
            "retries": [_call(node, number) for number in range(3 if backup else len(_COMMANDS))],
            "delivered": " ".join(application.delivered),
            "next": node.call(b"more", TIMEOUT),
            # No public call shows this record, and a node ignores one that it cannot read.
            "committed": [list(each) for each in node._core.commit_history._decode(commit_record)],
        }
        if how.get("shared"):
            found["counter"] = Shared(node, timeout=TIMEOUT).counter("orders").get()
    return found


def _read_start_of_damaged_snapshot(folder: Path) -> str:
    """Damage the end of a snapshot, and hash its start. That fails without its checkpoints."""
    (state,) = folder.glob("snapshots/*/state.bin")
    state.write_bytes(state.read_bytes()[:-4] + b"oops")
    _, reader = FileSnapshotStore(folder).open_partially(state.parent.name)
    with closing(reader):
        return hashlib.sha256(reader.read(100)).hexdigest()


def check_persistent(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "persistent.tar.xz", Path(temp))
        found = {kind: reopen(stored / kind, KINDS[kind]) for kind in promised}
    yield from differences(promised, found)
