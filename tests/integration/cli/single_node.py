"""Fixtures: one node with the shared parts, and the `raft` command connected to it."""

import pytest

from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.shared import SharedMachine
from raft.testing.cluster import Cluster

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def node():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield cluster.leader().node


@pytest.fixture
def address(node, tmp_path):
    with Endpoint(node, f"unix://{tmp_path}/s"):
        yield f"unix://{tmp_path}/s"


@pytest.fixture
def raft(address, capfd):
    def raft(*arguments):
        status = main(["--socket", address, *map(str, arguments)])
        return status, *capfd.readouterr()

    return raft
