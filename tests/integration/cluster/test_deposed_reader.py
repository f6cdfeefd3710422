"""Test a query whose node stops leading before it has confirmed its leadership."""

from concurrent.futures import ThreadPoolExecutor

from raft import RaftState
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import ANSWER


class Echo(RecordingFSM):
    def query(self, question):
        return question


def test_a_query_on_a_deposed_leader_waits_for_the_next_one():
    with Cluster(3, make_fsm=Echo) as cluster, ThreadPoolExecutor() as pool:
        leader = cluster.leader()
        cluster.disconnect(leader)
        answer = pool.submit(leader.node.query, b"tea", ANSWER)
        wait_for(lambda: leader.node.state() is not RaftState.LEADER)
        cluster.heal()

        assert answer.result() == b"tea"
