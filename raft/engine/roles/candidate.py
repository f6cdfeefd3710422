"""The candidate's loop: asks whether it could win (9.6), then for votes (§5.2).

A lost round starts the next one in place, until somebody wins.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from raft.engine.core import Core
from raft.engine.disk_loss.incarnations import Verdict
from raft.engine.disk_loss.rollback_check import hear_of_itself
from raft.engine.disk_loss.startup_probe import NO_ROUND, Others
from raft.engine.election_history import HAS_FORGOTTEN
from raft.engine.inbox_messages import ConfigReloaded, VoteReceived
from raft.engine.receivers.install_snapshot import SnapshotReceiver
from raft.engine.receivers.request_vote import reason_not_to_lead
from raft.engine.roles.base import Role
from raft.engine.roles.vote_sender import Ballot
from raft.engine.state import HardState
from raft.errors import (
    StorageFailedError,
)
from raft.interfaces import WithPreVote
from raft.messages import RequestPreVoteRequest, RequestVoteRequest
from raft.metrics import count
from raft.runtime import Deadline, random_timeout
from raft.types import RaftState, Server, ServerID

_NONCE_BYTES = 4


@dataclass(slots=True)
class Tally:
    """The votes of one round."""

    needed: int
    granted: set[ServerID] = field(default_factory=set)
    copies: dict[ServerID, str] = field(default_factory=dict)  # that agree, with their incarnations

    def add(self, server_id: ServerID) -> bool:
        """Count a vote, each server's once; tell whether a majority is reached."""
        self.granted.add(server_id)
        return len(self.granted) >= self.needed

    def is_unanimous(self, voters: Iterable[Server]) -> bool:
        """Tell whether all agree, older copies included. Then nobody has what the candidate lacks.

        So it is when all machines were put back to backups of different times. An emptied voter
        does not help in this way: with two of those, one that was late would lose writes.
        """
        return all(voter.id in self.granted or voter.id in self.copies for voter in voters)


