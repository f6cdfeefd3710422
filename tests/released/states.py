"""A dataclass's commands, results and snapshots, and the files and the record that releases keep.

| folder | history |
|---|---|
| log | commands only, without a release |
| switched | releases a, b and c, so `before-switch` has two states. Commands follow the snapshot |
"""

import importlib
import json
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import raft
from raft.backup import restore_backup, save_backup
from raft.encoding.undo_mark import without_undo_mark
from raft.sessions import ExactlyOnce
from raftsqlite import SQLiteStore
from tests.released.children import call
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT
from tests.unit.state.legacy import legacy_digest

_NEVER_CLOSED = ExitStack()


def _load_application(base: str) -> ModuleType:
    """Import the stored copy, because the release's record has a hash of that file."""
    sys.path.insert(0, base)
    return importlib.import_module("inventory")


def _running(folder: Path, machine: Any, release: str = "") -> AbstractContextManager[raft.Raft]:
    return running(folder, {"by": "open_node"}, ExactlyOnce(machine), release=release)


def record(base: str) -> None:
    """Make the folders. Needs its own process, whose exit is a crash."""
    Path(base).mkdir()
    shutil.copy(Path(__file__).with_name("inventory.py"), base)
    app = _load_application(base)

    def add(node: raft.Raft, operation_id: str) -> None:
        app.Inventory.connect(node, timeout=TIMEOUT).add(app.VALUES)
        # A node stores only small results.
        app.Inventory.connect(node, timeout=TIMEOUT, operation_id=operation_id).add("tea")

    add(_NEVER_CLOSED.enter_context(_running(Path(base, "log"), app.Inventory())), "a")
    for release in "ab":
        with _running(Path(base, "switched"), app.Inventory(), release) as node:
            add(node, release)
    node = _NEVER_CLOSED.enter_context(_running(Path(base, "switched"), app.Inventory(), "c"))
    add(node, "c")
    save_backup(node, Path(base, "backup.raft"))
    add(node, "after the snapshot")


def reopen(base: str) -> dict[str, Any]:
    """Return what nodes find in the folders and the backups. Needs its own process."""
    app = _load_application(base)

    def describe(node: raft.Raft, machine: Any) -> dict[str, Any]:
        repeated = app.Inventory.connect(node, timeout=TIMEOUT, operation_id="a").add("tea")
        return {
            "stored result": ascii(repeated),
            "state": app.Inventory.connect(node, timeout=TIMEOUT).describe(),
            "digest": legacy_digest(machine).hex(),
            "kept": [Path(i).name for i in node.stats().get("kept_states", "").splitlines()],
        }

    # The recorded commands are from before that mark. Their arguments must be written as then.
    command = without_undo_mark(app.Inventory.add.encode(app.VALUES))
    found: dict[str, Any] = {"command": ascii(command)}
    for backup in sorted(Path(base).rglob("*.raft")):
        with _running(Path(base, "restored", backup.stem), machine := app.Inventory()) as node:
            restore_backup(leading([node]), backup, TIMEOUT)
            found[backup.relative_to(base).as_posix()] = describe(node, machine)
    for name, release in ("log", ""), ("switched", "c"):
        with _running(Path(base, name), machine := app.Inventory(), release) as node:
            found[name] = describe(node, machine)
    with SQLiteStore(Path(base, "switched", "raft.db")) as store:
        found["record of the release"] = store.get(b"HadRelease").decode().split()[0]
    return found


def check_states(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    # The sets up to 0.8.0 were recorded on Python 3.11, which prints this value in another way.
    old, new = "OrderedDict([('b', 1), ('a', 2)])", "OrderedDict({'b': 1, 'a': 2})"
    promised = json.loads(json.dumps(promised).replace(old, new))
    # After the name, the record had a checksum of the code, which nothing reads.
    promised["record of the release"] = promised["record of the release"].split()[0]
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "states.tar.xz", Path(temp))
        yield from differences(promised, call(reopen, str(stored)))
