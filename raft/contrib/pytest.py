"""A pytest plugin that gives each test a fresh node. See docs/testing.md.

    pytest_plugins = ["raft.contrib.pytest"]  # in conftest.py

With RAFT_APP, every test gets one. Otherwise, those that use the fixture `raft_node` do.

The plugin is deliberately not registered as an entry point. Otherwise pytest would import this
library at the start of every test run, before anything else.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raft.contrib.testing import (
    fresh_node,
    guard_real_node,
    new_machine,
    temporary_folder,
    uses_real_node,
)
from raft.interfaces import FSM
from raft.node import Raft
from raft.service.application import application_name

_FOLDER = pytest.StashKey[str]()


def _node_folder(request: pytest.FixtureRequest) -> str:
    """Return the test's data folder. Not a fixture, as a project may import `raft_node` alone."""
    if _FOLDER not in request.node.stash:
        folder = temporary_folder()
        request.node.stash[_FOLDER] = folder.name
        request.node.addfinalizer(folder.cleanup)
        request.node.addfinalizer(lambda: request.node.stash.__delitem__(_FOLDER))
    return str(request.node.stash[_FOLDER])


@pytest.fixture
def raft_machine(request: pytest.FixtureRequest) -> FSM:
    """Return a new state machine for `raft_node`: that of RAFT_APP, or else `SharedMachine`."""
    return new_machine(_node_folder(request))


@pytest.fixture
def raft_node(request: pytest.FixtureRequest, raft_machine: FSM) -> Iterator[Raft]:
    """Run a fresh single-node cluster for the duration of the test.

    The application's `RaftClient`s, `Shared` objects and caches are redirected to this node. Child
    processes find it through the RAFT_SOCKET environment variable.
    """
    with fresh_node(_node_folder(request), raft_machine) as node:
        yield node


@pytest.fixture(autouse=True)
def _raft_isolation(request: pytest.FixtureRequest) -> None:
    """Give every test a fresh node, if the project names its state machine."""
    if application_name() and not uses_real_node():
        request.getfixturevalue("raft_node")


@pytest.fixture(autouse=True, scope="session")
def _raft_guard() -> Iterator[None]:
    with guard_real_node():
        yield
