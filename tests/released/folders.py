"""Stored session limits, the folder's record of its application, and the copy of a recovery."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import raft
from examples.ports import free_address
from raft.endpoint import Endpoint
from raft.snapshots import FileSnapshotStore
from raftsqlite import SQLiteStore
from tests.released.limits import ONCE, SHARED, WRAPPERS, Sales, sell_after_eviction
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT, wait_until
from tests.support.hosts import Host

_HOW = {"by": "open_node"}


def sell(folder: str, wrapper: str, *, snapshot: bool = False) -> None:
    """Sell 100 so that a replay with another session limit doubles or loses the sale."""
    with (
        tempfile.TemporaryDirectory() as temp,
        running(Path(folder), _HOW, WRAPPERS[wrapper](Sales())) as node,
        Endpoint(leading([node]), f"unix://{temp}/s"),
    ):
        sell_after_eviction(f"unix://{temp}/s")
        if snapshot:
            node.snapshot().result(TIMEOUT)


def _recover(folder: Path) -> None:
    members = raft.Configuration([raft.Server("n1", free_address())])
    fsm, snapshots = WRAPPERS[ONCE](Sales()), FileSnapshotStore(folder)
    with SQLiteStore(folder / "raft.db") as store:
        raft.recover_cluster(raft.Config("n1"), fsm, store, store, snapshots, members)


def record(base: Path) -> None:
    """Make the folders. `base / "upgraded"` must hold the result of `sell` under 0.2.0."""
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
        with suppress(raft.RaftError):
            return int(node.query(b"", TIMEOUT))
        wait_until(lambda: node.failure, "the node to halt")
        return f"halts, and names {ONCE}" if ONCE in str(node.failure) else str(node.failure)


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
