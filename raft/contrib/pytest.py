"""The fixture `raft_node`: a fresh node for each test. docs/testing.md is the guide.

    pytest_plugins = ["raft.contrib.pytest"]  # in conftest.py

It is no entry point, because pytest would then import this package in every run, before all else.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator

import pytest

from raft.endpoint import Endpoint
from raft.interfaces import FSM
from raft.node import Raft
from raft.service.dev_node import open_lone_node
from raft.shared import SharedMachine
from raft.shared.client.connection import redirect_to

_START = 30.0  # seconds, on a machine that is very busy


@pytest.fixture
def raft_machine() -> FSM:
    """Return the state machine of `raft_node`. Override this fixture to use your own."""
    return SharedMachine()


@pytest.fixture
def raft_node(raft_machine: FSM) -> Iterator[Raft]:
    """Run a fresh node during the test. Every `Shared` and cache with an address uses it instead.

    Child processes find it by RAFT_SOCKET.
    """
    # The path of `tmp_path` may be too long for a socket.
    with tempfile.TemporaryDirectory(prefix="raft-") as folder:
        address = f"unix://{folder}/raft.sock"
        with (
            open_lone_node(folder, raft_machine) as node,
            Endpoint(node, address),
            pytest.MonkeyPatch.context() as patch,
            redirect_to(address),
        ):
            patch.setenv("RAFT_SOCKET", address)
            node.wait_for_leader(_START)
            yield node
