"""Node factory for `test_failover.py`. The node dials each peer through a proxy of the test."""

import json
import os

from raft import Config, Raft
from raft.folder import open_node
from raft.shared import SharedMachine
from raft.transport import TCPTransport
from tests.support.hosts import read_members

TIMEOUT = 3.0  # seconds; so long that a loaded machine causes no election
TIMEOUTS = dict.fromkeys(("heartbeat_timeout", "election_timeout", "leader_lease_timeout"), TIMEOUT)
MAX_INBOUND = 8  # a host with more connections than this would lose one to a newcomer


class Routes:
    """Leads to the ports in PROXIES, or to CLOSED_ADDRESS while a file `reject-FROM-TO` exists."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._ports = json.loads(os.environ["PROXIES"])[name]

    def server_addr(self, server_id: str) -> str:
        if os.path.exists(f"reject-{self._name}-{server_id}"):
            return os.environ["CLOSED_ADDRESS"]
        return f"127.0.0.1:{self._ports[server_id]}"


def make_node() -> Raft:
    """Start the node of this host, for `raft serve`."""
    members, name = read_members(), os.environ["HOST"]
    transport = TCPTransport(
        members[name], server_address_provider=Routes(name), max_inbound=MAX_INBOUND
    )
    config = Config(name, **TIMEOUTS)
    return open_node(name, SharedMachine(), name, members, config=config, transport=transport)
