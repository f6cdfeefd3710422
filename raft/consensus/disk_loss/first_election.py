"""The first election check: keeps empty servers from outvoting a voter that has data.

If a majority is wiped and bootstrapped again, it looks like a new cluster to itself. So a candidate
whose log has only the bootstrap entry does not win while a voter refuses it. In a cluster that is
really new, such a voter either grants a later request, or has a longer log and can be elected.

Likewise, two survivors may be recovered with different logs, and an empty third would elect the
older one. So in the first election after a recovery, a refusal for a longer log counts too.

The voter with the data is the slowest to start, and cannot refuse until it has restored its state.
So the candidate also waits for a silent voter whose port accepts connections. A refused or closed
connection ends that wait. A timeout does not, because a full listen backlog drops connections. A
voter that has accepted no connection at all is awaited for one round.

The check applies to the pre-vote, or to the election if there is none. Non-voters are not asked,
and a Go server that does not know pre-vote counts as granting it.
"""

from raft.consensus.configurations import Membership
from raft.consensus.context import NodeContext
from raft.consensus.inbox_messages import VoteReceived
from raft.consensus.storage.raft_log import RaftLog
from raft.encoding.refusals import Cause
from raft.interfaces import Transport
from raft.runtime import Deadline
from raft.status.findings import Finding, Kind
from raft.types import EntryID, ServerID

# These refusals pass by themselves, and may hide a longer log. A start can begin with a promise.
_BEFORE_LOG_COMPARISON = Cause.PROMISE, Cause.OLDER_TERM, Cause.ALREADY_VOTED
_LONGER_LOG = Cause.LONGER_LOG, Cause.LONGER_LOG_WITHOUT_DATA
# These voters show no data, and may be unable to lead.
_HARMLESS = Cause.UNFIT_DISK, Cause.LONGER_LOG_WITHOUT_DATA
# The longest wait for starting voters, in election timeouts. It must end, because a proxy may
# accept connections for a member that does not exist.
_START_TIMEOUTS = 60


def _proves_other_history(vote: VoteReceived) -> bool:
    """Return True if the voter knows an earlier disk of this server, or has another cluster id."""
    return vote.is_foreign or vote.cause == Cause.CANDIDATE_LOST_DISK


def _shows_data(vote: VoteReceived) -> bool:
    return _proves_other_history(vote) or vote.cause == Cause.LONGER_LOG


