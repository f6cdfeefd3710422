"""A single-node cluster that opens no network port, for development and tests."""

from pathlib import Path

from raft.config import Config
from raft.folder import open_node
from raft.interfaces import FSM
from raft.node import Raft
from raft.transport import InmemTransport
from raft.types import DEVELOPMENT_ADDRESS

_NAME = "dev"
_LOCK_TIMEOUT = 3.0  # seconds to wait for a previous process to release the data directory


def open_dev_node(folder: str | Path, fsm: FSM, config: Config | None = None) -> Raft:
    """Start a single-node cluster on an in-memory transport.

    It opens no port, so several can run on one machine, and other users cannot connect to it.
    """
    transport = InmemTransport(DEVELOPMENT_ADDRESS)
    members = {_NAME: DEVELOPMENT_ADDRESS}
    return open_node(
        folder, fsm, _NAME, members, config=config, transport=transport, wait=_LOCK_TIMEOUT
    )
