"""Replay the logs of 0.2.0, whose entries do not state how many client sessions a server keeps.

`ExactlyOnce` keeps 64 sessions for each server, and `SharedMachine` 1,024. A client whose session
was evicted sends its command again, so the log has it twice. A server that applies another limit
than the client's own server therefore doubles or loses a write.
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

import raft
from examples.ports import free_address
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT, wait_until

_HOW = {"by": "open_node"}
WRAPPERS = {"ExactlyOnce": ExactlyOnce, "SharedMachine": SharedMachine}
ONCE, SHARED = WRAPPERS


class Sales:
    """Adds up the numbers in its commands."""

    sold = 0

    def apply(self, log: raft.Log) -> None:
        self.sold += int(log.data)

    def query(self, _: bytes) -> int:
        return self.sold

    def snapshot(self) -> bytes:
        return b"%d" % self.sold

    def restore(self, reader: BinaryIO) -> None:
        self.sold = int(reader.read())


def _sell_after_eviction(node: raft.Raft) -> None:
    """Sell 100 through a session that was idle while 64 other sessions were opened."""
    with (
        tempfile.TemporaryDirectory() as temp,
        Endpoint(node, address := f"unix://{temp}/s"),
        RaftClient(address) as worker,
    ):
        worker.call(b"0", TIMEOUT)
        for _ in range(64):
            with RaftClient(address) as job:
                job.call(b"0", TIMEOUT)
        worker.call(b"100", TIMEOUT)


def sell(folder: str, wrapper: str, *, snapshot: bool = False) -> None:
    """Sell 100 so that a replay with another session limit doubles or loses the sale."""
    with running(Path(folder), _HOW, WRAPPERS[wrapper](Sales())) as node:
        _sell_after_eviction(leading([node]))
        if snapshot:
            node.snapshot().result(TIMEOUT)


def read_total(node: raft.Raft) -> int | str:
    """Return a server's sales, or the reason why it halts."""

    def read() -> list[int | str]:
        with suppress(raft.RaftError):
            return [node.query(b"", 1)]
        return [str(node.failure)] if node.failure else []

    return wait_until(read, "a query or a halt")[0]


def _total(folder: Path, wrapper: str) -> int | str:
    with running(folder, _HOW, WRAPPERS[wrapper](Sales())) as node:
        return read_total(node)


def _continue(folder: Path, wrapper: str, total: int) -> Iterator[str]:
    """A server finds the recorded sales, and replays them alike beside new ones."""
    yield from differences(total, _total(folder, wrapper), folder.name)
    sell(str(folder), wrapper)
    yield from differences(total + 100, _total(folder, wrapper), f"{folder.name}, continued")


def _change_wrapper(folder: Path, total: int) -> Iterator[str]:
    """A server refuses the log under another wrapper, until it has a snapshot."""
    for _ in range(2):  # the first attempt must not erase the evidence
        if f"Start this server with {ONCE}" not in str(found := _total(folder, SHARED)):
            yield f"{SHARED} replays the log of {ONCE}, and has {found!r}"
    with running(folder, _HOW, ExactlyOnce(Sales())) as node:
        yield from differences(total, read_total(node), f"back at {ONCE}")
        node.snapshot().result(TIMEOUT)
    yield from _continue(folder, SHARED, total)


def _rebuild_with_other_wrapper(folder: Path, total: int) -> Iterator[str]:
    """A server without a history of its own learns from the log which limit 0.2.0 had."""
    known = {name: free_address() for name in ("n1", "n2", "n3")}
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(running(folder / name, _HOW, ExactlyOnce(Sales()), name, known))
            for name in ("n1", "n2")
        ]
        with running(folder / "n3", _HOW, ExactlyOnce(Sales()), "n3", known) as third:
            _sell_after_eviction(nodes[0])
            totals = [read_total(each) for each in (*nodes, third)]
        yield from differences(3 * [total + 100], totals, "three servers")
        shutil.rmtree(folder / "n3")
        with running(folder / "n3", _HOW, SharedMachine(Sales()), "n3", known) as third:
            if "trailing_logs" not in str(found := read_total(third)):
                yield f"a rebuilt {SHARED} replays the log of {ONCE}, and has {found!r}"


def check_limits(state: Path, promised: dict[str, int]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "limits.tar.xz", Path(temp))
        yield from _change_wrapper(shutil.copytree(stored / ONCE, stored / "other"), promised[ONCE])
        for wrapper in WRAPPERS:
            for name in (wrapper, f"{wrapper}-snapshot"):
                yield from _continue(stored / name, wrapper, promised[name])
        yield from _rebuild_with_other_wrapper(stored / "three", promised["three"])
