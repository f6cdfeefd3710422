"""To whom a server listens beside the voters that it knows (departure 22, strangers).

A certificate is not a membership: otherwise any program that has one could depose the leader. But a
server that missed changes of the members does not know today's voters, and must be able to follow
them. So *while a leader is known, only voters of the configurations that a server knows can depose
it, lead, or get votes. Once no leader was known for ten heartbeat timeouts, the server believes all
that its transport admits*, as Raft does always (§5.1).
"""

from __future__ import annotations

from raft.engine.core import Core
from raft.errors import NotAppliedError, RemoteError
from raft.messages import RPC, AppendEntriesRequest, InstallSnapshotRequest
from raft.types import EMPTY_CONFIGURATION, ServerID

PATIENCE = 10  # heartbeat timeouts without a leader, after which strangers are believed


def is_known(core: Core, server_id: ServerID) -> bool:
    """Tell whether a server may lead by a configuration that this one knows, or by none yet."""
    members = core.membership
    return members.latest == EMPTY_CONFIGURATION or members.may_lead(server_id)


def is_believed(core: Core, server_id: ServerID) -> bool:
    """Tell whether a server may campaign and lead, as far as this one is concerned."""
    patience = PATIENCE * core.config.heartbeat_timeout
    return is_known(core, server_id) or core.state.leaderless_seconds() > patience


def check_leader(core: Core, request: AppendEntriesRequest | InstallSnapshotRequest) -> None:
    """Raise `RemoteError` for a leader's request from a server that is not believed."""
    sender = request.header.id
    if core.incarnations.is_disowned(sender):
        raise RemoteError(
            f"{sender} has led with another past than that of {core.local_id}: rebuild the"
            " server that the others contradict (`raft help backup`)"
        )
    if request.term == core.state.term and sender == core.state.leader()[1]:
        return  # followed already; since then its removal may have been committed
    if not is_believed(core, sender or _id_at(core, request.header.address)):
        raise RemoteError(
            f"{sender or request.header.address} is not a voter that {core.local_id} knows, which"
            f" follows strangers after {PATIENCE} heartbeat timeouts without a leader"
        )


def receive_errand(core: Core, rpc: RPC, sender: ServerID) -> None:
    """Have something done for a client of another voter, which could lead and do it itself."""
    if core.take_errand is None:
        raise NotAppliedError(f"{core.local_id} serves no clients")
    core.take_errand(rpc, core.membership.latest.has_vote(sender))


def _id_at(core: Core, address: str) -> ServerID:
    """Return which voter has an address: older versions of the original send no ids."""
    members = core.membership
    voters = (*members.committed.voters(), *members.latest.voters())
    return next((server.id for server in voters if server.address == address), "")
