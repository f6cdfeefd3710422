"""Test that a node's clients neither overload it by returning, nor are cut off while they leave."""

from types import SimpleNamespace

import pytest

from raft import RaftClient, endpoint
from raft.ipc import failover
from raft.ipc.connection import ClientConnection


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0, random=lambda: 0.5)
    clock.monotonic = clock.elapsed = lambda: clock.now
    monkeypatch.setattr(failover, "THREADS", clock)
    monkeypatch.setattr(endpoint, "THREADS", clock)
    return clock


@pytest.mark.parametrize(("probe_seconds", "return_seconds"), [(0.005, 2), (0.4, 22), (4, 32)])
def test_a_client_returns_later_to_a_node_that_answers_slowly(clock, probe_seconds, return_seconds):
    def probe_first():
        clock.now += probe_seconds
        return SimpleNamespace(address="first", target=())

    returns, seconds = [], 0
    connection = SimpleNamespace(hand_over=lambda: returns.append(seconds))
    monitor = failover.NodeMonitor(SimpleNamespace(probe_first=probe_first), connection)

    while not returns:
        monitor._return_if_ready()
        monitor._first_probe.result(10)
        clock.now, seconds = clock.now + 1, seconds + 1

    assert returns[0] == pytest.approx(return_seconds, abs=2)


@pytest.mark.parametrize(("interval", "drain_seconds"), [(0.3, 3), (0.9, 5.5), (2, 1)])
def test_a_stopping_endpoint_waits_while_clients_keep_leaving(clock, interval, drain_seconds):
    began, clients = clock.now, [object() for _ in range(10)]

    def remaining_clients():
        clock.now += 0.1
        return set(clients[int((clock.now - began) / interval) :])

    stopping = SimpleNamespace(
        _announce_closing=lambda clients, told: None,
        _has_commands_in_progress=lambda clients: False,
    )

    endpoint.Endpoint._drain(stopping, remaining_clients)

    assert clock.now - began == pytest.approx(drain_seconds, abs=0.5)


def test_a_failed_probe_of_the_first_address_is_repeated(clock):
    probes = []

    def refuse():
        probes.append(clock.now)
        raise ConnectionRefusedError

    monitor = failover.NodeMonitor(SimpleNamespace(probe_first=refuse), None)
    for _ in range(3):
        monitor._return_if_ready()
        monitor._first_probe.exception(10)

    assert len(probes) == 3


def test_an_admin_request_keeps_the_client_at_its_node(monkeypatch, tmp_path):
    """A return to the first address would break off a request that has several steps."""
    was_pinned = []
    monkeypatch.setattr(
        ClientConnection, "request", lambda link, *_: was_pinned.append(link.is_pinned)
    )

    with RaftClient(str(tmp_path / "s")) as client:
        client.snapshot()

    assert was_pinned == [True]
