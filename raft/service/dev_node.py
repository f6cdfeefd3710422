"""A cluster of one node without a port, for development and tests."""

from __future__ import annotations

from pathlib import Path

from raft.folder import open_node
from raft.interfaces import FSM
from raft.node import Raft
from raft.transport import InmemTransport

_NAME = "dev"
_ADDRESS = "dev:0"
_WAIT = 3.0  # seconds for the process before this one to give up the folder


def open_lone_node(folder: str | Path, fsm: FSM) -> Raft:
    """Start such a node. Several can run on one machine, and no other user can reach them."""
    transport = InmemTransport(_ADDRESS)
    return open_node(folder, fsm, _NAME, {_NAME: _ADDRESS}, transport=transport, wait=_WAIT)
