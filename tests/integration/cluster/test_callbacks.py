"""Test that a node and a client run callbacks alike: in order, on one thread, before closing."""

import gc
import queue
import sys
import threading
from concurrent import futures
from types import SimpleNamespace

import pytest

from raft import EnqueueTimeoutError, RaftClient, RaftError
from raft.endpoint import Endpoint
from raft.testing import Cluster
from raft.testing.cluster import wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = pytest.mark.real_time


class Pausable(RecordingFSM):
    def __init__(self):
        super().__init__()
        self.resume = threading.Event()

    def apply(self, log):
        if log.data == b"wait":
            self.resume.wait(WAIT_TIMEOUT)
        return super().apply(log)


@pytest.fixture
def close_timeout():
    return 2 * WAIT_TIMEOUT


@pytest.fixture
def leader(close_timeout, monkeypatch):
    def configure(config):
        config.shutdown_timeout = close_timeout

    monkeypatch.setattr("raft.engine.lifecycle.threads._THREAD_EXIT_GRACE", 0.01)
    monkeypatch.setattr("raft.ipc.client_futures._CLOSE_TIMEOUT", close_timeout)
    with Cluster(1, make_fsm=Pausable, configure=configure) as cluster:
        yield (member := cluster.leader())
        member.fsm.resume.set()


@pytest.fixture
def address(tmp_path):
    return f"unix://{tmp_path}/raft.sock"


@pytest.fixture(params=["node", "client"])
def either(request, leader, address):
    if request.param == "node":
        yield SimpleNamespace(
            apply=leader.node.apply, close=lambda: leader.node.shutdown().result()
        )
    else:
        with Endpoint(leader.node, address), RaftClient(address) as client:
            yield client


def threads_named(name):
    return [thread for thread in threading.enumerate() if thread.name == name]


def test_callbacks_run_in_order_on_one_thread_although_one_exits(either):
    seen, threads = [], set()

    def record(future):
        seen.append(future.result())
        threads.add(threading.current_thread())

    either.apply(b"x").add_done_callback(sys.exit)
    for _ in range(200):
        (last := either.apply(b"x")).add_done_callback(record)
    last.result(WAIT_TIMEOUT)
    either.close()

    assert seen == list(range(2, 202))
    assert len(threads) == 1


def test_the_first_callback_runs_at_once_if_it_is_added_after_closing(either):
    (future := either.apply(b"x")).result(WAIT_TIMEOUT)
    either.close()
    threads = []

    future.add_done_callback(lambda _: threads.append(threading.current_thread()))

    assert threads == [threading.current_thread()]


def test_closing_waits_for_slow_callbacks_and_keeps_later_ones_behind_them(either):
    resume, seen = threading.Event(), []
    first, second = either.apply(b"x"), either.apply(b"x")
    first.add_done_callback(lambda _: seen.append(resume.wait(WAIT_TIMEOUT)))
    second.result(WAIT_TIMEOUT)

    with futures.ThreadPoolExecutor() as pool:
        closing = pool.submit(either.close)
        has_returned_early = futures.wait([closing], 0.2).done
        second.add_done_callback(seen.append)
        resume.set()

    assert not has_returned_early
    assert seen == [True, second]


@pytest.mark.parametrize("close_timeout", [0.2])
def test_closing_gives_up_on_a_stuck_callback_and_says_so(either, caplog):
    resume, seen, future = threading.Event(), [], either.apply(b"x")
    future.add_done_callback(lambda _: seen.append(resume.wait(WAIT_TIMEOUT)))
    future.result(WAIT_TIMEOUT)

    either.close()
    future.add_done_callback(seen.append)

    assert seen == [future]
    assert "callbacks did not finish" in caplog.text
    resume.set()


def test_a_chain_of_callbacks_reaches_its_end_while_closing(either):
    outcomes = []

    def send_next(future):
        outcomes.append(future.response())
        if len(outcomes) < 1000:
            either.apply(b"x").add_done_callback(send_next)

    either.apply(b"x").add_done_callback(send_next)
    either.close()

    assert len(outcomes) == 1000


def test_closing_waits_for_the_thread_that_has_won_the_race_to_fail_a_command(leader, address):
    with Endpoint(leader.node, address), RaftClient(address) as client:
        future, sender, is_awaited = client.apply(b"wait"), client._sender, []
        command = sender._pending[future]

        def fail_again():  # as another thread would, before the callback below is queued
            sender._fail(command, RaftError("second"))
            is_awaited.append(sender.host._has_unfinished())

        future._listeners.append(fail_again)
        future.add_done_callback(lambda _: None)
        sender._fail(command, RaftError("first"))
        leader.fsm.resume.set()

    assert is_awaited == [True]


def test_a_callback_may_close(either):
    closed = queue.Queue()

    either.apply(b"x").add_done_callback(lambda _: closed.put(either.close()))

    assert closed.get(timeout=WAIT_TIMEOUT) is None


def test_a_discarded_client_runs_its_callback_and_ends_its_thread(leader, address):
    seen = queue.Queue()
    with Endpoint(leader.node, address):
        RaftClient(address).apply(b"wait").add_done_callback(seen.put)
        gc.collect(1)
        leader.fsm.resume.set()

        assert seen.get(timeout=WAIT_TIMEOUT).result() == 1
        wait_for(lambda: not threads_named("raft-client-events"))


@pytest.mark.slow
@pytest.mark.parametrize("does_node_return", [True, False])
def test_one_thread_resends_all_barriers_and_keeps_their_timeouts(
    leader, address, does_node_return
):
    seen = []
    with RaftClient(address) as client:
        with Endpoint(leader.node, address):
            leader.node.apply(b"wait")
            patient = [client.barrier(3 * WAIT_TIMEOUT) for _ in range(100)]
            hurried = client.barrier(1.0)
            for barrier in patient:
                barrier.add_done_callback(seen.append)

        assert isinstance(hurried.exception(WAIT_TIMEOUT), EnqueueTimeoutError)
        assert len(threads_named("raft-client-resend")) == 1
        if does_node_return:
            leader.fsm.resume.set()
            with Endpoint(leader.node, address):
                futures.wait(patient, WAIT_TIMEOUT)

    assert len(seen) == 100
    assert {isinstance(each.exception(0), RaftError) for each in seen} == {not does_node_return}
