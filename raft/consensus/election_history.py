"""Election state that outlives a role, including why this node lost its latest election.

The log and `Raft.stats` use it to explain why there is no leader. The first lost round is logged at
once, and later ones at most every ten seconds, because a candidate without a quorum keeps losing.
"""

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

from raft.consensus.context import NodeContext
from raft.consensus.inbox_messages import VoteReceived
from raft.encoding.refusals import Refusal
from raft.messages import RPCHeader
from raft.runtime import Runtime, Throttle, backoff, random_timeout
from raft.types import Configuration, ServerID

_TableFactory = Callable[[], dict[ServerID, Any]]  # see `Membership.member_table`

_WARNING_INTERVAL = 10.0  # minimum seconds between warnings about lost elections
# A leader temporarily ignores newer terms from a non-voter that keeps deposing it. This is the
# longest such period, in seconds.
_MAX_IGNORE_SECONDS = 600.0
_MAX_REASON_LENGTH = 500  # maximum characters kept of a peer's reason for rejecting a vote
# A server whose state machine has failed campaigns this many election timeouts after it began to
# refuse candidates with shorter logs. Until then, the others can elect a leader without it.
_CARETAKER_WAIT_TIMEOUTS = 5
# A refused candidate that has not asked again for this many election timeouts is presumed gone.
_REFUSAL_EXPIRY_TIMEOUTS = 10
_SLOW_VOTE_FRACTION = 0.25  # storing a vote is slow if it takes more of an election timeout
# The writes that follow a candidate's own: a voter's vote, and the winner's record of that voter.
_SLOW_ELECTION_WRITES = 2


@dataclass(frozen=True, slots=True)
class LostRound:
    """The outcome of an election round that timed out without a winner."""

    votes: int
    voters: int
    refusals: Mapping[ServerID, Refusal]  # of each voter that did not grant its vote
    unreachable: Collection[ServerID] = ()  # those of them that gave no sign of life

    def __str__(self) -> str:
        count = f"{self.votes} of {self.voters} votes"
        reasons = ", ".join(f"{peer} {each.reason}" for peer, each in self.refusals.items())
        return f"{count}: {reasons}" if reasons else count


