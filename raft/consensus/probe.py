"""Asks whether a server is running, and what it knows of the cluster."""

from raft.interfaces import WithPreVote
from raft.messages import RequestPreVoteRequest, RequestPreVoteResponse, RPCHeader
from raft.types import NO_INDEX, NO_TERM, Server


def probe_request(own: RPCHeader, term: int = NO_TERM) -> RequestPreVoteRequest:
    """Return a pre-vote for an empty log. It changes nothing, and only empty servers grant it."""
    return RequestPreVoteRequest(own, term, NO_INDEX, NO_TERM)


def probe(
    transport: WithPreVote, own: RPCHeader, server: Server, timeout: float, term: int = NO_TERM
) -> RequestPreVoteResponse:
    """Send `probe_request` to a server in any role. Blocks, and raises the transport's errors."""
    return transport.request_pre_vote(server.id, server.address, probe_request(own, term), timeout)
