"""Test that `apply`, `barrier` and `read_barrier` behave the same on a node and on its client."""

import asyncio
import gc
import os
import pickle
import queue
import threading
from concurrent import futures

import pytest

from raft import (
    CommandTooLargeError,
    EnqueueTimeoutError,
    ForkedProcessError,
    NotLeaderError,
    OutcomeUnknownError,
    TransportShutdownError,
)
from raft.client import RaftClient
from raft.endpoint import Endpoint, _Connection
from raft.testing import Cluster
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class Shop(RecordingFSM):
    def __init__(self):
        super().__init__()
        self.entered, self.resume = threading.Event(), threading.Event()

    def apply(self, log):
        count = super().apply(log)
        if log.data == b"bad":
            raise ValueError("sold out")
        if log.data == b"wait":
            self.entered.set()
            self.resume.wait(WAIT_TIMEOUT)
        return count


def configure(config):
    """Let the leader accept few bytes at a time, so that requests have to wait for room."""
    config.max_pending_bytes = config.max_command_bytes = 8


@pytest.fixture
def cluster():
    with Cluster(3, make_fsm=Shop, configure=configure) as cluster:
        yield cluster
        for member in cluster.members.values():
            member.fsm.resume.set()


@pytest.fixture
def leader(cluster):
    return cluster.leader()


@pytest.fixture
def address(tmp_path):
    return f"unix://{tmp_path}/raft.sock"


@pytest.fixture
def client(leader, address):
    with Endpoint(leader.node, address), RaftClient(address) as client:
        yield client


@pytest.fixture(params=["node", "client"])
def either(request, leader, client):
    return leader.node if request.param == "node" else client


def test_apply_gives_the_result_and_the_index(either, leader):
    future = either.apply(b"a")

    assert (future.result(WAIT_TIMEOUT), future.response(), future.error()) == (1, 1, None)
    assert future.index() == leader.fsm.logs()[-1].index
    assert either is not leader.node or leader.fsm.logs()[-1].extensions == b""


def test_the_admin_code_of_go_runs_on_both(either, leader):
    members = either.get_configuration()
    assert (members.error(), members.done()) == (None, True)
    assert members.configuration() == members.result(WAIT_TIMEOUT)
    assert members.configuration().has_vote(leader.id)

    transfer = either.leadership_transfer()
    assert (transfer.result(WAIT_TIMEOUT), transfer.error(), transfer.done()) == (None, None, True)


def test_a_clients_admin_results_still_pass_for_plain_values(client, leader):
    members, successor = client.get_configuration(), client.leadership_transfer()
    plain_members = leader.node.get_configuration().result()

    for found, plain in (members, plain_members), (successor, plain_members.server(successor).id):
        assert (found, plain, hash(found), repr(found)) == (plain, found, hash(plain), repr(plain))
        assert type(pickle.loads(pickle.dumps(found))) is type(plain)


def test_errors_arrive_in_the_future(either):
    refused = either.apply(b"bad")

    assert repr(refused.exception(WAIT_TIMEOUT)) == "ValueError('sold out')"
    assert refused.index() > 0
    assert isinstance(either.apply(b"x" * 9).exception(WAIT_TIMEOUT), CommandTooLargeError)
    with pytest.raises(TypeError, match="encode it first"):
        either.apply("text")


def test_commands_keep_their_order_when_the_queue_is_full(either, leader):
    commands = [b"%04d" % number for number in range(100)]

    pending = [either.apply(command) for command in commands]
    either.barrier().result(WAIT_TIMEOUT)

    assert leader.fsm.commands() == commands
    assert [each.result(WAIT_TIMEOUT) for each in pending] == list(range(1, 101))


