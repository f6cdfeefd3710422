"""Watches, the description of a release, and a peer's answers, between two library versions.

Node n1 runs one version. Its peer n2 and its client run the other. The client declares more than
the nodes do, and keeps calling while n1 is held in a snapshot, so that only n2 can answer.
"""

from __future__ import annotations

import json
import logging
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import raft
from examples.ports import free_address
from raft.endpoint import Endpoint
from raft.state import StateMachine, command, query
from tests.released import durable
from tests.released.nodes import ROOT, differences, running, spawn, unpack_sources
from tests.released.shop import TIMEOUT, wait_until

_HOLD, _HELD = "hold", "held"  # files by which the client and a node's snapshot signal each other


def _declare_served(folder: Path) -> Any:
    @dataclass
    class Shop(StateMachine):
        orders: list[str] = field(default_factory=list)

        @command
        def buy(self, item: str) -> int:
            self.orders.append(item)
            return len(self.orders)

        @query
        def sold(self, item: str) -> int:
            return self.orders.count(item)

        @query
        def position(self, item: str) -> int:
            return self.orders.index(item)

        def snapshot(self) -> Any:
            if (folder / _HOLD).exists():
                (folder / _HELD).touch()
                wait_until(lambda: not (folder / _HOLD).exists(), "the end of the calls")
            return super().snapshot()

    return Shop


@dataclass
class Shop(StateMachine):
    """The client's declarations, with a parameter and a command that the nodes lack."""

    orders: list[str] = field(default_factory=list)

    @command
    def buy(self, item: str, is_gift: bool = False) -> int: ...

    @command
    def refund(self) -> None: ...

    @query
    def sold(self, item: str, with_gifts: bool = True) -> int: ...

    @query
    def position(self, item: str) -> int: ...


def serve(base: str, name: str, members: str) -> None:
    """Run a node until the standard input ends."""
    folder, how = Path(base, name), {"by": "open_node", "exactly_once": True}
    machine = _declare_served(folder)()
    with (
        running(folder, how, machine, name, json.loads(members), release="a") as node,
        Endpoint(node, f"unix://{base}/{name}.sock"),
    ):
        sys.stdin.read()


def _outcome(function: Any, *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except raft.NotAppliedError:  # the manual promises no subclass
        return "NotAppliedError"
    except (raft.RaftError, TypeError, ValueError) as error:
        return type(error).__name__


def call(base: str) -> dict[str, Any]:
    """Return what a client gets from n1. Needs its own process."""
    found: dict[str, Any] = {}
    with raft.RaftClient(f"unix://{base}/n1.sock") as client, ThreadPoolExecutor(1) as pool:
        wait_until(lambda: Path(base, "n1.sock").exists(), "the socket")
        wait_until(lambda: client.stats().get("release_state") == "active", "the release")
        shop, tea = Shop.connect(client, timeout=TIMEOUT), Shop.sold.watch(client, "tea")
        results, indexes = iter(tea), iter(client.watch())
        found["first result"], index = next(results), next(indexes)
        found["call with a new default"] = shop.buy("tea")
        found["changed result"] = next(results)
        found["the applied index grows"] = next(indexes) > index
        found["watched error"] = _outcome(Shop.position.watch(client, "salt").get)
        found["call of a new command"] = _outcome(Shop.connect(client, timeout=1).refund)

        Path(base, "n1", _HOLD).touch()
        snapshot = pool.submit(client.snapshot)
        wait_until(Path(base, "n1", _HELD).exists, "the snapshot")
        found["during a snapshot"] = {
            "command": shop.buy("tea"),
            "query": shop.sold("tea"),
            "error": _outcome(shop.position, "salt"),
            "watch": tea.wait_for(lambda count: count == 2, TIMEOUT),
            "is still held": not snapshot.done(),
        }
        Path(base, "n1", _HOLD).unlink()
        snapshot.result(TIMEOUT)
    return found


def exchange(node: Path, others: Path) -> dict[str, Any]:
    """Return what a client gets, if n1 runs the sources `node`, and all else the `others`."""
    members = json.dumps({name: free_address() for name in ("n1", "n2")})
    with tempfile.TemporaryDirectory() as temp, ExitStack() as stack:
        for name, sources in ("n1", node), ("n2", others):
            process = stack.enter_context(spawn(sources, __name__, temp, name, members))
            stack.callback(process.kill)
        return durable.call(others, call, temp)


def check_watches(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        released = unpack_sources(state / "sources.tar.xz", Path(temp))
        yield from differences(promised, exchange(released, ROOT), "at an old node")
        yield from differences(promised, exchange(ROOT, released), "at a new node")


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    serve(*sys.argv[1:])
