"""Node factory for the web examples that uses the short timeouts from docs/performance.md."""

import os

from examples.board import Board
from raft import Config, Raft
from raft.folder import open_node
from raft.service.environment import read_server
from raft.sessions import ExactlyOnce

QUICK = Config("", heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.15)


def make_node() -> Raft:
    """Start the node of this host, for `raft serve`."""
    members, name = read_server(os.environ).members, os.environ["HOST"]
    return open_node(os.environ["FOLDER"], ExactlyOnce(Board()), name, members, config=QUICK)
