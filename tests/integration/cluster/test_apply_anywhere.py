"""Test that `RaftClient.apply` works on any host, in order, and once."""

import threading
import weakref
from contextlib import ExitStack

import pytest

from raft import (
    CommandTooLargeError,
    EnqueueTimeoutError,
    ExactlyOnce,
    RaftClient,
    ResultTimeoutError,
)
from raft.endpoint import Endpoint
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.busy_host import refuse_early
from tests.integration.cluster.helpers import WAIT_TIMEOUT, setting

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

ROWS = [b"%d" % number for number in range(600)]  # more than a client has in flight
TOO_LARGE = bytes(5000)


class Site:
    """Three servers, and a client of a follower."""

    def __init__(self, stack, path, wrap):
        configure = setting(max_command_bytes=4096)
        self.cluster = stack.enter_context(Cluster(0, bootstrap=False, configure=configure))
        machines = [RecordingFSM() for _ in range(3)]
        for machine in machines:
            self.cluster.add(make_fsm=lambda machine=machine: wrap(machine))
        self.cluster.bootstrap()
        self.follower, self.path, self._stack = self.cluster.followers()[0], path, stack
        self.machine = machines[list(self.cluster.members.values()).index(self.follower)]
        self.serve()
        self.client = stack.enter_context(RaftClient(path))

    def serve(self):
        self.endpoint = self._stack.enter_context(Endpoint(self.follower.node, self.path))

    def lose_majority(self):
        self.cluster.partition(*([member] for member in self.cluster.running()))
        wait_for(lambda: not self.client.leader_with_id()[1], WAIT_TIMEOUT)


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        yield lambda wrap=ExactlyOnce: Site(stack, tmp_path / "s", wrap)


def results(futures):
    return [each.result(WAIT_TIMEOUT) for each in futures]


@pytest.mark.parametrize("wrap", [ExactlyOnce, lambda fsm: fsm], ids=["sessions", "plain"])
def test_a_call_follows_the_commands_before_it_and_a_large_one_fails_alone(start, wrap):
    site = start(wrap)
    futures = [site.client.apply(each) for each in [*ROWS[:20], TOO_LARGE, *ROWS[20:40], TOO_LARGE]]

    assert site.client.call(b"last", WAIT_TIMEOUT) == 41
    assert isinstance(futures[20].exception(0), CommandTooLargeError)
    assert site.machine.commands() == [*ROWS[:40], b"last"]


def test_an_import_keeps_its_order_when_the_leader_is_cut_off(start):
    site = start()
    leader = site.cluster.leader()
    futures = [site.client.apply(each) for each in ROWS[:300]]
    futures[0].result(WAIT_TIMEOUT)

    site.cluster.disconnect(leader)
    futures += [site.client.apply(each) for each in ROWS[300:]]

    assert results(futures) == list(range(1, 601))
    assert [each.index() for each in futures] == [log.index for log in site.machine.logs()]


def test_an_import_keeps_its_order_when_its_connections_are_lost(start):
    site, futures = start(), []

    for number, row in enumerate(ROWS, 1):
        futures.append(site.client.apply(row, operation_id=f"row {row}" if number % 7 else None))
        if number % 100 == 0:
            futures[-90].result(WAIT_TIMEOUT)
            site.client._connection.close()

    assert results(futures) == list(range(1, 601))
    assert [each.index() for each in futures] == [log.index for log in site.machine.logs()]


@pytest.mark.parametrize("within", [None, WAIT_TIMEOUT])
def test_a_command_waits_through_a_restart_of_its_endpoint_and_an_election(start, within):
    site = start()
    site.client.call(b"first", WAIT_TIMEOUT)
    site.lose_majority()
    future = site.client.apply(b"second", within=within)
    wait_for(site.follower.node._core.forwarder.calls.pending, WAIT_TIMEOUT)

    site.endpoint.close()
    site.serve()
    site.cluster.heal()

    assert (future.result(WAIT_TIMEOUT), site.machine.commands()) == (2, [b"first", b"second"])


@pytest.mark.parametrize("within", [None, WAIT_TIMEOUT])
def test_an_operation_id_gives_the_first_result_and_index(start, within):
    site = start()
    futures = [site.client.apply(b"a", within=within, operation_id="id") for _ in range(2)]

    assert results(futures) == [1, 1]
    assert [each.index() for each in futures] == [site.machine.logs()[0].index] * 2
    assert site.client.call(b"a", WAIT_TIMEOUT, operation_id="id") == 1


@pytest.mark.parametrize("has_session", [True, False])
def test_without_a_leader_each_command_learns_that_it_had_no_effect(
    start, has_session, monkeypatch
):
    site = start()
    if has_session:
        site.client.call(b"first", WAIT_TIMEOUT)
    site.lose_majority()
    monkeypatch.setattr("raft.engine.forwarding.chain.STALL_TIMEOUT", 0.0)
    monkeypatch.setattr("raft.ipc.command_sender.STALL_TIMEOUT", 0.1)
    monkeypatch.setattr("raft.engine.forwarding.forwarder._STALL_CHECK_INTERVAL", 0.05)

    futures = [site.client.apply(each) for each in ROWS[:3]]
    futures.append(site.client.apply(b"view", within=refuse_early(monkeypatch)))

    assert {type(each.exception(WAIT_TIMEOUT)) for each in futures} == {EnqueueTimeoutError}
    monkeypatch.undo()
    site.cluster.heal()
    assert site.client.apply(b"last").result(WAIT_TIMEOUT) == 1 + has_session


def test_commands_without_a_deadline_fail_if_the_state_machine_hangs(start, monkeypatch):
    site, is_over = start(), threading.Event()
    assert site.client.apply(b"first").result(WAIT_TIMEOUT) == 1
    apply = site.machine.apply
    site.machine.apply = lambda log: is_over.wait() and apply(log)
    try:
        futures = [site.client.apply(each) for each in ROWS[:3]]
        site.client.leader_with_id()  # so the node has received them
        monkeypatch.setattr("raft.ipc.command_sender._HANG_TIMEOUT", 0.0)
        site.client._sender._wakeup.open()  # in place of its timer

        assert {type(each.exception(WAIT_TIMEOUT)) for each in futures} == {ResultTimeoutError}
    finally:
        monkeypatch.undo()
        is_over.set()
    assert site.client.apply(b"last").result(WAIT_TIMEOUT) > 1


def test_a_discarded_client_is_freed_once_its_commands_are_done(start):
    client = RaftClient(start().path)
    futures, reference = [client.apply(b"a"), client.apply(b"b", within=60)], weakref.ref(client)
    del client

    assert sorted(results(futures)) == [1, 2]
    wait_for(lambda: reference() is None, WAIT_TIMEOUT)
