"""The record of the application's modules in `raft.app`. Older folders also have `raft.code`.

| folder | history |
|---|---|
| served | a hand-written machine that imports a large module, run by `raft.embed` under release a |
| compared | up to 0.9.0: two servers that have found their states to differ after an edit |
"""

import importlib
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import raft
from examples.ports import free_address
from tests.released.children import call
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT, wait_until

_FINDING = "states seem to differ after an edit"
_APPLICATION = """\
import os
import socket

import prices


def is_port_open():
    host, _, port = os.environ.get("MEMBERS", "").partition("=")[2].partition(":")
    with socket.socket() as probe:
        return bool(port) and probe.connect_ex((host, int(port))) == 0


WAS_PORT_OPEN = is_port_open()


class Till:
    def __init__(self, tip=0):
        self.total, self.tip = 0, tip

    def apply(self, log):
        self.total += prices.TEA + self.tip

    def snapshot(self):
        return b"%d" % self.total

    def restore(self, reader):
        self.total = int(reader.read())

    def digest(self):
        return self.snapshot()


def till():
    return Till()
"""
_PRICES = "TEA = 3\n"
_CODE = {
    "first": _PRICES,
    "commented": f"# In euros.\n{_PRICES}",
    "edited": f"{_PRICES}SALT = 1\n",
}


def start(folder: str, code: str, application: str) -> dict[str, Any]:
    """Start a node as `raft serve` does, and describe that start. Needs its own process."""
    sys.path.insert(0, str(Path(folder).with_name("code") / code))
    with tempfile.TemporaryDirectory() as temp:
        os.environ.update(HOST="n1", MEMBERS=f"n1={free_address()}", FOLDER=folder)
        os.environ.update(RAFT_SOCKET=f"unix://{temp}/s", RAFT_RELEASE="a")
        with raft.embed(application) as node:
            node.call(b"tea", TIMEOUT)
    return {
        "opens its port before the import": sys.modules["till"].WAS_PORT_OPEN,
        "raft.app": Path(folder, "raft.app").read_text(),
    }


@contextmanager
def _cluster(base: str, code: str) -> Iterator[list[raft.Raft]]:
    """Yield two nodes whose commands have the same results, but lead to different states."""
    sys.path.insert(0, str(Path(base, "code", code)))
    app, how = importlib.import_module("till"), {"by": "open_node"}
    known = {name: free_address() for name in ("n1", "n2")}
    with ExitStack() as stack:
        yield [
            stack.enter_context(
                running(Path(base, "compared", name), how, app.Till(tip), name, known, release="a")
            )
            for tip, name in enumerate(known)
        ]


def await_finding(base: str) -> bool:
    """Run the servers until the leader reports the stored verdict. Needs its own process."""
    with _cluster(base, "edited") as nodes:
        return wait_until(lambda: _FINDING in " ".join(leading(nodes).explain()), "the finding")


def record(base: Path) -> None:
    """Make the folders."""
    for name, prices in _CODE.items():
        (base / "code" / name).mkdir(parents=True)
        (base / "code" / name / "till.py").write_text(_APPLICATION)
        (base / "code" / name / "prices.py").write_text(prices)
    call(start, str(base / "served"), "first", "till:Till")


def reopen(base: Path) -> dict[str, Any]:
    """Return what nodes find in the folders of `record`."""

    def start_copy(code: str, application: str = "till:Till") -> dict[str, Any]:
        copy = shutil.copytree(base / "served", base / f"{code}-{application.partition(':')[2]}")
        return call(start, str(copy), code, application)

    starts = {code: start_copy(code) for code in _CODE}
    starts["another name"] = start_copy("first", "till:till")
    found: dict[str, Any] = {"starts": starts}
    if (base / "compared").exists():
        found["keeps the finding"] = call(await_finding, str(base))
    return found


def check_imports(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        found = reopen(unpack(state / "imports.tar.xz", Path(temp)))
    yield from differences({key: promised[key] for key in found}, found)
