"""Sends a candidate's RequestVote or RequestPreVote RPC to one peer, on a separate thread."""

from dataclasses import dataclass, replace

from raft.consensus.core import Core
from raft.consensus.inbox_messages import VoteReceived
from raft.errors import ClusterMismatchError, NoThreadError, RaftError, RemoteError, describe_error
from raft.interfaces import WithPreVote
from raft.messages import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
)
from raft.metrics import measure
from raft.runtime import Deadline
from raft.types import NO_INDEX, Server
from raft.util.network_errors import is_unreachable


@dataclass(frozen=True, slots=True)
class VoteSender:
    """Sends one vote or pre-vote request to one voter.

    The RPC runs on its own thread, which exits when the response arrives or the election round
    times out.
    """

    core: Core
    round: int
    server: Server
    request: RequestVoteRequest | RequestPreVoteRequest
    deadline: Deadline

    def send(self) -> None:
        """Send the request once, without blocking. The outcome is posted as `VoteReceived`."""
        try:
            self.core.threads.spawn(f"vote-{self.server.id}", self._run)
        except NoThreadError as error:
            self.core.inbox.post(self._without_response(str(error)))
            if self.core.threads.spawn_warning_throttle.allow():
                self.core.logger.warning(
                    "failed to send vote request peer=%s error=%s", self.server.id, error
                )

    def _run(self) -> None:
        try:
            vote = self._request_vote()
        except RemoteError as error:
            vote = self._without_response(str(error))
        except (RaftError, OSError) as error:
            self.core.logger.debug("vote request failed peer=%s error=%s", self.server.id, error)
            vote = self._without_response(describe_error(error))
            if isinstance(error, ClusterMismatchError):
                vote = replace(vote, is_foreign=True)
            else:
                vote = replace(vote, members_index=None, is_unreachable=is_unreachable(error))
        self.core.inbox.post(vote)

    def _without_response(self, reason: str) -> VoteReceived:
        is_pre_vote, term = isinstance(self.request, RequestPreVoteRequest), self.request.term
        return VoteReceived(self.round, self.server.id, is_pre_vote, term, False, reason=reason)

    def _request_vote(self) -> VoteReceived:
        transport, server, request = self.core.transport, self.server, self.request
        timeout = self.deadline.remaining()
        response: RequestVoteResponse | RequestPreVoteResponse
        if isinstance(request, RequestVoteRequest):
            with measure(self.core.metrics, "raft.candidate.electSelf"):
                response = transport.request_vote(server.id, server.address, request, timeout)
        else:
            assert isinstance(transport, WithPreVote)  # or nobody would have asked for a pre-vote
            with measure(self.core.metrics, "raft.candidate.preElectSelf"):
                response = transport.request_pre_vote(server.id, server.address, request, timeout)
        return VoteReceived(
            self.round,
            server.id,
            isinstance(request, RequestPreVoteRequest),
            response.term,
            response.granted,
            response.header.incarnation,
            response.reason,
            response.records,
            response.is_rolled_back,
            response.committed if isinstance(response, RequestPreVoteResponse) else NO_INDEX,
            response.header,
            cause=response.cause,
            leader=response.leader,
            program=response.program if isinstance(response, RequestVoteResponse) else None,
        )
