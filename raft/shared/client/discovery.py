"""Find the address of the node that this process should use, and connect with credentials."""

from __future__ import annotations

import os
import threading
from contextlib import suppress

from raft.client import RaftClient
from raft.errors import InvalidConfigError
from raft.ipc.protocol import Address
from raft.runtime import THREADS, Deadline
from raft.service.environment import read_credentials
from raft.util.variables import read_variable, unquote

LOCAL_SOCKET = "data/raft.sock"
"""The default socket path of `raft serve`, relative to the working directory."""
NO_NODE_MESSAGE = (
    "no node address found: run `raft serve` in this folder, or set RAFT_SOCKET, for example to"
    " unix:///run/app/raft.sock"
)

_STARTUP_TIMEOUT = (
    3.0  # seconds to wait for the socket of a `raft serve` that may still be starting
)
_POLL_INTERVAL = 0.05  # seconds between checks for the local socket

address_overrides: list[str] = []
"""A stack of address overrides, used by tests. The last entry replaces every other address."""


def local_address() -> str:
    """Return the absolute `unix://` address of the default socket, `LOCAL_SOCKET`."""
    return f"unix://{os.path.abspath(LOCAL_SOCKET)}"


def find_address(given: str | None = None) -> str:
    """Return the address of the node to use, or "" if none is known.

    In order of precedence: a test override, `given`, the `RAFT_SOCKET` environment variable, and
    the default socket if it exists.
    """
    with suppress(IndexError):
        return address_overrides[-1]
    if address := given or read_variable(os.environ, "RAFT_SOCKET"):
        return address
    return local_address() if os.path.exists(LOCAL_SOCKET) else ""


def wait_for_address(given: str | None = None, timeout: float | None = None) -> str:
    """Return the node's address, waiting briefly for the default socket to appear if necessary.

    Raise `InvalidConfigError` if no address is found in time.
    """
    deadline = Deadline(
        THREADS, _STARTUP_TIMEOUT if timeout is None else min(timeout, _STARTUP_TIMEOUT)
    )
    while not (address := find_address(given)):
        if deadline.is_over():
            raise InvalidConfigError(NO_NODE_MESSAGE)
        threading.Event().wait(_POLL_INTERVAL)
    return address


def check_address(address: str) -> None:
    """Raise `InvalidConfigError` if an address is malformed. An empty one selects the default."""
    if address and not address_overrides:
        _check_syntax(address)


def _check_syntax(address: str) -> None:
    try:
        # Use a dummy secret. The real credentials for a TCP address are read when connecting.
        Address(address, secret=os.urandom(32) if "tcp://" in address else None)
    except InvalidConfigError as error:
        if address != read_variable(os.environ, "RAFT_SOCKET"):
            raise
        raise InvalidConfigError(f"RAFT_SOCKET: {error}") from None


def connect(address: str) -> RaftClient:
    """Return a new client. For TCP, read the secret or TLS certificates from the environment."""
    _check_syntax(address)
    if not unquote(address).startswith("tcp://"):
        return RaftClient(address)
    return RaftClient(address, **read_credentials(os.environ, address))
