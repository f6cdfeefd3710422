"""Check a node's stored record of its migrations and types, and the file `raft.starts`.

| folder | history |
|---|---|
| migrated | release a, then b with a migration, and then a restore of a's backup |
| unnamed | commands without a release, and a clean stop |
| edited | the same, and then a replay with edited code, which has changed the state |
| crashed | a command, and a crash |
"""

import importlib.util
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import raft
from raft.backup import restore_backup, save_backup
from tests.released.children import call
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT

_NEVER_CLOSED = ExitStack()
_FIRST = """\
from dataclasses import dataclass, field

from raft.state import StateMachine, command, migration, query


@dataclass
class Item:
    price: int
    tags: dict[str, tuple[int, ...]] | None = None


@dataclass
class Catalog(StateMachine):
    items: list[Item] = field(default_factory=list)

    @command
    def add(self, amount: int) -> None:
        self.items.append(Item(amount))

    @query
    def prices(self) -> list[int]:
        return [item.price for item in self.items]
"""
_MIGRATION = """
    @migration
    def to_cents(self) -> None:
        for item in self.items:
            item.price *= 100
"""
_CODE = {
    "first": _FIRST,
    "edited": _FIRST.replace("Item(amount)", "Item(amount + 1)"),
    "retyped": _FIRST.replace("price: int", "price: str") + _MIGRATION,
    "migrated": _FIRST + _MIGRATION,
    "migrated twice": _FIRST + _MIGRATION + _MIGRATION.replace("to_cents", "again"),
}


@contextmanager
def _running(folder: Path, code: str, release: str = "") -> Iterator[tuple[raft.Raft, Any]]:
    """Yield a node that runs one of the stored applications, and its connected catalog."""
    path = folder.parent / "code" / code / "catalog.py"
    spec = importlib.util.spec_from_file_location("catalog", path)
    app = sys.modules["catalog"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(app)
    with running(folder, {"by": "open_node"}, app.Catalog(), release=release) as node:
        catalog = app.Catalog.connect(node, timeout=TIMEOUT)
        catalog.prices()  # waits for the replay, and for the switch of releases
        yield node, catalog


def record(base: str) -> None:
    """Make the folders. Needs its own process, whose exit is a crash."""
    for name, text in _CODE.items():
        Path(base, "code", name).mkdir(parents=True)
        Path(base, "code", name, "catalog.py").write_text(text)
    with _running(Path(base, "migrated"), "first", "a") as (node, catalog):
        catalog.add(3)
        save_backup(node, Path(base, "a.raft"))
    with _running(Path(base, "migrated"), "migrated", "b") as (node, catalog):
        catalog.add(450)
        restore_backup(node, Path(base, "a.raft"), TIMEOUT)
        catalog.add(725)
    for name in "unnamed", "edited":
        with _running(Path(base, name), "first") as (_, catalog):
            catalog.add(3)
    with _running(Path(base, "edited"), "edited"):
        pass
    _, catalog = _NEVER_CLOSED.enter_context(_running(Path(base, "crashed"), "first"))
    catalog.add(3)


def _start_copy(folder: Path, code: str, release: str = "") -> dict[str, Any]:
    """Return what a node finds in a copy of the folder."""
    copy = shutil.copytree(folder, folder.with_name(f"{folder.name}-{code}-{release}"))
    with _running(copy, code, release) as (_, catalog):
        earlier_starts = (copy / "raft.starts").read_text().split()[:-1]
        return {"prices": catalog.prices(), "earlier starts": earlier_starts}


def _is_refused(folder: Path, code: str, release: str, reason: str) -> bool:
    try:
        _start_copy(folder, code, release)
    except raft.RaftError as error:
        return reason in str(error)
    return False


def reopen(base: str) -> dict[str, Any]:
    """Return what each application finds in the folders and backups. Needs its own process."""
    migrated = Path(base, "migrated")
    found: dict[str, Any] = {
        "same release": _start_copy(migrated, "migrated", "b")["prices"],
        "next migration": _start_copy(migrated, "migrated twice", "c")["prices"],
        "refuses a lost migration": _is_refused(migrated, "first", "c", "to_cents has run"),
        "refuses the old name": _is_refused(migrated, "migrated twice", "b", "again needs a new"),
        "refuses a changed type": _is_refused(migrated, "retyped", "c", "Item.price is declared"),
        "starts before a crash": _start_copy(Path(base, "crashed"), "first")["earlier starts"],
    }
    for backup in sorted(Path(base).glob("*.raft")) + sorted(migrated.rglob("*.raft")):
        with _running(Path(base, f"restored-{backup.stem}"), "migrated") as (node, catalog):
            restore_backup(leading([node]), backup, TIMEOUT)
            found[backup.relative_to(base).as_posix()] = catalog.prices()
    replays = {
        f"{name} folder, {code} code": _start_copy(Path(base, name), code)
        for name in ("unnamed", "edited")
        for code in ("first", "edited")
    }
    return {"stored": found, "replays": replays}


def check_edits(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        found = call(reopen, str(unpack(state / "edits.tar.xz", Path(temp))))
    yield from differences(promised["stored"], found["stored"])
    prices = {case: {"prices": each["prices"]} for case, each in promised["replays"].items()}
    yield from differences(prices, found["replays"])
