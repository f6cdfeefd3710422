"""The candidate role: runs a pre-vote (thesis 9.6), then an election (§5.2).

If a round times out without a winner, the same `Candidate` starts the next round. It does so early
if the responses show that nobody has won (`Candidate._retry_early_if_lost`).

A voter stores its vote before it responds, which on a slow disk takes longer than a round. Starting
the next round would discard that vote, again and again. So an election waits for the voters that
have just shown that they are running, for up to `disk_stall_timeout`. It never waits for the
others, so a dead server does not prolong a split vote.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from raft.consensus.core import Core
from raft.consensus.disk_loss import votes
from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.disk_loss.startup_probe import NO_ROUND, StartupProbe
from raft.consensus.inbox_messages import ConfigReloaded, VoteReceived
from raft.consensus.install_snapshot import SnapshotReceiver
from raft.consensus.request_vote import reason_not_to_campaign
from raft.consensus.role import Role
from raft.consensus.state import HardState
from raft.consensus.vote_sender import VoteSender
from raft.encoding.refusals import Refusal
from raft.errors import StorageFailedError
from raft.interfaces import WithPreVote
from raft.messages import RPC, RequestPreVoteRequest, RequestVoteRequest
from raft.metrics import count
from raft.runtime import Deadline, random_timeout
from raft.types import EntryID, RaftState, Server, ServerID

_NONCE_BYTES = 4
# The shortest wait before a lost round is repeated, in seconds. It allows for thread scheduling on
# a rival's host, so it does not shrink with the election timeout.
_MIN_RETRY_DELAY = 0.02


@dataclass(slots=True)
class Tally:
    """The votes received in one election or pre-vote round."""

    quorum: int
    granted: set[ServerID] = field(default_factory=set)
    # The incarnation of each voter that has granted its vote although its disk was rolled back.
    rolled_back_voters: dict[ServerID, str] = field(default_factory=dict)

    def add(self, server_id: ServerID) -> bool:
        """Count a server's vote, at most once. Return True if the votes form a majority."""
        self.granted.add(server_id)
        return len(self.granted) >= self.quorum

    def is_unanimous(self, voters: Iterable[Server]) -> bool:
        """Return True if every voter has granted its vote, counting voters with rolled-back disks.

        In a unanimous election, no voter has an entry that the candidate is missing. This rule lets
        a cluster elect a leader after all of its machines were restored from backups of different
        ages.

        The rule does not count voters whose disk was emptied. Two of those could elect a lagging
        server, and committed writes would be lost.
        """
        return all(
            voter.id in self.granted or voter.id in self.rolled_back_voters for voter in voters
        )


