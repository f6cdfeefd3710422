"""Test that blocked or failing logging output never stops a node."""

import logging
import re
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from raft import RaftState, logs
from raft.testing.cluster import Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, setting

pytestmark = pytest.mark.real_time

RAFT = logging.getLogger("raft")


class Stuck(logging.Handler):
    """Writes to a pipe that nobody reads."""

    def __init__(self) -> None:
        super().__init__()
        self.go_on = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.go_on.wait(60)


@pytest.fixture
def level() -> Iterator[None]:
    RAFT.setLevel(logging.DEBUG)
    yield
    RAFT.setLevel(logging.NOTSET)


@pytest.fixture
def stuck(level: None) -> Iterator[Stuck]:
    handler = Stuck()
    RAFT.addHandler(handler)
    yield handler
    handler.go_on.set()
    RAFT.removeHandler(handler)
    logs.flush(WAIT_TIMEOUT)


def refuse(record: logging.LogRecord) -> bool:
    raise RuntimeError("working outside of request context")


@pytest.fixture
def refusing(level: None) -> Iterator[None]:
    names = [name for name in logging.root.manager.loggerDict if name.split(".")[0] == "raft"]
    for name in names:
        logging.getLogger(name).addFilter(refuse)
    yield
    logs.flush(WAIT_TIMEOUT)
    for name in names:
        logging.getLogger(name).removeFilter(refuse)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["stuck", "refusing"])
def test_a_log_that_fails_stops_neither_elections_nor_writes_nor_shutdown(trouble, request):
    """Whether nobody reads it, or a filter raises."""
    request.getfixturevalue(trouble)
    with Cluster(3) as cluster:
        apply_count(cluster.leader(), 10)
        cluster.stop(cluster.leader())
        apply_count(cluster.leader(), 10)
        assert [m.node.failure for m in cluster.running()] == [None, None]

        cluster.leader().node.shutdown().result(WAIT_TIMEOUT)


def test_a_leader_whose_replication_thread_dies_shuts_down_though_nobody_can_log(refusing):
    with Cluster(3) as cluster:
        leader = cluster.leader()

        def append_entries(*args: object) -> None:
            raise AttributeError("a fault of the transport")

        leader.transport.append_entries = append_entries
        leader.transport.append_entries_pipeline = append_entries

        cluster.disconnect(leader)
        cluster.wait_for(lambda: leader.node.state() is RaftState.SHUTDOWN)
        assert isinstance(leader.node.failure, AttributeError)


FULL_PIPE = """
import logging, os
from raft import *
logging.basicConfig(level=logging.DEBUG)
os.set_blocking(2, False)
try:
    while os.write(2, b"x" * 4096):
        pass
except BlockingIOError:
    os.set_blocking(2, True)
from raft.testing.cluster import Cluster
with Cluster(3) as cluster:
    cluster.leader().node.apply(b"x").result(10)
    cluster.leader().node.shutdown().result(10)
os.write(1, b"done")
os._exit(0)
"""


@pytest.mark.slow
def test_a_full_pipe_of_stderr_stops_no_cluster():
    child = subprocess.Popen(
        [sys.executable, "-c", FULL_PIPE], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    with child:
        try:
            assert child.stdout is not None
            watchdog = threading.Timer(3 * WAIT_TIMEOUT, child.kill)
            watchdog.start()
            assert child.stdout.read() == b"done"
        finally:
            watchdog.cancel()
            child.kill()


def test_each_line_of_a_running_cluster_names_its_node_and_term(caplog):
    """Those of replication, heartbeats, snapshots and the state machine among them."""

    caplog.set_level(logging.DEBUG, logger="raft")
    with Cluster(3, configure=setting(trailing_logs=0)) as cluster:
        leader = cluster.leader()
        apply_count(leader, 3)
        cluster.wait_for(lambda: all(peer.lag == 0 for peer in leader.node.peers()))
        leader.node.snapshot().result(WAIT_TIMEOUT)
        cluster.wait_for(lambda: leader.node._core.raft_log.first_index() != 1, what="compaction")
        late = cluster.add()  # it gets the snapshot
        leader.node.add_nonvoter(late.id, late.address).result(WAIT_TIMEOUT)
        cluster.wait_for_commands(3)
        cluster.disconnect(leader)
        cluster.wait_for(lambda: leader.node.state() is not RaftState.LEADER)
    assert logs.flush(WAIT_TIMEOUT)

    for part in ("sending snapshot", "restored from snapshot", "heartbeat failed"):
        assert any(part in line for line in caplog.messages), part
    assert [line for line in caplog.messages if not re.match(r"node=n\d term=\d+ ", line)] == []
