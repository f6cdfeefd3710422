"""Sanity checks that reject impossible peer requests before the node acts on them.

Terms and indexes are sent as unsigned 64-bit integers, but stores use signed ones. A term near the
maximum would also leave no later term for an election. So a request's term may exceed the local
term only by as much as a long outage could explain. This keeps the maximum out of reach.
"""

from raft.errors import RemoteError
from raft.messages import (
    AppendEntriesRequest,
    InstallSnapshotRequest,
    Request,
    RequestPreVoteRequest,
    RequestVoteRequest,
)
from raft.types import NO_INDEX, NO_TERM

MAX_TERM_JUMP = 2**24
"""How far a request's term may be ahead of ours: half a year at one election per second."""
MAX_TERM = 2**62
"""The largest term accepted by a server that has no term yet."""
MAX_INDEX = 2**62
"""The largest index accepted: 146,000 years of writes at a million entries per second."""


def check_term(own_term: int, term: int) -> None:
    """Raise `RemoteError` if `term` is implausibly far ahead of `own_term`.

    A server in term 0 knows nothing about the cluster, so it accepts any term up to `MAX_TERM`.
    """
    if term > (own_term + MAX_TERM_JUMP if own_term else MAX_TERM):
        raise RemoteError(f"term {term} is too far ahead: this server is in term {own_term}")


def check_request(own_term: int, request: Request) -> None:
    """Raise `RemoteError` if a request is inconsistent, or has an impossible term or index."""
    if isinstance(request, AppendEntriesRequest):
        check_term(own_term, request.term)
        _check_entries(request)
    elif isinstance(request, InstallSnapshotRequest):
        check_term(own_term, request.term)
        _check_snapshot(request)
    elif isinstance(request, (RequestVoteRequest, RequestPreVoteRequest)):
        check_term(own_term, request.term)


def _check_entries(request: AppendEntriesRequest) -> None:
    if request.prev_log_index == NO_INDEX and request.prev_log_term != NO_TERM:
        raise RemoteError("prev_log_term must be 0 when prev_log_index is 0")
    expected = request.prev_log_index
    for log in request.entries:
        expected += 1
        if log.index != expected:
            raise RemoteError(
                f"entries are not in order: expected index {expected}, got {log.index}"
            )
        if not NO_TERM < log.term <= request.term:
            raise RemoteError(
                f"entry {log.index} has invalid term {log.term} for a request in term"
                f" {request.term}"
            )


def _check_snapshot(request: InstallSnapshotRequest) -> None:
    index, term = request.last_log_index, request.last_log_term
    if not NO_INDEX < index <= MAX_INDEX or term > request.term:
        raise RemoteError(
            f"invalid snapshot index {index} or term {term} for a request in term {request.term}"
        )
