"""How a dataclass's migrations and `restore_legacy` run, and what a node stores after them.

Each server converts its own copy of a snapshot, so servers of two library versions diverge unless
they convert it alike.

| folder | history |
|---|---|
| legacy | release a, with a hand-written machine |
| first | release a, with a dataclass |
| crashed | the same, then release b with two migrations, a command, and a crash |
"""

import decimal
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
from tests.released.shop import TIMEOUT, wait_until
from tests.unit.state.legacy import legacy_digest

_NEVER_CLOSED = ExitStack()
_LEGACY = """\
class Menu:
    names = b""

    def apply(self, log):
        self.names += log.data + b" "

    def snapshot(self):
        return self.names

    def restore(self, reader):
        self.names = reader.read()
"""
_FIRST = """\
import decimal
from dataclasses import dataclass, field

from raft.state import StateMachine, command, migration, query


@dataclass
class Dish:
    name: str
    price: int


@dataclass
class Menu(StateMachine):
    dishes: list[Dish] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @command
    def add(self, dish: Dish) -> Dish:
        self.dishes.append(dish)
        return dish

    @command
    def note(self) -> None:
        self.notes.append(f"has a time: {hasattr(self, 'now')}, 1/3: {decimal.Decimal(1) / 3}")

    @query
    def all(self) -> list[Dish]:
        return self.dishes

    @query
    def describe(self) -> list[str]:
        return [*(f"{dish.name} {dish.price}" for dish in self.dishes), *self.notes]

    def restore_legacy(self, reader):
        for name in reader.read().decode().split():
            self.add(Dish(name, 0)).price = len(name)
        self.note()
"""
_TO_CENTS = """
    @migration
    def to_cents(self) -> None:
        for dish in self.all():  # a query returns the real records
            dish.price *= 100
        decimal.getcontext().prec = 3  # must not reach the next migration
"""
_ADD_WATER = """
    @migration
    def add_water(self) -> None:
        water = Dish("water", 0)
        self.add(water).price += 1  # a command returns the real record
        water.price += 10  # and it has received the real one
        self.note()
"""
_CODE = {
    "legacy": _LEGACY,
    "first": _FIRST,
    "migrated": _FIRST + _TO_CENTS + _ADD_WATER,
    "emptied": _FIRST + "\n    @migration\n    def to_cents(self) -> None: pass\n" + _ADD_WATER,
    "out of order": _FIRST + _TO_CENTS.replace("to_cents", "again") + _TO_CENTS + _ADD_WATER,
}


@contextmanager
def _running(folder: Path, code: str, release: str) -> Iterator[tuple[raft.Raft, Any]]:
    """Yield a node that runs one of the stored applications, and its machine."""
    path = folder.parent / "code" / code / "menu.py"
    spec = importlib.util.spec_from_file_location("menu", path)
    app = sys.modules["menu"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(app)
    with running(folder, {"by": "open_node"}, machine := app.Menu(), release=release) as node:
        if release:
            wait_until(lambda: node.stats().get("release_state") == "active", "the switch")
        yield leading([node]), machine


def _add(node: raft.Raft, name: str, price: int) -> None:
    app = sys.modules["menu"]
    app.Menu.connect(node, timeout=TIMEOUT).add(app.Dish(name, price))


def _await_converted_snapshot(folder: Path) -> None:
    def is_converted() -> bool:
        store = raft.FileSnapshotStore(folder, read_only=True)
        with store.open(store.list()[0].id)[1] as reader:
            return b"water" in reader.read()

    wait_until(is_converted, "a snapshot of the converted state")


def record(base: str) -> None:
    """Make the folders. Needs its own process, whose exit is a crash."""
    for name, text in _CODE.items():
        Path(base, "code", name).mkdir(parents=True)
        Path(base, "code", name, "menu.py").write_text(text)
    with _running(Path(base, "legacy"), "legacy", "a") as (node, _):
        node.call(b"tea cake", TIMEOUT)
        save_backup(node, Path(base, "legacy.raft"))
    with _running(Path(base, "first"), "first", "a") as (node, _):
        _add(node, "tea", 3)
        save_backup(node, Path(base, "first.raft"))
    crashed = shutil.copytree(Path(base, "first"), Path(base, "crashed"))
    node, _ = _NEVER_CLOSED.enter_context(_running(crashed, "migrated", "b"))
    _await_converted_snapshot(crashed)
    _add(node, "cake", 450)


def _describe(node: raft.Raft, machine: Any) -> dict[str, Any]:
    state = type(machine).connect(node, timeout=TIMEOUT).describe()
    return {"state": state, "digest": legacy_digest(machine).hex()}


def reopen(base: str) -> dict[str, Any]:
    """Return the states that the stored applications reach. Needs its own process."""
    decimal.getcontext().prec = 5  # the context of the thread that starts a node must not count
    found: dict[str, Any] = {}
    for name, code, release in (
        ("legacy", "migrated", "b"),
        ("first", "migrated", "b"),
        ("crashed", "emptied", "b"),  # the prices would show that `to_cents` has run again
        ("crashed", "out of order", "c"),
    ):
        copy = shutil.copytree(Path(base, name), Path(base, f"{name}-{code}"))
        case = f"{name} folder, {code} code"
        try:
            with _running(copy, code, release) as (node, machine):
                found[case] = _describe(node, machine)
                if name == "first":
                    _await_converted_snapshot(copy)
        except raft.RaftError as error:
            if "again is above one that has run" not in str(error):
                raise
            found[case] = "refused"
    for backup in sorted(Path(base).glob("*.raft")):
        with _running(Path(base, f"restored-{backup.stem}"), "migrated", "") as (node, machine):
            restore_backup(node, backup, TIMEOUT)
            found[backup.name] = _describe(node, machine)
    return found


def check_migrations(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "migrations.tar.xz", Path(temp))
        yield from differences(promised, call(reopen, str(stored)))
