"""Disk-loss detection in elections: whom a voter refuses, and whose vote a candidate ignores."""

from raft.consensus.core import Core
from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.disk_loss.rollback_check import check_for_rollback, reveals_rollback
from raft.consensus.inbox_messages import VoteReceived
from raft.consensus.sender_check import is_known_voter
from raft.encoding.refusals import DISK_LOSS_REASON, Cause, Refusal
from raft.messages import IncarnationRecord, RequestPreVoteRequest, RequestVoteRequest
from raft.types import RaftState, Server, ServerID

_Request = RequestVoteRequest | RequestPreVoteRequest


def exchange_records(core: Core, request: _Request) -> tuple[IncarnationRecord, ...]:
    """Exchange with a candidate what each server remembers about the other's data directory.

    Check the candidate's record of this server for evidence that this server's disk was rolled
    back. Return this server's record of the candidate, so that the candidate can do the same, and
    the leaders' record of this server (see `ReadmissionProof`).

    Records from non-members are ignored, because they could disqualify any server's vote. A leader
    ignores all records, and checks them only after it has stepped down.
    """
    if is_known_voter(core, request.header.id) and core.state.role is not RaftState.LEADER:
        check_for_rollback(core, request.records)
    return core.incarnations.records_for_election(request.header.id, core.header)


def lost_disk_rejection(core: Core, request: _Request, namesake: Server | None) -> Refusal | None:
    """Return a reason to ignore a candidate because it or this server has lost data, or None.

    `namesake` is the member with the candidate's id, if that member has another address.
    """
    candidate = request.header
    # An old copy does not know the voters that were added after it was taken. Their records cannot
    # mark it, because one leftover server would then disqualify a cluster that was restored.
    if reveals_rollback(core, request.records) and not is_known_voter(core, candidate.id):
        return Refusal(
            f"{core.local_id} runs on an old copy of its data, from before the candidate joined"
        )
    verdict = core.incarnations.verdict(candidate.id, candidate.incarnation)
    if verdict is IncarnationVerdict.ANOTHER and not core.incarnations.was_readmitted(
        candidate.id, candidate.incarnation, request.records
    ):
        # The candidate has lost its data, or has contradicted a committed entry as a leader.
        reason = f"candidate has {DISK_LOSS_REASON}"
        # If a member with this id has another address, do not report the id as having lost its
        # data. The report would blame the real member, and not this candidate.
        if namesake is not None:
            reason += (
                f". The cluster has {namesake.id} at {namesake.address}: if that is another"
                " machine, stop this one"
            )
        else:
            core.incarnations.report_excluded_voter(candidate.id, candidate.incarnation)
        return Refusal(reason, Cause.CANDIDATE_LOST_DISK)
    return None


def identify_voter(
    core: Core, vote: VoteReceived, refusals: dict[ServerID, Refusal]
) -> IncarnationVerdict | None:
    """Check the voter's data directory. Return None to ignore both its vote and its term.

    That is the case if the voter has lost its data. The round's `refusals` then record that.
    """
    incarnations = core.incarnations
    if vote.header and not vote.pre_vote and core.membership.latest.has_vote(vote.server_id):
        core.elections.votes[vote.server_id] = core.state.term, vote
    check_for_rollback(core, vote.incarnation_records)
    verdict = incarnations.verdict(vote.server_id, vote.incarnation)
    # A voter that was rebuilt without this server's knowledge refuses it like any other voter.
    # Its vote would not count, because only a leader may replace this server's record.
    is_ordinary_refusal = not vote.granted and incarnations.was_readmitted(
        vote.server_id, vote.incarnation, vote.incarnation_records
    )
    if verdict is IncarnationVerdict.ANOTHER and not is_ordinary_refusal:
        incarnations.report_excluded_voter(vote.server_id, vote.incarnation)
        refusals[vote.server_id] = Refusal(DISK_LOSS_REASON, Cause.VOTER_LOST_DISK)
        if not vote.is_rolled_back or incarnations.is_distrusted(vote.server_id):
            return None
    return verdict
