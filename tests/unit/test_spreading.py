"""Test the order in which TCP clients try the addresses of a list, and those of a name."""

from collections import Counter

import pytest

from raft.ipc import failover
from raft.ipc.protocol import parse_addresses
from tests.names import NameServer, needs_ipv6

IPS = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]


@pytest.fixture
def names(monkeypatch):
    """A name server. No client connects: every node is ready at once."""

    def connect(_search, address, target):
        return failover._Responder(address, target, Stream(target[4][0]), True, "")

    monkeypatch.setattr(failover._Search, "_connect", connect)
    monkeypatch.setattr(failover, "_ATTEMPT_DELAY", 60.0)
    names = NameServer(monkeypatch)
    names.records["raft.test"] = IPS
    return names


class Stream(str):
    """The IP address of a fake connection."""

    def close(self):
        pass


def client(address):
    return failover.Nodes(parse_addresses(address, b"s" * 32, None, ()))


def test_clients_of_one_name_spread_over_its_addresses(names):
    chosen = Counter(client("tcp://raft.test:1").dial(600) for _ in range(150))

    assert min(chosen[each] for each in IPS) >= 15  # fails by chance less than once in 10**9 runs


def test_a_list_keeps_its_order(names):
    listed = ",".join(f"tcp://{each}:1" for each in reversed(IPS))

    assert {client(listed).dial(600) for _ in range(20)} == {IPS[-1]}


def test_a_client_reconnects_to_its_node_and_leaves_it_for_another(names):
    nodes = client("tcp://raft.test:1")
    first = nodes.dial(600)
    assert {nodes.dial(600) for _ in range(10)} == {first}

    assert nodes.find_ready(600)

    assert nodes.dial(600) != first


def test_the_probes_before_a_return_reach_one_node_in_any_order_of_records(names):
    nodes, reached = client("tcp://raft.test:1,tcp://127.0.0.9:1"), set()

    for shift in range(len(IPS)):
        names.records["raft.test"] = IPS[shift:] + IPS[:shift]
        reached.add(nodes.probe_first().stream)

    assert len(reached) == 1


@needs_ipv6
def test_the_preferred_address_family_comes_first(names):
    names.records["raft.test"] = ["::1", *IPS]

    assert {client("tcp://raft.test:1").dial(600) for _ in range(20)} == {"::1"}


@pytest.mark.parametrize(("cluster_id", "may_return"), [("own", True), ("another", False)])
def test_a_client_returns_only_to_a_node_of_its_cluster(names, monkeypatch, cluster_id, may_return):
    def connect(_search, address, target):
        return failover._Responder(address, target, Stream(target[4][0]), True, cluster_id)

    monkeypatch.setattr(failover._Search, "_connect", connect)
    nodes = client("tcp://127.0.0.1:1,tcp://127.0.0.2:1")
    nodes.note_cluster("own")

    assert (nodes.probe_first() is not None) is may_return
