"""Finds the node that a client uses, and the credentials for it."""

import os
import threading
from collections.abc import Collection, Sequence

from raft.errors import InvalidConfigError
from raft.ipc import isolation
from raft.ipc.credentials import CredentialFiles, read_credentials
from raft.ipc.failover import Nodes
from raft.ipc.protocol import AddressOrList, normalize_address, parse_addresses
from raft.runtime import THREADS, Deadline
from raft.transport.certificates import MutualTLS
from raft.types import ServerID
from raft.util.variables import read_variable

LOCAL_SOCKET = "data/raft.sock"
"""The default socket path of `raft serve`, relative to the working directory."""
ENDPOINT_ADVICE = (
    "If your program opens the node itself, use raft.embed(app) or raft.endpoint.Endpoint(node,"
    " address) there instead: see `raft help embedded`"
)
NO_NODE_MESSAGE = (
    "no node address found: run `raft serve` in this folder, or set RAFT_SOCKET, for example to"
    f" unix:///run/app/raft.sock. {ENDPOINT_ADVICE}"
)

# Seconds to wait for the socket of a `raft serve` that may still be starting.
_STARTUP_TIMEOUT = 3.0
_POLL_INTERVAL = 0.05  # seconds between checks for the local socket


def local_address() -> str:
    """Return the absolute `unix://` address of the default socket, `LOCAL_SOCKET`."""
    return f"unix://{os.path.abspath(LOCAL_SOCKET)}"


def default_address() -> str:
    """Return the address in `RAFT_SOCKET`, or else that of the default socket."""
    return normalize_address(read_variable(os.environ, "RAFT_SOCKET") or LOCAL_SOCKET)


def find_address(given: AddressOrList | None = None) -> str:
    """Return the address of the node to use, or "" if none is known.

    In order of precedence: the running test's node, `given`, the variable `RAFT_SOCKET`, and the
    default socket if it exists.
    """
    if test_node := isolation.fresh_node_address():
        own = normalize_address(given or "")
        is_kept = isolation.is_between_tests() and isolation.is_served_by_test(own)
        return own if is_kept else str(test_node)
    if address := given or read_variable(os.environ, "RAFT_SOCKET"):
        return normalize_address(address)
    return local_address() if os.path.exists(LOCAL_SOCKET) else ""


def wait_for_address(given: AddressOrList | None = None, timeout: float | None = None) -> str:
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
    if address and not isolation.fresh_node_address():
        # Use a dummy secret. The real credentials for a TCP address are read when connecting.
        _parse(address, secret=os.urandom(32) if "tcp://" in address else None)


def _parse(
    address: str,
    secret: bytes | Sequence[bytes] | None = None,
    tls: MutualTLS | None = None,
    authorize: Collection[ServerID] = (),
) -> Nodes:
    """Return the nodes. An error names RAFT_SOCKET if that is where the address came from."""
    try:
        return Nodes(parse_addresses(address, secret, tls, authorize))
    except InvalidConfigError as error:
        if normalize_address(address) != default_address() or "RAFT_SOCKET" not in os.environ:
            raise
        raise InvalidConfigError(f"RAFT_SOCKET: {error}") from None


class Route:
    """Decides which nodes one client may connect to. Thread-safe without a lock."""

    def __init__(
        self,
        address: AddressOrList | None,
        secret: bytes | Sequence[bytes] | None,
        tls: MutualTLS | None,
        authorize: Collection[ServerID],
    ) -> None:
        """Validate `address` now. Without one, read the environment on first use."""
        self._given = None if address is None else normalize_address(address)
        self._credentials = secret, tls, authorize
        self._guarded = os.environ.get(isolation.GUARDED_VARIABLE)
        self._own: list[Nodes] = []  # if threads race to add it, the first one counts
        if self._given is not None:
            self.own_address()
        self._follows_tests = self._given is None or isolation.is_application_client(
            self._given, default_address
        )

    def __str__(self) -> str:
        return str(self.followed_test_node() or self._own_name())

    def followed_test_node(self) -> Nodes | None:
        """Return the running test's node if the client uses that, without starting it."""
        return self._test_node() if self._follows_tests else None

    def _test_node(self) -> Nodes | None:
        """Return the running test's fresh node, or the given address if the test serves that."""
        fresh = isolation.fresh_node_address()
        if fresh and self._given and isolation.is_served_by_test(self._given):
            return self.own_address()
        return fresh

    def start_test_node(self) -> None:
        """Start the running test's node, if this client follows it."""
        if self._follows_tests and isolation.may_run_tests():
            isolation.fresh_node_address(start=True)

    def _own_name(self) -> str:
        return str(self._own[0]) if self._own else default_address()

    def own_address(self) -> Nodes:
        """Return the address that the client uses outside tests."""
        if not self._own:
            address = default_address() if self._given is None else self._given
            secret, tls, authorize = self._credentials
            files = None
            if secret is None and tls is None and address.startswith("tcp://"):
                check_address(address)
                files = CredentialFiles(os.environ)
                found = read_credentials(os.environ, address)
                secret, tls = found["secret"], found["tls"]
                authorize = authorize or found["authorize"]
            nodes = _parse(address, secret, tls, authorize)
            nodes.files = files
            self._own.append(nodes)
        return self._own[0]

    def current_address(self) -> Nodes:
        """Return the address to use now. Raise `InvalidConfigError` if a test must not use it."""
        if self._follows_tests and (self._guarded or isolation.may_run_tests()):
            if test_node := self._test_node():
                self.start_test_node()
                return test_node
            if isolation.test_runner() or (
                self._guarded and isolation.share_a_node(self._guarded, self._own_name())
            ):
                isolation.check_real_node(self._own_name(), was_discovered=self._given is None)
        return self.own_address()
