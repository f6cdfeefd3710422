"""Where a process finds its node, and how it proves itself there."""

from __future__ import annotations

import os
import threading
from contextlib import suppress

from raft.client import RaftClient
from raft.errors import InvalidConfigError
from raft.ipc.protocol import Address
from raft.runtime import THREADS, Deadline
from raft.service.environment import read_credentials

LOCAL_SOCKET = "data/raft.sock"
"""Where `raft serve` serves its node if nothing else is said, below the working directory."""
NO_NODE = (
    "no address of a node is known: run `raft serve` in this folder, or set RAFT_SOCKET, as in"
    " unix:///run/app/raft.sock"
)

_START = 3.0  # seconds for a `raft serve` that was started together with this process
_LOOK = 0.05  # seconds between two looks for its socket

redirected: list[str] = []
"""The last of these takes the place of every address: a test has a node of its own there."""


def local_address() -> str:
    """Return the address of `LOCAL_SOCKET`."""
    return f"unix://{os.path.abspath(LOCAL_SOCKET)}"


def find_address(given: str | None = None) -> str:
    """Return the given address, else `RAFT_SOCKET`, else the local socket if it exists, else ""."""
    with suppress(IndexError):
        return redirected[-1]
    if address := given or os.environ.get("RAFT_SOCKET", ""):
        return address
    return local_address() if os.path.exists(LOCAL_SOCKET) else ""


def await_address(given: str | None = None, timeout: float | None = None) -> str:
    """Return what `find_address` does, or raise if no local socket appears soon."""
    deadline = Deadline(THREADS, _START if timeout is None else min(timeout, _START))
    while not (address := find_address(given)):
        if deadline.is_over():
            raise InvalidConfigError(NO_NODE)
        threading.Event().wait(_LOOK)
    return address


def check_address(address: str) -> None:
    """Raise `InvalidConfigError` if an address is malformed. An empty one selects the default."""
    if address and not redirected:
        # Only the form is checked. A port's real credentials are read when it is first used.
        Address(address, secret=os.urandom(32) if "tcp://" in address else None)


def connect(address: str) -> RaftClient:
    """Return a new client. At a port it uses the secret or the certificates of the environment."""
    if not address.strip().startswith("tcp://"):
        return RaftClient(address)
    return RaftClient(address, **read_credentials(os.environ, address))