class ElectionHistory:
    """Election state that a node keeps from one candidacy or leadership to the next.

    Only the main thread writes; any thread may read. `last_lost_round` is the latest lost round,
    and is meaningful only while no leader is known.
    """

    def __init__(self, context: NodeContext, member_table: _TableFactory) -> None:
        self._log, runtime = context.logger, context.runtime
        self._runtime, self._config = runtime, context.config
        self._throttle = Throttle(runtime, _WARNING_INTERVAL)
        self.last_lost_round: LostRound | None = None
        self.rounds = 0  # numbers the rounds, so that a late response to an earlier one is ignored
        # The servers that a sole voter is still waiting to hear from at startup, before it elects
        # itself (see `consensus/disk_loss/startup_probe.py`).
        self.unprobed_servers: tuple[ServerID, ...] = ()
        self.disruptive_servers = DisruptiveServers(runtime, member_table)
        # The latest candidate that was not a member or used the wrong address, and the time of its
        # vote request.
        self.non_member_candidate: tuple[RPCHeader, float] = RPCHeader(), 0.0
        self.votes: dict[ServerID, tuple[int, VoteReceived]] = member_table()  # with their terms
        self.vote_stored_at = -math.inf  # when this node last stored its term and vote
        self._slow_election_until = -math.inf
        # True if the next election round is part of a leadership transfer (thesis 3.10). That
        # round skips the pre-vote, and may depose the leader.
        self.transfer_candidacy = False
        # How many times in a row this node has stepped down because it could not commit.
        self.commit_stalls = 0
        # After stepping down for failing to commit, this node does not campaign before this time.
        self.no_campaign_until = 0.0
        # For each higher-priority server: the time of the last leadership transfer to it, and the
        # seconds for which it must be healthy before the next one.
        self.priority_transfers: dict[ServerID, tuple[float, float]] = member_table()
        # The times of the first and the latest refusal in the current series of candidates that
        # this node refused for their shorter logs.
        self._first_refusal_at = self._latest_refusal_at = -math.inf

    def votes_in(self, term: int) -> dict[ServerID, VoteReceived]:
        """Return the voters' responses to this server's campaign in `term`."""
        return {i: vote for i, (at, vote) in self.votes.items() if at == term}

    def record_vote_write(self, seconds: float) -> None:
        """Record that storing the term and vote has just taken `seconds`."""
        config = self._config
        self.vote_stored_at = now = self._runtime.monotonic()
        if seconds <= config.election_timeout * _SLOW_VOTE_FRACTION:
            return
        wait = min(_SLOW_ELECTION_WRITES * seconds, config.disk_stall_timeout)
        self._slow_election_until = now + random_timeout(self._runtime, wait)
        self._log.warning(
            "slow disk: elections take longer, because each server must store its term and vote"
            " seconds=%.3f election_timeout=%.3f",
            seconds,
            config.election_timeout,
        )

    def is_slow_election_running(self) -> bool:
        """Return True if this node must not begin a round, because the last one may still succeed.

        If this disk was slow to store a vote, those of the voters and the winner may be too. The
        wait is random, so that it also resolves split votes among such servers.
        """
        return self._runtime.monotonic() < self._slow_election_until

    def record_leader(self) -> None:
        """Record that the election is over, because a leader is known."""
        self._slow_election_until = -math.inf

    def record_shorter_log(self, leaderless_seconds: float) -> None:
        """Record that this node has refused a candidate only because of its shorter log."""
        now = self._runtime.monotonic()
        if not self.has_recent_refusal(leaderless_seconds):
            self._first_refusal_at = now
        self._latest_refusal_at = now

    def is_blocking_election(self, leaderless_seconds: float) -> bool:
        """Return True if this node has refused shorter logs for a while, and nobody was elected."""
        waited = self._runtime.monotonic() - self._first_refusal_at
        is_overdue = waited >= _CARETAKER_WAIT_TIMEOUTS * self._config.election_timeout
        return is_overdue and self.has_recent_refusal(leaderless_seconds)

    def has_recent_refusal(self, leaderless_seconds: float) -> bool:
        """Return True if the latest refusal has not expired, and no leader was known since."""
        age = self._runtime.monotonic() - self._latest_refusal_at
        expiry = _REFUSAL_EXPIRY_TIMEOUTS * self._config.election_timeout
        return age <= min(expiry, leaderless_seconds)

    def record_stall(self, shortest: float, longest: float) -> float:
        """Record that this node stepped down because it could not commit.

        Return the seconds for which it must not campaign. The delay doubles with each consecutive
        stall, from `shortest` up to `longest`.
        """
        self.commit_stalls += 1
        pause = backoff(shortest, self.commit_stalls, longest)
        self.no_campaign_until = self._runtime.monotonic() + pause
        return pause

    def record_commit(self) -> None:
        self.commit_stalls = 0

    def record_lost_round(
        self,
        configuration: Configuration,
        granted: Collection[ServerID],
        reasons: Mapping[ServerID, Refusal],
        *,
        warn: bool,
        unreachable: Collection[ServerID] = (),
    ) -> None:
        """Record and log a lost round. `reasons` explains each rejected or failed vote request."""
        voters = [server.id for server in configuration.voters()]
        refusals = {peer: reasons.get(peer, Refusal()) for peer in voters if peer not in granted}
        for peer, each in refusals.items():
            reason = " ".join(each.reason.split())[:_MAX_REASON_LENGTH]
            refusals[peer] = each._replace(reason=reason or "no answer")
        silent = [peer for peer in refusals if peer in unreachable]
        self.last_lost_round = LostRound(len(voters) - len(refusals), len(voters), refusals, silent)
        should_warn = warn and self._throttle.allow()
        log = self._log.warning if should_warn else self._log.debug
        log("election timeout reached, restarting election: %s", self.last_lost_round)


class DisruptiveServers:
    """Tracks servers without a vote that have deposed this node by reporting a newer term (§5.1).

    These are non-voters, and voters that have lost their disk. An honest server has a newer term
    because it campaigned earlier or heard from a later leader, and the next election overtakes that
    term. A dishonest server could depose every leader. So if a server deposes this node repeatedly,
    its terms are ignored for a period that doubles each time.

    Main thread only.
    """

    def __init__(self, runtime: Runtime, member_table: _TableFactory) -> None:
        self._runtime = runtime
        self._disruption_counts: dict[ServerID, int] = member_table()
        self._ignored_until: dict[ServerID, float] = member_table()

    def record_disruption(self, server_id: ServerID, pause: float) -> float:
        """Record that a server deposed this node, and return how many seconds to ignore its terms.

        The period is 0 the first time, then `pause`, doubling up to ten minutes.
        """
        times = self._disruption_counts[server_id] = self._disruption_counts.get(server_id, 0) + 1
        seconds = 0.0 if times == 1 else backoff(pause, times - 1, _MAX_IGNORE_SECONDS)
        self._ignored_until[server_id] = self._runtime.monotonic() + seconds
        return seconds

    def is_ignored(self, server_id: ServerID) -> bool:
        return self._runtime.monotonic() < self._ignored_until.get(server_id, 0.0)
