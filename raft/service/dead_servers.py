"""Automatic removal of servers that have been unreachable for a long time.

Enable it when opening the node:

    open_node(..., remove_dead_after=86400)  # a day

An application that constructs `Raft` itself calls this periodically on every server:

    remove_dead_server(node, 86400)

The time is counted across changes of leader, but begins again if all voters restart. A voter that
is catching up on a new disk is removed only if three other voters remain.
"""

from raft.errors import RaftError, describe_error
from raft.logs import get_logger
from raft.node import Raft
from raft.types import RaftState, ServerID, ServerSuffrage

MIN_VOTERS = 3  # never shrink below this, because two voters tolerate no failure
_REMOVAL_TIMEOUT = 30.0  # seconds to wait for each step of a removal

_log = get_logger(__name__)


def remove_dead_server(node: Raft, after: float) -> ServerID:
    """On the leader, remove the member that has been unreachable longest, if over `after` seconds.

    Returns its id, or an empty string if no server was removed. Time counts only while a leader
    runs, and the next leader goes on with the count. At least three voters are kept, so a dead
    voter in a cluster of three is removed only after a replacement has joined. Blocks until the
    removal is committed.

    A removed server that comes back waits until an operator adds it again.
    """
    if node.state() is not RaftState.LEADER:
        return ""
    server_id = _longest_unreachable(node, after)
    if not server_id:
        return ""
    try:
        # The peers may only look dead because this process was paused, or is cut off.
        node.verify_leader().result(_REMOVAL_TIMEOUT)
        if server_id != _longest_unreachable(node, after):
            return ""
        node.remove_server(server_id, timeout=_REMOVAL_TIMEOUT).result(_REMOVAL_TIMEOUT)
    except RaftError as error:
        _log.warning(
            "failed to remove dead server peer=%s error=%s", server_id, describe_error(error)
        )
        return ""
    _log.warning(
        "removed dead server because it was unreachable for too long: seconds=%g peer=%s",
        after,
        server_id,
    )
    return server_id


def _longest_unreachable(node: Raft, after: float) -> ServerID:
    peers = node.peers()
    voters = 1 + sum(peer.suffrage is ServerSuffrage.VOTER for peer in peers)
    may_remove = {
        ServerSuffrage.VOTER: voters > MIN_VOTERS,
        ServerSuffrage.STAGING: voters >= MIN_VOTERS,  # a voter that is being readmitted
        ServerSuffrage.NONVOTER: True,
    }
    silent = [
        (peer.last_contact, peer.id)
        for peer in peers
        if peer.last_contact is not None and peer.last_contact > after and may_remove[peer.suffrage]
    ]
    return max(silent)[1] if silent else ""
