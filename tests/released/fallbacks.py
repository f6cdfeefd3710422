"""Requests that have a fallback for older nodes, between two library versions.

A sender repeats a refused `timed_call` as `call`, and `of_leader_compressed` as `of_leader`. Its
result is then the same, so this part looks at the requests that were sent. The leader n1 runs one
version. Its client and the non-voter n2 run the other.
"""

from __future__ import annotations

import logging
import re
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import raft
from examples.ports import free_address
from raft.endpoint import Endpoint
from tests.released import durable
from tests.released.nodes import ROOT, Ledger, differences, running, spawn, unpack_sources
from tests.released.shop import TIMEOUT, wait_until

_HOW = {"by": "open_node", "exactly_once": True}
_CALLS = rb"(?:timed_)?call"
_STATUS_REQUESTS = rb"of_leader(?:_compressed)?"


def serve(base: str, address: str) -> None:
    """Run the leader until the standard input ends."""
    with (
        running(Path(base, "n1"), _HOW, Ledger(), "n1", {"n1": address}) as node,
        Endpoint(node, f"unix://{base}/n1.sock"),
    ):
        sys.stdin.read()


@contextmanager
def _sent(pattern: bytes, family: int) -> Iterator[list[str]]:
    """Yield a list that gets the distinct matches in what this process sends on such sockets."""
    chunks: list[bytes] = []

    def spy_on(name: str) -> Any:
        send = getattr(socket.socket, name)

        def spy(sock: socket.socket, data: Any, *arguments: Any) -> Any:
            if sock.family == family:
                chunks.append(b"".join(data) if name == "sendmsg" else bytes(data))
            return send(sock, data, *arguments)

        return mock.patch.object(socket.socket, name, spy)

    names: list[str] = []
    with spy_on("send"), spy_on("sendall"), spy_on("sendmsg"):
        yield names
    names += sorted({each.decode() for each in re.findall(pattern, b"".join(chunks))})


def ask(base: str, address: str) -> dict[str, Any]:
    """Return what a client and a non-voter send to n1, and get from it. Needs its own process."""
    found: dict[str, Any] = {}
    wait_until(Path(base, "n1.sock").exists, "the socket")
    with ExitStack() as stack:
        client = stack.enter_context(raft.RaftClient(f"unix://{base}/n1.sock"))
        with _sent(_CALLS, socket.AF_UNIX) as names:
            results = [client.call(b"0", TIMEOUT), client.call(b"1", TIMEOUT, operation_id="a")]
        found["calls with a timeout"] = {"sent as": names, "results": results}

        known = {"n1": address, "n2": free_address()}
        node = stack.enter_context(running(Path(base, "n2"), _HOW, Ledger(), "n2", known))
        client.add_nonvoter("n2", known["n2"], timeout=TIMEOUT)
        node.read_barrier(TIMEOUT).result(TIMEOUT)
        stack.enter_context(Endpoint(node, f"unix://{base}/n2.sock"))
        local = stack.enter_context(raft.RaftClient(f"unix://{base}/n2.sock"))
        with _sent(_STATUS_REQUESTS, socket.AF_INET) as names:
            peers = [each.id for each in local.peers(of_leader=True)]
        found["the leader's status"] = {"sent as": names, "peers": peers}
    return found


def exchange(leader: Path, others: Path) -> dict[str, Any]:
    """Return the report of `ask`, if n1 runs the sources `leader`, and all else the `others`."""
    address = free_address()
    with tempfile.TemporaryDirectory() as temp, spawn(leader, __name__, temp, address) as process:
        try:
            return durable.call(others, ask, temp, address)
        finally:
            process.kill()


def check_fallbacks(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        released = unpack_sources(state / "sources.tar.xz", Path(temp))
        yield from differences(promised, exchange(released, ROOT), "at an old leader")
        yield from differences(promised, exchange(ROOT, released), "at a new leader")


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    serve(*sys.argv[1:])
