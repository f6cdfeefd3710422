"""Sends a candidate's RequestVote or RequestPreVote RPC to one peer, on a separate thread."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from raft.compat.texts import UNEXPECTED_COMMAND
from raft.engine.core import Core
from raft.engine.inbox_messages import VoteReceived
from raft.errors import ClusterMismatchError, NoThreadError, RaftError, RemoteError, describe_error
from raft.interfaces import WithPreVote
from raft.messages import Note, RequestPreVoteRequest, RequestVoteRequest, RPCHeader
from raft.metrics import measure
from raft.runtime import Deadline
from raft.types import NO_INDEX, Server


class Vote(NamedTuple):
    """The outcome of a vote or pre-vote request: the peer's response, or the RPC's failure."""

    term: int
    granted: bool
    incarnation: str = ""
    reason: str = ""
    known: tuple[Note, ...] = ()
    is_copy: bool = False
    members_index: int | None = NO_INDEX
    header: RPCHeader | None = None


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
            self._post_vote(Vote(self.request.term, granted=False, reason=str(error)))
            if self.core.threads.spawn_warning_throttle.allow():
                self.core.logger.warning(
                    "failed to send vote request peer=%s error=%s", self.server.id, error
                )

    def _run(self) -> None:
        try:
            vote = self._request_vote()
        except RemoteError as error:
            # A peer that does not support pre-vote is treated as granting it.
            is_pre_vote = isinstance(self.request, RequestPreVoteRequest)
            is_granted = is_pre_vote and UNEXPECTED_COMMAND in str(error)
            vote = Vote(self.request.term, is_granted, reason=str(error))
        except (RaftError, OSError) as error:
            self.core.logger.debug("vote request failed peer=%s error=%s", self.server.id, error)
            vote = Vote(self.request.term, granted=False, reason=describe_error(error))
            if not isinstance(error, ClusterMismatchError):
                vote = vote._replace(members_index=None)
        self._post_vote(vote)

    def _post_vote(self, vote: Vote) -> None:
        is_pre_vote = isinstance(self.request, RequestPreVoteRequest)
        inbox, peer = self.core.inbox, self.server.id
        inbox.post(VoteReceived(self.round, peer, is_pre_vote, *vote))

    def _request_vote(self) -> Vote:
        transport, server = self.core.transport, self.server
        timeout = self.deadline.remaining()
        metrics = self.core.metrics
        if isinstance(self.request, RequestVoteRequest):
            with measure(metrics, "raft.candidate.electSelf"):
                vote = transport.request_vote(server.id, server.address, self.request, timeout)
            return Vote(
                vote.term,
                vote.granted,
                vote.header.incarnation,
                vote.reason,
                vote.known,
                vote.is_copy,
                header=vote.header,
            )
        if isinstance(transport, WithPreVote):
            with measure(metrics, "raft.candidate.preElectSelf"):
                pre_vote = transport.request_pre_vote(
                    server.id, server.address, self.request, timeout
                )
            return Vote(
                pre_vote.term,
                pre_vote.granted,
                pre_vote.header.incarnation,
                pre_vote.reason,
                pre_vote.known,
                pre_vote.is_copy,
                pre_vote.committed,
                pre_vote.header,
            )
        return Vote(self.request.term, granted=True)
