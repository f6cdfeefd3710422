"""Test a query whose node stops leading, or whose caller is held up, around its read barrier."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft import RaftState
from raft.futures import wait_override
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT


class Echo(RecordingFSM):
    def query(self, question):
        return question


@pytest.mark.real_time
def test_a_query_on_a_deposed_leader_waits_for_the_next_one():
    with Cluster(3, make_fsm=Echo) as cluster, ThreadPoolExecutor() as pool:
        leader = cluster.leader()
        cluster.disconnect(leader)
        answer = pool.submit(leader.node.query, b"tea", WAIT_TIMEOUT)
        wait_for(lambda: leader.node.state() is not RaftState.LEADER)
        cluster.heal()

        assert answer.result() == b"tea"


class Gated(RecordingFSM):
    def __init__(self):
        super().__init__()
        self.may_apply, self.was_queried = threading.Event(), threading.Event()

    def apply(self, log):
        self.may_apply.wait(WAIT_TIMEOUT)

    def query(self, question):
        self.was_queried.set()


def test_a_query_follows_its_barrier_without_its_caller_so_no_restore_comes_between():
    with Cluster(1, make_fsm=Gated) as cluster:
        leader = cluster.leader()
        write = leader.node.apply(b"x")
        wait_for(lambda: 0 < write.index() <= leader.node.commit_index())

        def held_up_wait(gate, seconds):
            leader.fsm.may_apply.set()  # the barrier now completes
            assert leader.fsm.was_queried.wait(WAIT_TIMEOUT)
            gate.wait(seconds)

        token = wait_override.set(held_up_wait)
        try:
            leader.node.query(b"", 2 * WAIT_TIMEOUT)
        finally:
            wait_override.reset(token)
