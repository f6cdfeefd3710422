"""Stored session limits, the folder's record of its application, and the copy of a recovery."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import raft
from examples.ports import free_address
from raft.snapshots import FileSnapshotStore
from raftsqlite import SQLiteStore
from tests.released.limits import ONCE, SHARED, WRAPPERS, Sales, read_total, sell
from tests.released.nodes import differences, running, unpack
from tests.support.hosts import Host

_HOW = {"by": "open_node"}


def _recover(folder: Path) -> None:
    members = raft.Configuration([raft.Server("n1", free_address())])
    fsm, snapshots = WRAPPERS[ONCE](Sales()), FileSnapshotStore(folder)
    with SQLiteStore(folder / "raft.db") as store:
        raft.recover_cluster(raft.Config("n1"), fsm, store, store, snapshots, members)


def record(base: Path) -> None:
    """Make the folders. `upgraded` continues a log of 0.2.0, whose entries state no limit."""
    with tempfile.TemporaryDirectory() as temp:
        old = unpack(Path(__file__).with_name("0.2.0") / "limits.tar.xz", Path(temp))
        shutil.copytree(old / ONCE, base / "upgraded")
    for wrapper in WRAPPERS:
        sell(str(base / wrapper), wrapper)
    sell(str(base / "upgraded"), ONCE)
    recovered = str(base / "recovered")
    sell(recovered, ONCE, snapshot=True)
    sell(recovered, ONCE)
    _recover(base / "recovered")
    sell(recovered, ONCE)


def _total(folder: Path, wrapper: str = ONCE) -> int | str:
    """Return the sales that a node finds in a copy of a folder, or why it halts."""
    with (
        tempfile.TemporaryDirectory() as temp,
        running(
            shutil.copytree(folder, Path(temp, "n1")), _HOW, WRAPPERS[wrapper](Sales())
        ) as node,
    ):
        total = read_total(node)
    return f"halts, and names {ONCE}" if ONCE in str(total) else total


def _serve_without_application(folder: Path) -> dict[str, Any]:
    with Host(folder.parent, command=["-m", "raft", "serve"], FOLDER=str(folder)) as host:
        return {"status": host.wait(), "names the class": Sales.__name__ in host.output()}


def reopen(base: Path) -> dict[str, Any]:
    """Describe what nodes find in the folders of `record`, which this changes."""
    found: dict[str, Any] = {
        f"{name}, opened with {wrapper}": _total(base / name, wrapper)
        for name in (ONCE, SHARED, "upgraded")
        for wrapper in WRAPPERS
    }
    found["served without its application"] = _serve_without_application(base / ONCE)
    recovered = base / "recovered"
    found["recovered"] = _total(recovered)
    _recover(recovered)
    found["recovered again"] = _total(recovered)
    return found | {copy.name: _total(copy) for copy in sorted(recovered.glob("before-recovery-*"))}


def check_folders(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        yield from differences(promised, reopen(unpack(state / "folders.tar.xz", Path(temp))))