class FirstElection:
    """The refusals that an empty server has received. Main thread only, except for `describe`."""

    def __init__(
        self,
        context: NodeContext,
        raft_log: RaftLog,
        membership: Membership,
        recovered: EntryID | None,
    ) -> None:
        """`recovered` is the last entry of this server's latest recovery, if it has had one."""
        self._recovered = recovered
        self._context, self._raft_log, self._membership = context, raft_log, membership
        self._refusals: dict[ServerID, VoteReceived] = {}
        self._deadline: Deadline | None = None  # of the wait for silent voters
        self._start_deadline: Deadline | None = None  # of the wait for starting voters
        self._responsive = {context.config.local_id}  # the voters that answered the latest request
        self._awaited: list[ServerID] = []  # the starting voters that have been reported

    def is_pending(self) -> bool:
        """Return True if this server has only its bootstrap entry, or only its recovered state."""
        return self._is_empty() or self.is_recovered_end(self._raft_log.last())

    def is_recovered_end(self, last: EntryID) -> bool:
        """Return True if a log that ends at `last` has nothing since its recovery. Thread-safe."""
        return last == self._recovered

    def _is_empty(self) -> bool:
        return self._raft_log.last_index() == 1

    def record(self, vote: VoteReceived) -> None:
        """Record the outcome of a vote or pre-vote request, even if its round is over."""
        voter = vote.server_id
        if not self.is_pending() or not self._membership.latest.has_vote(voter):
            return
        if vote.members_index is None:
            self._responsive.discard(voter)
        else:
            self._responsive.add(voter)
            self._awaited = [each for each in self._awaited if each != voter]
        earlier = self._refusals.get(voter)
        if not self._is_empty():
            self._refusals.pop(voter, None)
            if vote.cause in _LONGER_LOG + _BEFORE_LOG_COMPARISON:
                self._refusals[voter] = vote
        elif vote.header is None and not vote.is_foreign:
            # A proof outlasts the connection, because a survivor must stop for its recovery.
            if earlier is not None and not _proves_other_history(earlier):
                del self._refusals[voter]
        elif vote.granted or vote.cause in _HARMLESS:
            self._refusals.pop(voter, None)
        else:
            self._refusals[voter] = vote
            if _shows_data(vote) and not (earlier is not None and _shows_data(earlier)):
                self._context.logger.warning("%s", self._describe_refusals())

    def accepts_majority(self, transport: Transport, *, has_all_responses: bool) -> bool:
        """Return True if the candidate may win with the majority that it has now.

        A survivor may respond later than the empty servers. The wait for it happens only once,
        because without pre-vote the voters would depose each candidate during its wait.
        """
        if self._refusals:
            return False
        if self._deadline is None:
            self._deadline = Deadline(self._context.runtime, self._context.config.election_timeout)
        has_waited = has_all_responses or self._deadline.is_over()
        return has_waited and not self._waits_for_start(transport)

    def _waits_for_start(self, transport: Transport) -> bool:
        """Return True if a silent voter accepts connections and has time left. Log each change."""
        # Silence alone is no evidence, because other transports show an absent member that way.
        is_listening = getattr(transport, "_is_listening", lambda _: False)
        silent = {each.id for each in self._membership.latest.voters()} - self._responsive
        starting = sorted(filter(is_listening, silent))
        if not starting:
            self._start_deadline = None
        elif self._start_deadline is None:
            self._start_deadline = Deadline(self._context.runtime, self._start_timeout())
        elif self._start_deadline.is_over():
            self._context.logger.warning(
                "no longer waiting for silent voters, which may have newer data voters=%s",
                ",".join(starting),
            )
            starting = []
        reported, self._awaited = self._awaited, starting
        if starting and starting != reported:
            self._context.logger.warning("%s", self._describe_wait())
        return bool(starting)

    def _start_timeout(self) -> float:
        return _START_TIMEOUTS * self._context.config.election_timeout

    def describe(self, last: EntryID) -> Finding | None:
        """Return what holds back the first election, if anything. `last` is the end of the log."""
        if last.index == 1:
            return self._describe_refusals() or self._describe_wait()
        return self._describe_wait() if self.is_recovered_end(last) else None

    def _describe_wait(self) -> Finding | None:
        own, awaited = self._context.config.local_id, " and ".join(self._awaited)
        if not awaited:
            return None
        return Finding(
            Kind.NO_LEADER,
            f"{own} delays the first election by up to {self._start_timeout():g} s for {awaited},"
            " which may be starting with newer data: connections are accepted, but not answered.",
            steps=[
                f"If that start takes longer, stop {own} until it has finished.",
                f"To go on without any data that may be there, stop {awaited}.",
            ],
            servers=[own],
        )

    def _describe_refusals(self) -> Finding | None:
        """Return the finding about voters that have data, or None if none is known."""
        voters = sorted(i for i, vote in self._refusals.copy().items() if _shows_data(vote))
        if not voters:
            return None
        return Finding(
            Kind.NO_LEADER,
            f"{self._context.config.local_id} is empty, and does not begin a new cluster, because"
            f" there is other data on {' and '.join(voters)}.",
            steps=[
                "If no leader appears, stop the empty servers, and call `recover_cluster` on"
                f" {' or '.join(voters)}, unless you already have.",
                "Then start the others with new folders, and add them instead of bootstrapping"
                " them.",
                "To give that data up instead, restart its server with a new folder.",
            ],
            servers=[self._context.config.local_id],
        )