def test_a_command_that_finds_no_room_in_time_has_no_effect(leader):
    node = leader.node
    first = node.apply(b"wait")
    assert leader.fsm.entered.wait(WAIT_TIMEOUT)

    late = node.apply(b"too late", 0.01).exception(WAIT_TIMEOUT)
    leader.fsm.resume.set()
    node.barrier().result(WAIT_TIMEOUT)

    assert isinstance(late, EnqueueTimeoutError)
    assert (first.result(WAIT_TIMEOUT), leader.fsm.commands()) == (1, [b"wait"])


@pytest.mark.parametrize("lease", [False, True])
def test_read_barrier_gives_an_index_that_covers_earlier_writes(either, lease):
    written = either.apply(b"a")
    written.result(WAIT_TIMEOUT)

    assert either.read_barrier(lease=lease).result(WAIT_TIMEOUT) >= written.index()


def test_a_callback_may_wait_for_another_command(either):
    results = queue.Queue()

    either.apply(b"a").add_done_callback(
        lambda _: results.put(either.apply(b"b").result(WAIT_TIMEOUT))
    )

    assert results.get(timeout=WAIT_TIMEOUT) == 2


def test_the_futures_work_with_the_standard_library(either):
    async def write():
        return await asyncio.wrap_future(either.apply(b"a"))

    assert asyncio.run(write()) == 1
    assert not futures.wait([either.apply(b"b"), either.barrier()], WAIT_TIMEOUT).not_done


def test_a_follower_rejects_barriers_and_serves_read_barriers(cluster, leader, address):
    follower = cluster.followers()[0]
    leader.node.apply(b"a").result(WAIT_TIMEOUT)

    with Endpoint(follower.node, address), RaftClient(address) as client:
        client.read_barrier().result(WAIT_TIMEOUT)
        assert follower.fsm.commands() == [b"a"]
        with pytest.raises(NotLeaderError, match="use `read_barrier`") as raised:
            client.barrier().result(WAIT_TIMEOUT)
        assert raised.value.leader_id == leader.id


def test_a_future_keeps_its_client_connected(client, leader, address):
    future = RaftClient(address).apply(b"wait")
    gc.collect()
    leader.fsm.resume.set()

    assert future.result(WAIT_TIMEOUT) == 1


def test_without_a_session_the_outcome_is_unknown_if_the_connection_ends(
    leader, address, monkeypatch
):
    monkeypatch.setattr("raft.endpoint.APPLY_DRAIN_TIMEOUT", 0)
    with RaftClient(address) as client:
        with Endpoint(leader.node, address):
            sent = client.apply(b"wait")
            assert leader.fsm.entered.wait(WAIT_TIMEOUT)
        assert isinstance(sent.exception(WAIT_TIMEOUT), OutcomeUnknownError)

        leader.fsm.resume.set()
        with Endpoint(leader.node, address):
            client.barrier().result(WAIT_TIMEOUT)
    assert leader.fsm.commands() == [b"wait"]


def test_without_a_node_the_future_fails_and_nothing_is_applied(address):
    with RaftClient(address) as client, pytest.raises(EnqueueTimeoutError, match="no node serves"):
        client.apply(b"a", 0).result(0)
    assert isinstance(client.apply(b"a").exception(0), TransportShutdownError)


def test_a_forked_child_cannot_wait_for_its_parents_request(client, monkeypatch):
    future = client.apply(b"wait")

    with monkeypatch.context() as patch:
        patch.setattr(future._host, "pid", os.getpid() + 1)
        with pytest.raises(ForkedProcessError):
            future.result()


def test_apply_does_not_block_a_thread_on_a_node_that_reads_nothing(client, monkeypatch):
    client.barrier().result(WAIT_TIMEOUT)
    resume = threading.Event()
    monkeypatch.setattr(_Connection, "data_received", lambda *_: resume.wait(WAIT_TIMEOUT))

    with futures.ThreadPoolExecutor(1) as pool:
        try:
            pending = pool.submit(client.apply, bytes(4 << 20), 0.1).result(5)
        finally:
            resume.set()

    assert not pending.done()
