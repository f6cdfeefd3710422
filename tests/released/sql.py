"""Stored data of the rules of SQL, budgets, aborts, a rehearsed migration and an import.

Log entries decide these, so a server must reach the same rows from its database, from a snapshot
and from the log alone. The check starts its machines without `max_steps`: only the stored budget
can fail the costly command, and only the stored abort can end the endless one.
"""

import json
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import raft
from raft.backup import restore_backup, save_backup
from raft.cli.main import main as raft_command
from raft.endpoint import Endpoint
from raftsqlite import SQLiteFSM, execute_sql, reading, sql_machine
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT, wait_until

_HOW = {"by": "open_node", "exactly_once": True}
_MAX_STEPS = 100_000
_COUNT = "with recursive n(i) as (select 1 union all select i from n {}) select count(*) from n"
_MIGRATIONS = [
    "create table items (id integer primary key, name, edits default 0);"
    " create table notes (item references items on delete cascade);"
    " create trigger edited after update on items when new.edits < 9"
    " begin update items set edits = edits + 1 where id = new.id; end",
    "insert into items (name) values (random() || current_timestamp)",  # as of the rehearsal
]
_SCRIPTS = {
    "temporary table": "create temp table x as select 1",
    "added check": "alter table notes add b check (b > 0); alter table notes drop b",
    "user version": "pragma user_version = 7",
    "trigger": "update items set name = name where id = (select max(id) from items)",
    "no recursion": "pragma recursive_triggers = off",
    "no cascade": "pragma foreign_keys = off; insert into notes values (1);"
    " delete from items where id = 1; insert into items values (1, 'again', 0)",
    "refused": "select sqlite_version()",
    "cheap": _COUNT.format("limit 100"),
    "costly": _COUNT.format(f"limit {_MAX_STEPS}"),
}
_STAGES = ("no budget", "snapshot", "log")


def _apply(db: Any, command: bytes) -> None:
    db.executescript(command.decode())


@contextmanager
def _leader(folder: Path, fsm: SQLiteFSM) -> Iterator[raft.Raft]:
    with running(folder, _HOW, fsm) as node:
        yield leading([node])


def _run(node: raft.Raft, name: str, script: str, timeout: float = TIMEOUT) -> str:
    """Return the outcome of a script, which leaves a row if it succeeds. A retry has no effect."""
    command = f"insert into items (name) values ('{name}'); {script}"
    try:
        node.call(command.encode(), timeout, operation_id=name)
    except sqlite3.Error as error:
        return type(error).__name__
    return "done"


def _run_all(node: raft.Raft, stage: str) -> dict[str, str]:
    return {name: _run(node, f"{stage}: {name}", script) for name, script in _SCRIPTS.items()}


def get_stuck(folder: str) -> None:
    """Leave a node in an endless query. Needs a process of its own, whose exit ends the query."""
    fsm = SQLiteFSM(folder, _apply, migrations=_MIGRATIONS[:1])
    with running(Path(folder), _HOW, fsm, shutdown_timeout=0.1) as node:
        _run_all(leading([node]), "no budget")
        with suppress(TimeoutError):
            _run(node, "endless", _COUNT.format(""), 1)


def record_rules(folder: Path) -> None:
    """Free the node of `get_stuck`, migrate it, and write before and after a backup."""
    fsm = SQLiteFSM(folder / "n1", _apply, migrations=_MIGRATIONS, max_steps=_MAX_STEPS)
    with _leader(folder / "n1", fsm) as node:
        wait_until(lambda: "machine: version 2" in node.stats()["fsm_versions"], "the migration")
        assert _run_all(node, "snapshot")["costly"] == "OperationalError"
        save_backup(node, folder / "backup.raft")
        _run_all(node, "log")


def record_import(folder: Path, *options: str) -> None:
    """Import a plain database, and change it with plain SQL before and after a backup."""
    with (
        tempfile.TemporaryDirectory() as temp,
        _leader(folder / "n1", sql_machine(folder / "n1")) as node,
        Endpoint(node, f"{temp}/s"),
    ):
        with closing(sqlite3.connect(f"{temp}/app.db")) as db:
            db.executescript(
                f"{_MIGRATIONS[0]}; pragma user_version = 3; insert into notes values (5), (8);"
                " insert into items (id, name) values (5, 'tea'), (8, 'salt')"
            )
        assert not raft_command(["restore", f"{temp}/app.db", *options, "--socket", f"{temp}/s"])
        execute_sql(node, "update items set name = ? where id = 8", ["rice"])
        save_backup(node, folder / "backup.raft")
        execute_sql(node, "insert into items (name) values (:name)", [{"name": 1.5}, {"name": "a"}])
        execute_sql(node, f"delete from items where id = 5; {_SCRIPTS['trigger']}")


def _describe(folder: Path, kind: str, backup: Path | None = None) -> dict[str, Any]:
    is_plain = kind != "rules"
    fsm = sql_machine(folder) if is_plain else SQLiteFSM(folder, _apply, migrations=_MIGRATIONS)
    found: dict[str, Any] = {}
    with _leader(folder, fsm) as node:
        if backup:
            restore_backup(node, backup, TIMEOUT)
        if is_plain:
            execute_sql(node, _SCRIPTS["trigger"])
        else:
            found = {stage: _run_all(node, stage) for stage in _STAGES[: 2 if backup else 3]}
            found["endless"] = _run(node, "endless", _COUNT.format(""))
            found["next"] = _run(node, "next", _SCRIPTS["trigger"])
        with reading(folder) as db:
            for query in ("select * from items", "select * from notes", "pragma user_version"):
                found[query] = json.loads(json.dumps(db.execute(query).fetchall()))
    return found


def reopen(folder: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Describe what nodes find in copies of a recorded folder, by the source of their state."""
    removed = {"database": [], "snapshot": ["state"]}
    if folder.name == "rules":  # an import is not in the log
        removed["log"] = ["state", "snapshots"]
    with tempfile.TemporaryDirectory() as temp:
        for source, names in removed.items():
            ignore = shutil.ignore_patterns(*names)
            copy = shutil.copytree(folder / "n1", Path(temp, source), ignore=ignore)
            yield source, _describe(copy, folder.name)
        yield "backup", _describe(Path(temp, "backup"), folder.name, folder / "backup.raft")


def check_sql(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "sql.tar.xz", Path(temp))
        for kind, reports in promised.items():
            for source, found in reopen(stored / kind):
                expected = reports["backup" if source == "backup" else "database"]
                yield from differences(expected, found, f"{kind}, from the {source}: ")
