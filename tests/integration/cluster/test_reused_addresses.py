"""Test programs that change the membership first, and restart the affected server afterwards."""

from contextlib import ExitStack

import pytest

from examples.ports import free_address
from raft import CatchUpError, Config, Configuration, NotAppliedError, Raft, Server
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class Servers:
    """Three voters on loopback, of which n1 leads."""

    def __init__(self, stack):
        self._stack = stack
        self.nodes, self.disks = {}, {}
        self.addresses = {name: free_address() for name in ("n1", "n2", "n3")}
        for name, address in self.addresses.items():
            self.start(name, address)
        first = self.nodes["n1"]
        first.bootstrap_cluster(Configuration([Server("n1", self.addresses["n1"])])).result(
            WAIT_TIMEOUT
        )
        first.call(b"first", WAIT_TIMEOUT)
        for name in ("n2", "n3"):
            first.add_voter(name, self.addresses[name], catch_up=True).result(WAIT_TIMEOUT)

    def start(self, name, address):
        timeouts = ("heartbeat_timeout", "election_timeout", "leader_lease_timeout")
        config = Config(name, **dict.fromkeys(timeouts, SCALE))
        disk = self.disks.setdefault(name, InmemStore())
        node = Raft(config, RecordingFSM(), disk, disk, InmemSnapshotStore(), TCPTransport(address))
        self.nodes[name] = node
        self._stack.callback(lambda: node.shutdown().result(WAIT_TIMEOUT))
        return node

    def stop(self, name):
        self.nodes.pop(name).shutdown().result(WAIT_TIMEOUT)

    def check_that_majority_includes(self, name):
        self.nodes[name].call(b"caught up", WAIT_TIMEOUT)
        wait_for(self.nodes[name].is_ready)
        self.stop("n3")
        self.nodes[name].call(b"needed", WAIT_TIMEOUT)


@pytest.fixture
def servers():
    with ExitStack() as stack:
        yield Servers(stack)


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_voter_gets_a_new_address_and_then_restarts_there(servers, name):
    address = free_address()

    servers.nodes["n1"].add_voter(name, address, timeout=1.0).result(WAIT_TIMEOUT)
    servers.stop(name)
    servers.start(name, address)

    servers.check_that_majority_includes(name)


@pytest.mark.parametrize("leader", ["n1", "n3"])
def test_a_new_id_is_added_at_the_address_of_a_removed_server_that_still_runs(servers, leader):
    address = servers.addresses["n2"]
    servers.nodes["n1"].remove_server("n2").result(WAIT_TIMEOUT)
    if leader != "n1":
        servers.nodes["n1"].leadership_transfer().result(WAIT_TIMEOUT)
    servers.nodes[leader].call(b"leads", WAIT_TIMEOUT)

    servers.nodes[leader].add_voter("n4", address).result(WAIT_TIMEOUT)
    servers.stop("n2")
    servers.start("n4", address)

    servers.check_that_majority_includes("n4")


@pytest.mark.parametrize("name", ["n4", "n2"])
def test_a_mistyped_id_is_refused_once_the_removed_server_has_started_empty(servers, name):
    leader, address = servers.nodes["n1"], servers.addresses["n2"]
    servers.stop("n2")
    leader.remove_server("n2").result(WAIT_TIMEOUT)
    leader.leadership_transfer().result(
        WAIT_TIMEOUT
    )  # n1 would send the log to n2 for a moment longer
    del servers.disks["n2"]
    servers.start(name, address)
    servers.nodes["n3"].call(b"leads", WAIT_TIMEOUT)

    with pytest.raises(NotAppliedError, match=f"n44 was not added: server {name} answers"):
        servers.nodes["n3"].add_voter("n44", address).result(WAIT_TIMEOUT)


def test_with_catch_up_nothing_is_added_while_the_removed_server_runs(servers):
    leader, address = servers.nodes["n1"], servers.addresses["n2"]
    leader.remove_server("n2").result(WAIT_TIMEOUT)

    with pytest.raises(CatchUpError, match="n2 was removed, but still runs there"):
        leader.add_voter("n22", address, timeout=0.2, catch_up=True).result(WAIT_TIMEOUT)

    leader.add_voter("n2", address, catch_up=True).result(WAIT_TIMEOUT)


def test_a_voter_that_the_majority_needs_is_added_once_it_has_replaced_the_removed_one(servers):
    leader, address = servers.nodes["n1"], servers.addresses["n2"]
    for name in ("n3", "n2"):
        leader.remove_server(name).result(WAIT_TIMEOUT)

    added = leader.add_voter("n4", address)
    wait_for(lambda: any("n2 was removed, but still runs" in each for each in leader.explain()))
    leader.call(b"meanwhile", WAIT_TIMEOUT)
    servers.stop("n2")
    servers.start("n4", address)

    added.result(WAIT_TIMEOUT)
    servers.check_that_majority_includes("n4")
