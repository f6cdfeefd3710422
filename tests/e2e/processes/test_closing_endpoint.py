"""The caller of a command learns its outcome if the endpoint or the node stops cleanly."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import pytest

from examples.ports import free_address
from raft import NotAppliedError, RaftClient
from raft.endpoint import Endpoint
from raft.testing import Cluster
from raft.testing.cluster import wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.clients import SECRET, blocked
from tests.support.hosts import WAIT_TIMEOUT


@pytest.fixture(autouse=True)
def long_drain_timeouts(monkeypatch):
    monkeypatch.setattr("raft.endpoint.APPLY_DRAIN_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr("raft.ipc.connection.APPLY_DRAIN_TIMEOUT", WAIT_TIMEOUT)


@pytest.mark.parametrize("is_first", [False, True], ids=["later applies", "first applies"])
def test_an_apply_that_races_with_the_close_has_a_known_outcome(tmp_path, monkeypatch, is_first):
    monkeypatch.setattr("raft.endpoint._DRAIN_TIMEOUT", WAIT_TIMEOUT)
    address, numbers, ended = f"unix://{tmp_path}/s", itertools.count(), threading.Event()
    acknowledged = []

    def keep_applying():
        with RaftClient(address) as lasting:
            while not ended.is_set():
                command = b"%d" % next(numbers)
                chosen = RaftClient(address) if is_first else nullcontext(lasting)
                with chosen as client, suppress(NotAppliedError):
                    client.apply(command, 0.01).result(WAIT_TIMEOUT)
                    acknowledged.append(command)

    with Cluster(1) as cluster, ThreadPoolExecutor() as pool:
        leader = cluster.leader()
        writers = [pool.submit(keep_applying) for _ in range(3)]
        try:
            for _ in range(20):
                with Endpoint(leader.node, address):
                    wanted = len(acknowledged) + 3
                    wait_for(
                        lambda n=wanted: len(acknowledged) > n or writers[0].done(), WAIT_TIMEOUT
                    )
        finally:
            ended.set()
        for writer in writers:
            writer.result()
        assert sorted(leader.fsm.commands()) == sorted(acknowledged)


def test_a_closing_endpoint_waits_for_a_slow_apply(tmp_path):
    address, entered, resume = f"unix://{tmp_path}/s", threading.Event(), threading.Event()

    class Slow(RecordingFSM):
        def apply(self, log):
            entered.set()
            return resume.wait(WAIT_TIMEOUT)

    with (
        Cluster(1, make_fsm=Slow) as cluster,
        Endpoint(cluster.leader().node, address) as endpoint,
        RaftClient(address) as client,
        ThreadPoolExecutor() as pool,
    ):
        future = client.apply(b"slow")
        assert entered.wait(WAIT_TIMEOUT)
        with suppress(TimeoutError):  # longer than either side waits for other requests
            pool.submit(endpoint.close).result(2)
        resume.set()

        assert future.result(WAIT_TIMEOUT)


@pytest.mark.parametrize("route", ["socket", "direct line", "tcp"])
def test_a_closing_endpoint_answers_a_slow_call(tmp_path, monkeypatch, route):
    options = {"secret": SECRET} if route == "tcp" else {}
    address = f"tcp://{free_address()}" if options else tmp_path / "s"
    with (
        Cluster(1) as cluster,
        Endpoint(cluster.leader().node, address, **options) as endpoint,
        RaftClient(address, **options) as client,
        ThreadPoolExecutor() as pool,
    ):
        while route == "direct line" and not client._connection._line._idle:
            client.call(b"quick", WAIT_TIMEOUT)
        with blocked(cluster.leader().fsm, "apply", monkeypatch) as has_begun:
            call = pool.submit(client.call, b"slow", WAIT_TIMEOUT)
            assert has_begun.wait(WAIT_TIMEOUT)
            with suppress(TimeoutError):  # longer than either side waits for other requests
                pool.submit(endpoint.close).result(2)

        assert call.result(WAIT_TIMEOUT) == len(cluster.leader().fsm.commands())


def test_a_node_that_shuts_down_applies_the_committed_commands_of_its_callers(monkeypatch):
    with Cluster(3) as cluster, ThreadPoolExecutor() as pool:
        cluster.leader()
        member = cluster.followers()[0]
        core = member.node._core
        member.node.read_barrier().result(WAIT_TIMEOUT)  # so that no earlier entry is pending
        with blocked(member.fsm, "apply", monkeypatch) as has_begun:
            first = pool.submit(member.node.call, b"first", None)
            assert has_begun.wait(WAIT_TIMEOUT)
            second = pool.submit(member.node.call, b"second", None)
            wait_for(lambda: core.fsm.pending() == 2, WAIT_TIMEOUT)
            wait_for(lambda: all(i.future.index() for i in core.forwarder.calls.pending()))
            member.node.shutdown()
            wait_for(lambda: core.fsm._stopped, WAIT_TIMEOUT)

        assert (first.result(WAIT_TIMEOUT), second.result(WAIT_TIMEOUT)) == (1, 2)
