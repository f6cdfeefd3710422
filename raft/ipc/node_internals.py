"""What may be used of the inside of a node by what serves other processes: this, and no more.

Whoever changes one of these parts finds here who else relies on it. All else is `Raft`'s own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from raft.config import Config
from raft.engine.forwarding.forwarder import Forwarder
from raft.engine.forwarding.leader_client import Line
from raft.engine.forwarding.read_index import FollowerReads
from raft.engine.fsm.runner import FsmRunner
from raft.errors import NotLeaderError
from raft.interfaces import FSM, LogStore, SnapshotStore, Transport
from raft.messages import RPC, RPCHeader
from raft.node import Raft


class Inside(Protocol):
    """Parts of a node. Any thread may use them as their classes say."""

    config: Config
    header: RPCHeader  # what messages of this server begin with
    transport: Transport
    line: Line  # to the leader
    forwarder: Forwarder  # takes commands there
    follower_reads: FollowerReads  # and reads
    fsm: FsmRunner  # answers questions
    log_store: LogStore  # to be read only
    snapshots: SnapshotStore
    machines: tuple[FSM, ...]  # the state machine, and those inside it
    take_errand: Callable[[RPC, bool], None] | None  # set by an endpoint; never blocks

    def not_leader(self) -> NotLeaderError:
        """Return the refusal of a server that does not lead."""


def inside(node: Raft) -> Inside:
    """Return the parts of a node."""
    return node._core
