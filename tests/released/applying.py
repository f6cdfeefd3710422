"""The file `raft.applying`, as a process leaves it that ends in `apply`, once or twice."""

import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import Any

import raft
from raft.cli.main import main as raft_command
from tests.released.children import call
from tests.released.nodes import Ledger, differences, leading, running, unpack
from tests.released.shop import TIMEOUT

_HOW = {"by": "open_node"}
_FATAL = b"2"


class _Crashing(Ledger):
    def apply(self, log: raft.Log) -> int:
        if log.data == _FATAL:
            os._exit(1)
        return super().apply(log)


def _write_until_crash(folder: Path) -> None:
    with running(folder, _HOW, machine := _Crashing()) as node:
        leading([node])
        while True:
            node.apply(b"%d" % machine.count).result(TIMEOUT)


def _crash(folder: Path) -> None:
    with suppress(RuntimeError):
        call(_write_until_crash, folder)


def _count_commands(folder: Path) -> int:
    with running(folder, _HOW, machine := Ledger()) as node:
        leading([node])
        return machine.count


def _finding(folder: Path) -> dict[str, Any]:
    """Return the entry that `raft inspect` names, and how often it says that this has crashed."""
    with redirect_stdout(StringIO()) as out:
        raft_command(["inspect", str(folder), "--json"])
    words = json.loads(out.getvalue())["unfinished"].replace(",", " ").split()
    return {
        "entry": words[words.index("entry") + 1] if "entry" in words else None,
        "times": words[words.index("times") - 1] if "times" in words else None,
    }


def record(base: Path) -> None:
    _crash(base / "once")
    _crash(shutil.copytree(base / "once", base / "twice"))


def reopen(base: Path) -> dict[str, Any]:
    """Describe the folders of `record` now, after another crash, and after a repair."""
    found = {}
    for name in ("once", "twice"):
        folder = base / name
        found[name] = {"stored": _finding(folder)}
        _crash(folder)
        found[name]["after another crash"] = _finding(folder)
        found[name]["commands"] = call(_count_commands, folder)
        found[name]["after a repair"] = _finding(folder)
    return found


def check_applying(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        yield from differences(promised, reopen(unpack(state / "applying.tar.xz", Path(temp))))
