"""The non-member check: decides which servers this node accepts as a leader or candidate.

A valid certificate does not prove membership. If it did, any process with a certificate could
depose the leader. But a server that has missed membership changes does not know the current voters,
and must still be able to follow them.

So while a leader is known, only voters in this server's known configurations can depose it, lead or
receive votes. After ten heartbeat timeouts without a leader, the server trusts every peer that its
transport admits, as standard Raft always does (§5.1).
"""

from raft.consensus.core import Core
from raft.consensus.disk_loss.lost_writes import describe_lost_writes
from raft.consensus.disk_loss.rollback_check import describe_rival_leader, note_rival_leader
from raft.errors import RemoteError
from raft.messages import AppendEntriesRequest, InstallSnapshotRequest
from raft.types import EMPTY_CONFIGURATION, ServerID
from raft.util.network_errors import RemoteConflictError

# A node accepts non-members as leaders or candidates after this many heartbeat timeouts without a
# leader.
LEADERLESS_TRUST_TIMEOUTS = 10


def is_known_voter(core: Core, server_id: ServerID) -> bool:
    """Return True if the server is a voter in the latest or the committed configuration.

    A node that has no configuration yet treats every server as a voter.
    """
    members = core.membership
    return members.latest == EMPTY_CONFIGURATION or members.may_lead(server_id)


def is_trusted_sender(core: Core, server_id: ServerID) -> bool:
    """Return True if this node currently accepts the server as a candidate or leader."""
    timeout = LEADERLESS_TRUST_TIMEOUTS * core.config.heartbeat_timeout
    return is_known_voter(core, server_id) or core.state.leaderless_seconds() > timeout


def check_leader(core: Core, request: AppendEntriesRequest | InstallSnapshotRequest) -> None:
    """Raise `RemoteError` if this node does not accept the request's sender as a leader."""
    sender = request.header.id
    if core.incarnations.is_distrusted(sender):
        raise RemoteConflictError(" ".join(map(str, describe_lost_writes(core))))
    if request.term == core.state.term and sender == core.state.leader[1]:
        return  # keep following the current leader, even if its removal has since been committed
    if not is_trusted_sender(core, sender or _voter_id_by_address(core, request.header.address)):
        if isinstance(request, AppendEntriesRequest):
            note_rival_leader(core, request)
        if finding := describe_rival_leader(core):
            raise RemoteError(str(finding))
        raise RemoteError(
            f"{sender or request.header.address} is not a voter that {core.local_id} knows; a"
            f" non-member is accepted as leader only after {LEADERLESS_TRUST_TIMEOUTS} heartbeat"
            " timeouts without a leader"
        )


def _voter_id_by_address(core: Core, address: str) -> ServerID:
    """Return the id of the voter at `address`, or "" if there is none.

    This identifies senders that run an older hashicorp/raft, whose requests carry no id.
    """
    members = core.membership
    voters = (*members.committed.voters(), *members.latest.voters())
    return next((server.id for server in voters if server.address == address), "")