class Candidate(Role):
    """The candidate role. Only responses to the current round count; late ones are ignored."""

    role = RaftState.CANDIDATE

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        super().__init__(core, snapshots)
        self.round = NO_ROUND
        self.is_pre_vote = False
        self.campaign_term = 0
        self.tally = Tally(quorum=0)
        # The reason why each peer withheld its vote in this round.
        self.refusals: dict[ServerID, Refusal] = {}
        self._pending_peers: set[ServerID] = set()  # the peers that owe a response in this round
        self._unreachable: set[ServerID] = set()  # those whose latest request met only silence
        self._heard_in: dict[ServerID, int] = {}  # the round during which each peer last responded
        self._is_prolonged = False  # True once this round has outlasted its first timeout
        self._first_round = core.elections.rounds + 1
        self._senders: dict[ServerID, VoteSender] = {}  # of each peer's latest request
        self._has_yielded = False  # True once a rival has a better claim
        self._began_at = core.runtime.monotonic()
        self._may_retry_early = self._is_retrying_early = False
        self.startup_probe = StartupProbe(core)
        self.handlers[VoteReceived] = self.on_vote

    def enter(self) -> None:
        """Start the first round, the only one that can be part of a leadership transfer."""
        self._start_round()

    def leave(self) -> None:
        """Clear the leadership transfer flag, and stop waiting for peers queried at startup."""
        self.core.elections.transfer_candidacy = False
        self.core.elections.unprobed_servers = ()

    def on_deadline(self) -> None:
        """Record that the current round timed out without a winner, and start the next one."""
        if self._is_vote_being_stored() or self.core.elections.is_slow_election_running():
            self._is_prolonged = True
            self._reset_election_timer()
            return
        if self.round != NO_ROUND:
            self.core.elections.record_lost_round(
                self.core.membership.latest,
                self.tally.granted,
                self.refusals,
                unreachable=self._unreachable | self._pending_peers,
                warn=self._has_vote() and not self._is_retrying_early,
            )
        if self._is_retrying_early:  # the rivals are still in step, so one must yield again
            self._first_round = self.core.elections.rounds + 1
        self.core.elections.transfer_candidacy = False
        self._start_round()

    def _is_vote_being_stored(self) -> bool:
        """Return True if a peer that responded in this round or the last still owes its vote."""
        return not self.is_pre_vote and any(
            each in self._heard_in and self._heard_in[each] >= self.round - 1
            for each in self._pending_peers
        )

    def on_reload(self, message: ConfigReloaded) -> None:
        super().on_reload(message)
        self._reset_election_timer()

    def _reset_election_timer(self) -> float:
        """Set the round's deadline from a random election timeout, and return that timeout."""
        timeout = random_timeout(self.core.runtime, self.core.config.election_timeout)
        self.deadline = self.core.runtime.monotonic() + timeout
        self._is_retrying_early = False
        return timeout

    def _retry_early_if_lost(self) -> None:
        """Shorten the round if all voters but the lost leader have responded, and nobody has won.

        The wait is at least as long as the candidacy so far. So it adapts to the round-trip time,
        and doubles with each attempt until the election timeout takes over.

        A round lasts for its full timeout while a distant or slow voter may still decide it. It
        also does if no majority has responded, because another round cannot win either, and if this
        candidate has yielded, because the rival then retries.
        """
        core, tally = self.core, self.tally
        awaited = self._pending_peers - {core.state.leader_header.id}
        heard = {each for each, number in self._heard_in.items() if number == self.round}
        if not self._may_retry_early or awaited or len(heard | tally.granted) < tally.quorum:
            return
        if not self.is_pre_vote and len(heard - tally.granted) >= tally.quorum:
            return  # those voters may have elected a rival, which another round could depose
        now = core.runtime.monotonic()
        # A rival that has won its pre-vote is silent while it stores its term.
        wait = max(_MIN_RETRY_DELAY, now - self._began_at) + core.disk.average_write_seconds
        if 2 * wait < core.config.election_timeout:
            self.deadline, self._is_retrying_early = now + random_timeout(core.runtime, wait), True

    def _start_round(self) -> None:
        core = self.core
        if reason_not_to_campaign(core) or not core.membership.may_lead(core.local_id):
            core.become(RaftState.FOLLOWER)
            return
        if self.startup_probe.send_probes():
            self.deadline = self.startup_probe.next_probe_at()
            return
        count(core.metrics, "raft.state.candidate")
        if self._needs_pre_vote():
            self._may_retry_early = True  # without a pre-vote, each attempt would raise the term
            self._request_votes(is_pre_vote=True)
        else:
            self._start_election()

    def _needs_pre_vote(self) -> bool:
        """Return True if a pre-vote must precede the election (thesis 9.6).

        A server whose own removal may already be committed uses pre-vote even if it is disabled.
        Otherwise it would keep raising its term in elections that it cannot win. So does a server
        whose state machine has failed, which must never depose a working leader.
        """
        core = self.core
        if not isinstance(core.transport, WithPreVote) or core.elections.transfer_candidacy:
            return False
        is_fit = self._has_vote() and core.fsm.restores.failure is None
        return not core.config.pre_vote_disabled or not is_fit

    def _start_election(self) -> None:
        """Increment the term and vote for this node in one durable write, then request votes."""
        core = self.core
        term = core.hard_state.term + 1
        try:
            core.save_hard_state(HardState(term, core.local_id, core.header.address))
        except StorageFailedError as error:
            core.logger.error("cannot campaign error=%s", error)
            core.become(RaftState.FOLLOWER)
            return
        self._request_votes(is_pre_vote=False)

    def _request_votes(self, *, is_pre_vote: bool) -> None:
        """Start a round: request the other voters' votes, and count our own if we are a voter.

        The voters come from the latest configuration, whether or not it is committed (thesis 4.1).
        That configuration may no longer include this node.
        """
        core = self.core
        core.elections.rounds += 1
        self.round = core.elections.rounds
        self.is_pre_vote = is_pre_vote
        self.campaign_term = core.hard_state.term + (1 if is_pre_vote else 0)
        self.tally = Tally(core.membership.latest.quorum())
        self.refusals, self._pending_peers, self._is_prolonged = {}, set(), False
        timeout = self._reset_election_timer()
        if not is_pre_vote:
            timeout = max(timeout, core.config.disk_stall_timeout)
        last, members = core.raft_log.last(), core.membership.latest_index
        nonce = int.from_bytes(core.runtime.random_bytes(_NONCE_BYTES), "big")
        for server in core.membership.latest.voters():
            if server.id == core.local_id:
                continue
            records = core.incarnations.records_for_election(server.id, core.header)
            if is_pre_vote:
                request: RequestPreVoteRequest | RequestVoteRequest = RequestPreVoteRequest(
                    core.header, self.campaign_term, last.index, last.term, members, records
                )
            else:
                request = RequestVoteRequest(
                    core.header,
                    self.campaign_term,
                    last.index,
                    last.term,
                    core.elections.transfer_candidacy,
                    members,
                    records,
                    nonce,
                )
            self._pending_peers.add(server.id)
            deadline = Deadline(core.runtime, timeout)
            self._senders[server.id] = VoteSender(core, self.round, server, request, deadline)
            self._senders[server.id].send()
        if self._has_vote():
            self._advance_if_won(has_majority=self.tally.add(core.local_id))

    def _has_vote(self) -> bool:
        return self.core.membership.latest.has_vote(self.core.local_id)

    def on_pre_vote(self, rpc: RPC, rival: RequestPreVoteRequest) -> None:
        """Respond to a rival's pre-vote request, and decide which of the two goes on.

        Followers lose their leader at the same moment, and would split the vote. So the longer log
        goes on, or else the lower id. A candidate yields only its first round, because the rival
        may be unable to reach a majority.
        """
        super().on_pre_vote(rpc, rival)
        if rival.term != self.campaign_term:
            return
        sender = self._senders.pop(rival.header.id, None)
        if sender is None or not self.is_pre_vote:
            return
        own, other = self.core.raft_log.last(), EntryID(rival.last_log_term, rival.last_log_index)
        if other < own:
            sender.send()  # the rival may have refused while it still knew the leader
        elif other > own or rival.header.id < self.core.local_id:
            self._has_yielded, self._may_retry_early = True, False
        if self._is_retrying_early:  # give the rival time to win
            self._reset_election_timer()
            self._retry_early_if_lost()

    def on_vote(self, vote: VoteReceived) -> None:
        """Count a response to the current round, or step down if its term is newer (§5.1)."""
        if vote.round == NO_ROUND:
            if self.startup_probe.handle_response(vote):
                self._start_round()
            return
        self._record_response(vote)
        if vote.round != self.round:
            return
        if (verdict := votes.identify_voter(self.core, vote, self.refusals)) is None:
            return
        if vote.term > self.campaign_term:
            self.core.logger.info(
                "newer term discovered, falling back to follower newer=%d", vote.term
            )
            self.core.become_follower(vote.term)
        elif vote.granted:
            self._count_peer_vote(vote, verdict)
        else:
            self.refusals[vote.server_id] = Refusal(
                vote.reason or "refused", vote.cause, vote.leader
            )
            if self._is_first_election():  # a majority may have waited for this response
                self._advance_if_won(has_majority=len(self.tally.granted) >= self.tally.quorum)
        self._retry_early_if_lost()

    def _count_peer_vote(self, vote: VoteReceived, verdict: IncarnationVerdict) -> None:
        """Count a granted vote. Disk-loss detection adds two rules:

        - If the voter's disk was rolled back to an older copy, its vote counts only in a unanimous
          election. After such an election the voter is trusted again.
        - If the voter is new, its incarnation (the id of its data directory) is stored durably
          before its vote counts. A pre-vote skips this write, because it decides nothing.
        """
        if vote.is_rolled_back and verdict is not IncarnationVerdict.KNOWN:
            self.tally.rolled_back_voters[vote.server_id] = vote.incarnation
            self._advance_if_won(has_majority=False)
            return
        if verdict is IncarnationVerdict.NEW and not vote.pre_vote:
            self._store_incarnation(vote.server_id, vote.incarnation)
        self._advance_if_won(has_majority=self.tally.add(vote.server_id))

    def _store_incarnation(self, voter_id: ServerID, incarnation: str) -> None:
        self.core.write("incarnation", self.core.incarnations.prepare_record(voter_id, incarnation))

    def _record_response(self, vote: VoteReceived) -> None:
        self.core.first_election.record(vote)
        if vote.header is not None:
            self._heard_in[vote.server_id] = self.round
        if vote.round == self.round:
            self._pending_peers.discard(vote.server_id)
            self._unreachable.discard(vote.server_id)
            if vote.is_unreachable:
                self._unreachable.add(vote.server_id)
            if self._is_prolonged and vote.header is not None:
                self._reset_election_timer()  # the peer may just have elected another candidate

    def _is_first_election(self) -> bool:
        """Return True if the first election check applies, and no pre-vote has passed it yet."""
        is_unchecked = self.is_pre_vote or not self._needs_pre_vote()
        return is_unchecked and self.core.first_election.is_pending()

    def _advance_if_won(self, *, has_majority: bool) -> None:
        core = self.core
        if self._has_yielded and self.round == self._first_round:
            return
        if not has_majority and not self.tally.is_unanimous(core.membership.latest.voters()):
            return
        if self._is_first_election() and not core.first_election.accepts_majority(
            core.transport, has_all_responses=not self._pending_peers
        ):
            return
        if reason := reason_not_to_campaign(core):  # the node may have failed during the round
            core.logger.warning("%s, giving up the election", reason)
            core.become(RaftState.FOLLOWER)
        elif self.is_pre_vote:
            core.logger.info("pre-vote successful, starting election")
            self._start_election()
        else:
            if not has_majority:
                for voter_id, incarnation in self.tally.rolled_back_voters.items():
                    self._store_incarnation(voter_id, incarnation)
            core.logger.info("election won votes=%d", len(self.tally.granted))
            if not (core.elections.transfer_candidacy or core.is_alone()):
                count(core.metrics, "raft.unplannedElections")
            core.become(RaftState.LEADER)
            core.set_leader(core.local_id, core.header.address)


def run_candidate(core: Core, snapshots: SnapshotReceiver) -> None:
    """Run the candidate role until the node changes role or stops.

    This is hashicorp/raft's `runCandidate`. The loop is `Role.run` in `role.py`. The cases of Go's
    `select` are the table `handlers`, which `Role.__init__` fills. `Candidate` adds `on_vote` for
    votes and pre-votes. Its `enter` starts the first round, and `on_deadline` is the case of the
    election timer.
    """
    Candidate(core, snapshots).run()
