"""Finds out whether the leader's process has ended, after its last connection has closed."""

from raft.consensus.core import Core
from raft.consensus.inbox_messages import LeaderExited
from raft.errors import PeerUnreachableError, RaftError
from raft.interfaces import WithHangups
from raft.types import ServerID

_DIALS = 2  # whatever has closed the connections may also cut the first handshake short


def receive_hangup(core: Core, transport: WithHangups, peer: ServerID) -> None:
    """Post `LeaderExited` if `peer` leads and does not answer a dial. Runs on a transport thread.

    A running leader closes its connections too, for example when it reloads its certificates.
    """
    contact, (address, leader_id) = core.state.last_contact, core.state.leader
    if peer != leader_id:
        return
    leader = core.hooks.locate_leader(leader_id, address)
    for _ in range(_DIALS):
        try:
            transport.check_peer(leader.id, leader.address, core.config.heartbeat_timeout)
        except PeerUnreachableError:
            continue
        except RaftError, OSError:
            pass  # something runs there, so the election timer decides
        return
    core.inbox.post(LeaderExited(contact))
