"""Fixtures for the adapter tests: a single node with the shared primitives, and its address."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raft import Raft
from raft.endpoint import Endpoint
from raft.shared import SharedMachine
from raft.shared.client.connection import get_client
from raft.testing.cluster import Cluster


@pytest.fixture
def node() -> Iterator[Raft]:
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield cluster.leader().node


@pytest.fixture
def address(node: Raft, tmp_path: Path) -> Iterator[str]:
    address = f"unix://{tmp_path}/raft.sock"
    with Endpoint(node, address):
        yield address
        get_client(address).close()
