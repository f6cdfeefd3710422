"""A pytest plugin whose `raft_node` fixture gives each test a fresh node. See docs/testing.md.

    pytest_plugins = ["raft.contrib.pytest"]  # in conftest.py

The plugin is deliberately not registered as an entry point. Otherwise pytest would import this
library at the start of every test run, before anything else.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator

import pytest

from raft.endpoint import Endpoint
from raft.interfaces import FSM
from raft.node import Raft
from raft.service.dev_node import open_dev_node
from raft.shared import SharedMachine
from raft.shared.client.connection import redirect_to
from raft.testing.clock import allow_skipping

_STARTUP_TIMEOUT = (
    30.0  # seconds to wait for the node to become leader; allows for a heavily loaded machine
)
_MAX_TMPDIR_BYTES = 79  # leaves room for /raft-XXXXXXXX/raft.sock in a socket path of 103 bytes


@pytest.fixture
def raft_machine() -> FSM:
    """Return the state machine that `raft_node` runs. Override this fixture to use your own."""
    return SharedMachine()


@pytest.fixture
def raft_node(raft_machine: FSM) -> Iterator[Raft]:
    """Run a fresh single-node cluster for the duration of the test.

    `Shared` objects and caches that were configured with an address are redirected to this node.
    Child processes find the node through the RAFT_SOCKET environment variable.
    """
    allow_skipping(raft_machine)
    # Avoid pytest's `tmp_path`, which can exceed the length limit for a Unix socket path.
    is_short = len(os.fsencode(tempfile.gettempdir())) <= _MAX_TMPDIR_BYTES
    with tempfile.TemporaryDirectory(prefix="raft-", dir=None if is_short else "/tmp") as folder:
        address = f"unix://{folder}/raft.sock"
        with (
            open_dev_node(folder, raft_machine) as node,
            Endpoint(node, address),
            pytest.MonkeyPatch.context() as patch,
            redirect_to(address),
        ):
            patch.setenv("RAFT_SOCKET", address)
            node.wait_for_leader(_STARTUP_TIMEOUT)
            yield node
