"""A caller on any host hears of a commit without waiting for the leader's timer."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from raft.shared import Shared, SharedMachine
from raft.testing.cluster import wait_for as until
from tests.integration.cluster.programs import cluster_of

TIMEOUT = 20.0  # seconds


@pytest.fixture
def hosts(monkeypatch):
    """Yield the leader's and the followers' `Shared`. The timer for the commit index is off."""
    with cluster_of(SharedMachine) as cluster:
        members = [cluster.leader(), *cluster.followers()]
        hosts = [Shared(member.node, timeout=TIMEOUT) for member in members]
        for each in hosts:
            each.dict("flags").set("ready", True)
        monkeypatch.setattr(
            "raft.consensus.replication.replicator.random_timeout", lambda *_: 3600.0
        )
        yield hosts
        for each in hosts:
            each.close()


@pytest.mark.slow
@pytest.mark.parametrize("writer", [0, 1])
def test_every_server_applies_each_write(hosts, writer):
    nodes = [each._parts.node for each in hosts]
    for number in range(30):
        hosts[writer].dict("flags").set("key", number)
        index = nodes[writer].applied_index()
        until(lambda index=index: all(node.applied_index() >= index for node in nodes))


@pytest.mark.slow
def test_the_last_of_many_concurrent_writes_is_announced(hosts):
    nodes = [each._parts.node for each in hosts]
    for _ in range(5):
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda key: hosts[1].dict("flags").set(str(key), 1), range(40)))
        index = nodes[1].applied_index()
        until(lambda index=index: all(node.applied_index() >= index for node in nodes))


@pytest.mark.slow
def test_a_result_reaches_a_host_without_a_worker(hosts):
    _, worker, web = hosts
    functions = [each.durable(abs, name="abs") for each in (worker, web)]
    with worker.work(1):
        assert [functions[1].start(-number).result(TIMEOUT) for number in range(20)] == [*range(20)]
