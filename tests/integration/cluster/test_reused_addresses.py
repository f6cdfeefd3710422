"""Test programs that change the membership first, and restart the affected server afterwards."""

from contextlib import ExitStack

import pytest

from examples.ports import free_address
from raft import Config, Configuration, Raft, Server
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.integration.cluster.helpers import ANSWER

pytestmark = pytest.mark.slow


class Servers:
    """Three voters on loopback, of which n1 leads."""

    def __init__(self, stack):
        self._stack = stack
        self.nodes, self.disks = {}, {}
        self.addresses = {name: free_address() for name in ("n1", "n2", "n3")}
        for name, address in self.addresses.items():
            self.start(name, address)
        first = self.nodes["n1"]
        first.bootstrap_cluster(Configuration([Server("n1", self.addresses["n1"])])).result(ANSWER)
        first.call(b"first", ANSWER)
        for name in ("n2", "n3"):
            first.add_voter(name, self.addresses[name], catch_up=True).result(ANSWER)

    def start(self, name, address):
        timeouts = ("heartbeat_timeout", "election_timeout", "leader_lease_timeout")
        config = Config(name, **dict.fromkeys(timeouts, SCALE))
        disk = self.disks.setdefault(name, InmemStore())
        node = Raft(config, RecordingFSM(), disk, disk, InmemSnapshotStore(), TCPTransport(address))
        self.nodes[name] = node
        self._stack.callback(lambda: node.shutdown().result(ANSWER))
        return node

    def stop(self, name):
        self.nodes.pop(name).shutdown().result(ANSWER)

    def check_that_majority_includes(self, name):
        self.nodes[name].call(b"caught up", ANSWER)
        wait_for(self.nodes[name].is_ready)
        self.stop("n3")
        self.nodes[name].call(b"needed", ANSWER)


@pytest.fixture
def servers():
    with ExitStack() as stack:
        yield Servers(stack)


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_voter_gets_a_new_address_and_then_restarts_there(servers, name):
    address = free_address()

    servers.nodes["n1"].add_voter(name, address, timeout=1.0).result(ANSWER)
    servers.stop(name)
    servers.start(name, address)

    servers.check_that_majority_includes(name)
