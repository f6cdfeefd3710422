"""Folders and backups that were written under `Config.release`: their entries and labels.

In each folder, release a has handed over to release b, which has ended in one of these ways:

| ending | label of the newest snapshot | the log after it |
|---|---|---|
| sealed | sealed, by a clean stop | nothing |
| crashed | sealed, by a | the entry that opens b, and commands |
| open | b | commands, until a crash |
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any

import raft
from raft.backup import restore_backup, save_backup
from tests.released import ledgers
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import wait_until

ENDINGS = ("sealed", "crashed", "open")
_NEVER_CLOSED = ExitStack()


def _running(kind: str, folder: Path, release: str) -> AbstractContextManager[raft.Raft]:
    machine = ledgers.make_machine(kind, folder, release)
    return running(folder, {"by": "open_node"}, machine, release=release)


def record(kind: str, base: str) -> dict[str, list[str]]:
    """Make the folders, and return their rows. Needs its own process, whose exit is the crash."""
    written = {}
    for ending in ENDINGS:
        folder = Path(base, ending)
        with _running(kind, folder, "a") as node:
            rows = [ledgers.write(kind, node, "tea")]
        node = _NEVER_CLOSED.enter_context(_running(kind, folder, "b"))
        rows.append(ledgers.write(kind, node, "salt"))
        if ending == "open":
            save_backup(node, Path(base, "backup.raft"))
            written["backup"] = rows
        written[ending] = [*rows, ledgers.write(kind, node, "rice")]
        if ending == "sealed":
            node.shutdown().result(ledgers.TIMEOUT)
    return written


def _continue(kind: str, folder: Path, release: str, rows: list[str]) -> Iterator[str]:
    """Check that a release finds the rows, and can hand them over with one more."""
    for name in (release, "next") if release else ("",):
        with _running(kind, folder, name) as node:
            rows = [*rows, ledgers.write(kind, node, "milk")]
            yield from differences(rows, ledgers.read(kind, node, folder), f"rows under {name!r}")


def _is_refused(kind: str, folder: Path) -> bool:
    """Return True if release c cannot use a folder, and names the release that can."""
    try:
        with _running(kind, folder, "c") as node:
            return "release b" in str(wait_until(lambda: node.failure, "release c to halt"))
    except raft.RaftError as error:
        return "release b" in str(error)


def _check_folder(kind: str, folder: Path, rows: list[str]) -> Iterator[str]:
    if folder.name == "sealed" or kind != "own":  # a database has every command
        for release in ("c", ""):
            copy = shutil.copytree(folder, folder.with_name(f"{folder.name}-{release}"))
            yield from _continue(kind, copy, release, rows)
    elif not _is_refused(kind, folder):
        yield "the refusal of release c does not name release b"
    yield from _continue(kind, folder, "b", rows)


def check_releases(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "releases.tar.xz", Path(temp))
        for kind, rows in promised.items():
            for ending in ENDINGS:
                for why in _check_folder(kind, stored / kind / ending, rows[ending]):
                    yield f"{kind}, {ending}: {why}"
            with _running(kind, folder := stored / kind / "restored", "c") as node:
                wait_until(lambda: node.stats().get("release_state") != "pending", "the release")
                restore_backup(leading([node]), stored / kind / "backup.raft", ledgers.TIMEOUT)
                found = ledgers.read(kind, node, folder)
            yield from differences(rows["backup"], found, f"{kind}, backup")
