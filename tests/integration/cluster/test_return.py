"""Test that a TCP client returns to its first address, and that its callers do not notice."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest

from examples.ports import free_address
from raft import RaftClient
from raft.endpoint import Endpoint
from raft.ipc import failover
from raft.shared import Shared
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.clients import SECRET, Machine, blocked, node_of
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@pytest.fixture
def site(monkeypatch):
    """A client of the leader, whose first address is that of a follower without an endpoint."""
    monkeypatch.setattr(failover, "_PROBE_INTERVAL", 0.02)
    with Cluster(3, make_fsm=Machine) as cluster, ExitStack() as opened:
        home, away = cluster.followers()[0], cluster.leader()
        addresses = [f"tcp://{free_address()}" for _ in range(2)]
        opened.enter_context(Endpoint(away.node, addresses[1], secret=SECRET))
        client = opened.enter_context(RaftClient(addresses, secret=SECRET))
        client.call(b"first", WAIT_TIMEOUT)

        def open_home():
            opened.enter_context(Endpoint(home.node, addresses[0], secret=SECRET))

        def go_home():
            open_home()
            wait_for(lambda: node_of(client) == home.id, WAIT_TIMEOUT)

        yield SimpleNamespace(
            cluster=cluster,
            client=client,
            home=home,
            away=away,
            open_home=open_home,
            go_home=go_home,
        )


def test_a_write_in_flight_gets_its_result_and_a_lock_is_kept(site, monkeypatch):
    with Shared(site.client).lock("a") as lock, ThreadPoolExecutor() as pool:
        with blocked(site.away.fsm.application, "apply", monkeypatch) as has_begun:
            write = pool.submit(site.client.call, b"second", WAIT_TIMEOUT)
            assert has_begun.wait(WAIT_TIMEOUT)
            site.go_home()

        assert write.result(WAIT_TIMEOUT) == 2
        assert site.client.call(b"third", WAIT_TIMEOUT) == 3
        assert lock.is_held()


def test_only_the_first_stale_query_waits_for_the_new_node_to_catch_up(site, monkeypatch):
    previous, reads, barriers = site.client._connection, site.home.node._core.follower_reads, []
    add = reads.add
    site.go_home()
    wait_for(lambda: not previous.is_open, WAIT_TIMEOUT)
    monkeypatch.setattr(reads, "add", lambda *read: (barriers.append(read), add(*read)))

    for _ in range(3):
        site.client.query(b"abc", is_consistent=False)

    assert len(barriers) == 1


def test_a_timeout_does_not_count_as_having_caught_up(site, monkeypatch):
    previous = site.client._connection
    site.go_home()
    wait_for(lambda: not previous.is_open, WAIT_TIMEOUT)
    monkeypatch.setattr(site.home.node._core.follower_reads, "add", lambda *_: None)

    for _ in range(2):
        with pytest.raises(TimeoutError):
            site.client.query(b"abc", 0.05, is_consistent=False)


def test_a_stale_query_after_a_return_needs_no_leader(site):
    site.go_home()
    site.cluster.disconnect(site.home)

    assert site.client.query(b"abc", is_consistent=False) == 3


@pytest.mark.parametrize("reason", ["barrier", "not ready"])
def test_a_client_stays_if_the_first_node_could_not_serve_it(site, monkeypatch, reason):
    if reason == "barrier":
        site.client.barrier().exception(WAIT_TIMEOUT)
    else:
        monkeypatch.setattr(site.home.node, "is_ready", lambda: False)
    site.open_home()
    is_ready = mock.Mock(return_value=True)
    monkeypatch.setattr(site.away.node, "is_ready", is_ready)

    wait_for(lambda: is_ready.call_count > 20, WAIT_TIMEOUT)

    assert node_of(site.client) == site.away.id
