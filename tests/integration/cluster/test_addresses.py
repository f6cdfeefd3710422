"""Test that a node rejects an undialable address before that server can count toward a quorum."""

import re
from collections.abc import Iterator

import pytest

from raft import Configuration, Raft, Server
from raft.errors import InvalidConfigurationError, RaftError
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import Cluster, fast_config
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = pytest.mark.real_time

NO_ADDRESSES = [
    "10.0.0.2",
    "10.0.0.2:70000",
    "10.0.0.2:0",
    "0.0.0.0:7000",
    ":7000",
    "fe80::1:70",
    "http://h:70",
]


@pytest.fixture
def alone() -> Iterator[Raft]:
    """The leader of a cluster of one."""
    store = InmemStore()
    transport = TCPTransport("127.0.0.1:0")
    config = fast_config("n1")
    with Raft(config, RecordingFSM(), store, store, InmemSnapshotStore(), transport) as node:
        node.bootstrap_cluster(Configuration([Server("n1", transport.local_addr())])).result(
            WAIT_TIMEOUT
        )
        node.wait_for_leader(WAIT_TIMEOUT)
        yield node


@pytest.mark.parametrize("address", NO_ADDRESSES)
def test_a_server_without_a_usable_address_is_not_added(alone, address):
    """Its vote would be asked for in vain for ever, and without it nobody could take it out."""
    for add in (alone.add_voter, alone.add_nonvoter):
        with pytest.raises(InvalidConfigurationError, match="address"):
            add("n2", address).result(WAIT_TIMEOUT)

    assert [server.id for server in alone.get_configuration().result().servers] == ["n1"]
    alone.apply(b"goes on").result(WAIT_TIMEOUT)


@pytest.mark.parametrize("address", NO_ADDRESSES)
def test_a_node_is_not_bootstrapped_with_an_address_that_it_could_not_dial(address):
    store, transport = InmemStore(), TCPTransport("127.0.0.1:0")
    config = fast_config("n1")
    own = Server("n1", transport.local_addr())
    with Raft(config, RecordingFSM(), store, store, InmemSnapshotStore(), transport) as node:
        with pytest.raises(InvalidConfigurationError, match="the address of n2"):
            node.bootstrap_cluster(Configuration([own, Server("n2", address)])).result(WAIT_TIMEOUT)

        assert not store.last_index()


def test_a_server_that_is_alone_may_have_any_address_until_another_one_comes():
    store, transport = InmemStore(), TCPTransport("127.0.0.1:0")
    config, snapshots = fast_config("n1"), InmemSnapshotStore()
    with Raft(config, RecordingFSM(), store, store, snapshots, transport) as node:
        node.bootstrap_cluster(Configuration([Server("n1", "counter")])).result(WAIT_TIMEOUT)
        node.wait_for_leader(WAIT_TIMEOUT)
        node.apply(b"x").result(WAIT_TIMEOUT)

        advice = re.escape(f"add_voter('n1', '{transport.local_addr()}')")
        with pytest.raises(InvalidConfigurationError, match=advice):
            node.add_nonvoter("n2", "127.0.0.1:1").result(WAIT_TIMEOUT)

        node.add_voter("n1", transport.local_addr()).result(WAIT_TIMEOUT)
        node.add_nonvoter("n2", "127.0.0.1:1").result(WAIT_TIMEOUT)


def test_a_follower_that_cannot_connect_to_its_leader_says_so():
    with Cluster(3) as cluster:
        follower = cluster.followers()[0]
        for other in cluster.running():
            cluster.cut(follower, other)

        def reports_the_cause():
            with pytest.raises(RaftError) as failure:
                follower.node.call(b"x", 0.1)
            texts = (str(failure.value), " ".join(follower.node.explain()))
            is_named = all("cannot connect to the leader" in each for each in texts)
            return is_named and not follower.node.is_ready()

        cluster.wait_for(reports_the_cause, WAIT_TIMEOUT)
