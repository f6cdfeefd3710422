"""Remove servers that are gone for good, so that nobody has to do it at night.

    open_node(..., remove_dead_after=86400)  # a day

or, where a program makes its own `Raft`, from time to time on each server:

    remove_dead_server(node, 86400)
"""

from __future__ import annotations

from raft.errors import RaftError, describe_error
from raft.logs import get_logger
from raft.node import Raft
from raft.types import RaftState, ServerID, ServerSuffrage

LEAST_VOTERS = 3  # with two, nobody may fail any more
_PATIENCE = 30.0  # seconds for one removal

_log = get_logger(__name__)


def remove_dead_server(node: Raft, after: float) -> ServerID:
    """On the leader, remove the member that has been silent for the longest time.

    Returns its id, or an empty string if nobody was removed. `after` is in seconds, and counts only
    while this node leads and its process runs. Three voters always stay: so a lost one of
    three is removed once another server has taken its place. Blocks until the removal is committed.

    A server that was removed and comes back waits until somebody adds it again.
    """
    if node.state() is not RaftState.LEADER:
        return ""
    server_id = _most_silent(node, after)
    if not server_id:
        return ""
    try:
        # An answer of now ends a time in which this process, or the whole host, stood still.
        node.verify_leader().result(_PATIENCE)
        if server_id != _most_silent(node, after):
            return ""
        node.remove_server(server_id, timeout=_PATIENCE).result(_PATIENCE)
    except RaftError as error:
        _log.warning("dead server not removed peer=%s error=%s", server_id, describe_error(error))
        return ""
    _log.warning(
        "removed a server that was silent for more than seconds=%g peer=%s", after, server_id
    )
    return server_id


def _most_silent(node: Raft, after: float) -> ServerID:
    peers = node.peers()
    voters = 1 + sum(peer.suffrage is ServerSuffrage.VOTER for peer in peers)
    silent = [
        (peer.last_contact, peer.id)
        for peer in peers
        if peer.last_contact is not None
        and peer.last_contact > after
        and (peer.suffrage is not ServerSuffrage.VOTER or voters > LEAST_VOTERS)
    ]
    return max(silent)[1] if silent else ""
