"""Test loops of `apply` that do not wait for their results."""

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from raft.sessions import ExactlyOnce
from raft.testing.cluster import Cluster
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT, setting

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class SlowFSM(RecordingFSM):
    def apply(self, log):
        time.sleep(0.001)
        return super().apply(log)


@pytest.mark.parametrize("row_bytes", [20, 1000], ids=["full by count", "full by size"])
def test_calls_are_served_beside_an_endless_import(row_bytes):
    limits = setting(
        max_command_bytes=1000,
        max_pending_bytes=400_000,
        heartbeat_timeout=1.0,
        election_timeout=1.0,
        leader_lease_timeout=1.0,
    )
    stop = threading.Event()
    with (
        ThreadPoolExecutor() as pool,
        Cluster(3, configure=limits, make_fsm=lambda: ExactlyOnce(SlowFSM())) as cluster,
    ):
        leader = cluster.leader().node

        def import_rows():
            while not stop.is_set():
                leader.apply(bytes(row_bytes))

        importing = pool.submit(import_rows)
        try:
            cluster.wait_for(lambda: leader.applied_index() > 500)
            calls = [pool.submit(each.node.call, bytes(1000), 30) for each in cluster.running()]
            assert all(call.result() > 500 for call in calls)
            assert leader.last_index() - leader.applied_index() < 5000
        finally:
            stop.set()
        importing.result()


def test_a_batch_may_be_submitted_under_a_lock_that_the_state_machine_needs():
    lock = threading.Lock()

    class Locking(RecordingFSM):
        def apply(self, log):
            with lock:
                return super().apply(log)

    with Cluster(1, make_fsm=Locking) as cluster:
        node = cluster.leader().node
        with lock:
            batch = [node.apply(b"row") for _ in range(3000)]

        assert batch[-1].result(WAIT_TIMEOUT) == 3000


def test_a_callback_may_submit_more_than_the_largest_window():
    with Cluster(1) as cluster:
        node, batch = cluster.leader().node, Future()

        node.barrier().add_done_callback(
            lambda _: batch.set_result([node.apply(b"row") for _ in range(10_000)])
        )

        assert [each.result(WAIT_TIMEOUT) for each in batch.result(30)] == list(range(1, 10_001))
