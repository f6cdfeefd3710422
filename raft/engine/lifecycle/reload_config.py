"""Changes the reloadable settings of every member, for `Raft.reload_all`."""

from collections.abc import Mapping

from raft.engine.diagnostics.stats import describe_peers
from raft.engine.services import Services
from raft.errors import RaftError, describe_error
from raft.interfaces import WithSettings
from raft.messages import SettingsRequest
from raft.types import Peer, RaftState, ServerID


def reload_all_members(core: Services, changes: Mapping[str, float]) -> dict[ServerID, str]:
    """Apply `changes` on all members. Return the error for each peer that did not confirm."""
    if core.state.role is not RaftState.LEADER:
        raise core.not_leader_error()
    core.settings.change(changes)
    # Send to the reachable peers first, so that timeouts of the others do not delay them. The
    # leader is already sending heartbeats at the new interval.
    peers = sorted(describe_peers(core), key=lambda peer: peer.failures)
    errors = {peer.id: _send_settings(core, peer, changes) for peer in peers}
    return {server_id: reason for server_id, reason in errors.items() if reason}


def _send_settings(core: Services, peer: Peer, changes: Mapping[str, float]) -> str:
    """Send `changes` to one peer. Return the error text, or "" if the peer confirmed them."""
    if not isinstance(core.transport, WithSettings):
        return "the transport cannot send settings to other servers"
    request = SettingsRequest(core.header, tuple(changes.items()))
    try:
        core.transport.change_settings(peer.id, peer.address, request, core.config.election_timeout)
    except (RaftError, OSError) as error:
        return describe_error(error)
    return ""
