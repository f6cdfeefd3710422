"""Test that a node logs no warning when a client process exits."""

import pytest

from raft.codec import dumps
from raft.endpoint import Endpoint
from raft.ipc.protocol import Address, frame
from raft.testing.cluster import Cluster, wait_for
from raft.util import system

pytestmark = pytest.mark.real_time


def test_a_client_that_leaves_an_answer_unread_is_not_logged(tmp_path, caplog):
    """A worker does so at each end: it always has a question for the next run open."""
    address = f"unix://{tmp_path}/raft.sock"
    with Cluster(1) as cluster, Endpoint(cluster.leader().node, address) as endpoint:
        stream = Address(address).dial(10)
        stream.send(frame(1, dumps(["is_ready"])), 10)
        assert system.wait_for(stream.sock.fileno(), system.POLLIN, 10)

        stream.close()

        wait_for(lambda: not endpoint.io_loop.clients)
    assert "ended a connection" not in caplog.text