class Candidate(Role):
    """One candidacy; late answers of other rounds, of whatever candidacy, do not count."""

    role = RaftState.CANDIDATE

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        super().__init__(core, snapshots)
        self.round = NO_ROUND
        self.is_pre_vote = False
        self.campaign_term = 0
        self.tally = Tally(needed=0)
        self.reasons: dict[ServerID, str] = {}  # of the round, why there is no vote
        self.others = Others(core)
        self.handlers[VoteReceived] = self.on_vote

    def enter(self) -> None:
        """Start the first round; only this one may be privileged by a transfer."""
        self._start_round()

    def leave(self) -> None:
        """A transfer's privilege ends with the candidacy."""
        self.core.elections.end_transfer_candidacy()
        self.core.elections.unheard = ()

    def on_deadline(self) -> None:
        """Start the next round: nobody won this one in time."""
        if self.round != NO_ROUND:
            self.core.elections.lost(
                self.core.membership.latest,
                self.tally.granted,
                self.reasons,
                is_warned_of=self._has_vote(),
            )
        self.core.elections.end_transfer_candidacy()
        self._start_round()

    def on_reload(self, message: ConfigReloaded) -> None:
        """Give this round the new timeout, from now on."""
        super().on_reload(message)
        self._arm()

    def _arm(self) -> float:
        """Draw how long this round may take, and return it."""
        timeout = random_timeout(self.core.runtime, self.core.config.election_timeout)
        self.deadline = self.core.runtime.monotonic() + timeout
        return timeout

    def _start_round(self) -> None:
        core = self.core
        if reason_not_to_lead(core) or not core.membership.may_lead(core.local_id):
            core.become(RaftState.FOLLOWER)
            return
        if self.others.ask():
            self.deadline = self.others.ask_again_at()
            return
        count(core.metrics, "raft.state.candidate")
        # Whose removal may be committed, for all it knows, runs its term up for nobody's sake.
        wants_to_ask = not core.config.pre_vote_disabled or not self._has_vote()
        may_ask = isinstance(core.transport, WithPreVote) and wants_to_ask
        if may_ask and not core.elections.transfer_candidacy:
            self._ask(is_pre_vote=True)
        else:
            self._start_election()

    def _start_election(self) -> None:
        """Enter the next term with a vote for ourselves: one durable record, before any request."""
        core = self.core
        term = core.hard_state.term + 1
        try:
            core.save_hard_state(HardState(term, core.local_id, core.header.address))
        except StorageFailedError as error:
            core.logger.error("cannot campaign error=%s", error)
            core.become(RaftState.FOLLOWER)
            return
        self._ask(is_pre_vote=False)

    def _ask(self, *, is_pre_vote: bool) -> None:
        """Send the requests of a round to all other voters, and count our own vote, if we have one.

        The latest configuration counts, committed or not (§4.1), and may have us no more.
        """
        core = self.core
        core.elections.rounds += 1
        self.round = core.elections.rounds
        self.is_pre_vote = is_pre_vote
        self.campaign_term = core.hard_state.term + (1 if is_pre_vote else 0)
        self.tally = Tally(core.membership.latest.quorum())
        self.reasons = {}
        timeout = self._arm()
        last, members = core.raft_log.last(), core.membership.latest_index
        nonce = int.from_bytes(core.runtime.random_bytes(_NONCE_BYTES), "big")
        for server in core.membership.latest.voters():
            if server.id == core.local_id:
                continue
            known = core.incarnations.known_of(server.id)
            if is_pre_vote:
                request: RequestPreVoteRequest | RequestVoteRequest = RequestPreVoteRequest(
                    core.header, self.campaign_term, last.index, last.term, members, known
                )
            else:
                request = RequestVoteRequest(
                    core.header,
                    self.campaign_term,
                    last.index,
                    last.term,
                    core.elections.transfer_candidacy,
                    members,
                    known,
                    nonce,
                )
            Ballot(core, self.round, server, request, Deadline(core.runtime, timeout)).send()
        if self._has_vote():
            self._count(core.local_id)

    def _has_vote(self) -> bool:
        return self.core.membership.latest.has_vote(self.core.local_id)

    def on_vote(self, vote: VoteReceived) -> None:
        """Count an answer of this round; a newer term ends the candidacy (§5.1).

        Neither vote nor term of a server that forgot what it knew counts (departure 21, emptied
        voters). That a voter is counted on is noted durably first; a pre-vote decides nothing, so
        not by that. An older copy helps only where all agree, and counts again from then on.
        """
        core, noted = self.core, self.core.incarnations
        if vote.round == NO_ROUND:
            if self.others.hear(vote):
                self._start_round()
            return
        if vote.round != self.round:
            return
        hear_of_itself(core, vote.known)
        verdict = noted.verdict(vote.server_id, vote.incarnation)
        if verdict is Verdict.ANOTHER:
            noted.report(vote.server_id, vote.incarnation)
            self.reasons[vote.server_id] = HAS_FORGOTTEN
            if not vote.is_copy or noted.is_disowned(vote.server_id):
                return
        if vote.term > self.campaign_term:
            core.logger.info("newer term discovered, falling back to follower newer=%d", vote.term)
            core.become_follower(vote.term)
        elif not vote.granted:
            self.reasons[vote.server_id] = vote.reason or "refused"
        elif vote.is_copy and verdict is not Verdict.KNOWN:
            self.tally.copies[vote.server_id] = vote.incarnation
            self._decide(has_majority=False)
        else:
            if verdict is Verdict.NEW and not vote.pre_vote:
                core.write("incarnation", noted.plan(vote.server_id, vote.incarnation))
            self._count(vote.server_id)

    def _count(self, server_id: ServerID) -> None:
        self._decide(has_majority=self.tally.add(server_id))

    def _decide(self, *, has_majority: bool) -> None:
        core = self.core
        if not has_majority and not self.tally.is_unanimous(core.membership.latest.voters()):
            return
        if reason := reason_not_to_lead(core):  # by now
            core.logger.warning("%s, giving up the election", reason)
            core.become(RaftState.FOLLOWER)
        elif self.is_pre_vote:
            core.logger.info("pre-vote successful, starting election")
            self._start_election()
        else:
            for copy, incarnation in () if has_majority else self.tally.copies.items():
                core.write("incarnation", core.incarnations.plan(copy, incarnation))
            core.logger.info("election won votes=%d", len(self.tally.granted))
            core.become(RaftState.LEADER)
            core.set_leader(core.local_id, core.header.address)


def run_candidate(core: Core, snapshots: SnapshotReceiver) -> None:
    """Campaign until somebody leads or the node stops."""
    Candidate(core, snapshots).run()
