"""The receivers of RequestVote, RequestPreVote and TimeoutNow (§5.2, §5.4.1; thesis 3.10, 9.6)."""

from dataclasses import replace

from raft.consensus.core import Core
from raft.consensus.disk_loss import votes
from raft.consensus.sender_check import is_trusted_sender
from raft.consensus.state import HardState, load_committed_configuration
from raft.encoding.refusals import Cause, Refusal
from raft.errors import LogCorruptError, LogNotFoundError, NotLeaderError, RemoteError, TooOldError
from raft.messages import (
    RPC,
    KnownVoters,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    ServerReport,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from raft.types import NO_INDEX, NO_TERM, EntryID, RaftState, ServerID

_FIRST_NOOP_INDEX = 2  # the first leader's no-op follows the bootstrap entry

_Request = RequestVoteRequest | RequestPreVoteRequest


def receive_request_vote(core: Core, rpc: RPC, request: RequestVoteRequest) -> None:
    """Handle a RequestVote RPC. A granted vote is durable before the response is sent.

    The vote is granted if all of these conditions hold, checked in this order:

    1. The candidate has an id, and has not lost its data since a leader last admitted it. It is a
       known voter, unless this server has long been without a leader (`is_trusted_sender`), and
       lacks nothing that the candidate remembers of it.
    2. This server's disk is healthy.
    3. This server knows no other leader (thesis 4.2.3), and no promise that it made for lease reads
       forbids the vote. A leadership transfer is exempt from both (thesis 3.10).
    4. The candidate's term is not older than this server's (§5.1), and this server has not voted
       for another candidate in that term (§5.2).
    5. The candidate's log is at least as up-to-date as this server's (§5.4.1). If this server has
       lost entries to corruption, its log is compared as it was before the loss.
       `_has_all_committed_entries` makes an exception for a cluster of two voters.
    6. The candidate's log reaches every index that this server knows to be committed, including
       those that it has only heard of from leaders (`CommitFloor`).

    `Role.check_sender` in `consensus/role.py` has already rejected invalid requests.
    """
    core.emit(request)
    records = votes.exchange_records(core, request)
    refusal = (
        _candidate_rejection(core, request)
        or (None if request.leadership_transfer else _known_leader_rejection(core, request))
        or _older_term_rejection(core, request)
    )
    if refusal is None:
        refusal = _already_voted_rejection(core, request) or _log_rejection(core, request)
        if request.term > core.state.term:
            # The new term and the vote are stored atomically, in one record.
            core.become_follower(request.term, request if refusal is None else None)
    reason, cause, leader = refusal or Refusal()
    if is_granted := refusal is None:
        if core.hard_state.voted_for != request.header.id:  # otherwise the vote is already stored
            core.save_hard_state(HardState.voting_for(request))
        core.state.last_contact = core.runtime.monotonic()
        core.logger.info("vote granted candidate=%s", request.header.id)
    else:
        # Any peer can request a vote, so rejections are logged at a limited rate.
        log = core.logger.info if core.rpc_log_throttle.allow() else core.logger.debug
        log("vote refused candidate=%s reason=%s", request.header.id, reason)
    rpc.respond(
        RequestVoteResponse(
            core.header,
            core.state.term,
            is_granted,
            reason,
            records,
            core.epochs.is_rolled_back,
            cause,
            leader,
            core.report.program,
        )
    )


def receive_request_pre_vote(core: Core, rpc: RPC, request: RequestPreVoteRequest) -> None:
    """Handle a RequestPreVote RPC: report whether the candidate could get this server's vote.

    A pre-vote changes neither the term nor the vote, and does not reset the election timer.
    """
    core.emit(request)
    records = votes.exchange_records(core, request)
    refusal = (
        _candidate_rejection(core, request)
        or _known_leader_rejection(core, request)
        or _older_term_rejection(core, request)
        or _log_rejection(core, request)
        or _recent_vote_rejection(core, request)
    )
    if refusal is not None:
        reason, cause, leader = refusal
        core.logger.debug("pre-vote refused candidate=%s reason=%s", request.header.id, reason)
        response = RequestPreVoteResponse(
            core.header, core.state.term, reason=reason, cause=cause, leader=leader
        )
    else:
        term = max(request.term, core.state.term)
        response = RequestPreVoteResponse(core.header, term, granted=True)
    # Include the voter list in the response. `raft recover` uses it to find out whether a peer
    # knows a newer configuration (`service/peer_probe.py`).
    members = core.membership
    if members.may_lead(core.local_id) and core.corruption.is_intact():
        voters = KnownVoters(members.latest_index, members.eligible_leaders())
        response = replace(response, voters=voters, committed=members.committed_index)
    rpc.respond(replace(response, records=records, is_rolled_back=core.epochs.is_rolled_back))


def receive_timeout_now(core: Core, rpc: RPC, request: TimeoutNowRequest) -> None:
    """Handle a TimeoutNow RPC: start an election at once for a leadership transfer (thesis 3.10).

    Reject the request unless it comes from the current leader and this node is able to lead.
    """
    leader_id = core.state.leader[1] or _departed_leader(core, request)
    if not leader_id or request.header.id != leader_id:
        raise RemoteError(
            f"{request.header.id} cannot transfer leadership: {core.local_id} does not recognize"
            " it as the leader"
        )
    if request.ended_term not in (NO_TERM, core.state.term):
        raise RemoteError(
            f"the leadership transfer from {request.header.id} is for term {request.ended_term},"
            f" but {core.local_id} is in term {core.state.term}"
        )
    has_vote = core.membership.latest.has_vote(core.local_id)
    report = request.report or ServerReport()
    needs_fsm = not core.hooks.may_succeed_without_fsm(report)
    reason = reason_not_to_lead(core, needs_fsm=needs_fsm) if has_vote else "it has no vote"
    if reason:
        rpc.respond(None, NotLeaderError(f"{core.local_id} cannot campaign: {reason}"))
        return
    core.logger.info(
        "received leadership transfer request, starting election by=%s", request.header.id
    )
    core.state.record_event(f"{leader_id} hands leadership to {core.local_id}")
    core.elections.transfer_candidacy = True
    core.set_leader("", "")  # first, so that no heartbeat can replace the report
    core.state.leader_report = report  # the former leader may stop before it answers the next
    core.become(RaftState.CANDIDATE)
    rpc.respond(TimeoutNowResponse(core.header))


def _departed_leader(core: Core, request: TimeoutNowRequest) -> ServerID:
    """Return the id of this term's leader if it has lost its vote, or else ""."""
    former = core.state.leader_header.id
    is_current = core.state.role is RaftState.FOLLOWER and request.ended_term == core.state.term
    return former if is_current and not core.membership.may_lead(former) else ""


def reason_not_to_campaign(core: Core) -> str | None:
    """Return the reason why this node must not stand for election, or None if it may.

    A node whose state machine has failed still has a sound log. If that log keeps the others from
    being elected, the node campaigns in order to pass it on.
    """
    seconds = core.state.leaderless_seconds()
    is_blocking = core.elections.is_blocking_election(seconds)
    is_blocking |= core.hooks.may_campaign_without_fsm(seconds)
    return reason_not_to_lead(core, needs_fsm=not is_blocking)


def reason_not_to_lead(core: Core, *, needs_fsm: bool = True) -> str | None:
    """Return the reason why this node must not become leader, or None if it may."""
    if core.storage_error is not None or not core.disk.is_healthy():
        return "its disk has failed or stalled"
    if not core.corruption.is_intact():
        return "its log is damaged"
    if core.epochs.is_rolled_back:
        return "its data is an older copy"
    floor = core.commit_floor
    if floor.is_catching_up() or (core.is_alone() and floor.is_before_first_leader()):
        return "it has yet to get entries that are committed"
    if needs_fsm and core.hooks.is_standby():
        return "it stands by"
    failure = core.fsm.restores.failure  # read once: the FSM thread may clear it
    if needs_fsm and isinstance(failure, TooOldError):
        is_wrong = failure.is_wrong_machine
        return "it runs the wrong state machine" if is_wrong else "its program is too old"
    if needs_fsm and failure is not None:
        return "its state machine could not restore a snapshot"
    return None


def is_up_to_date(own: EntryID, candidate: EntryID) -> bool:
    """Return True if the candidate's log is at least as up-to-date as this server's.

    This is the election restriction (§5.4.1). Logs are compared by the term of their last entry,
    then by their length.
    """
    return candidate >= own


def _candidate_rejection(core: Core, request: _Request) -> Refusal | None:
    """Return a reason to ignore a non-member or a wiped server, or any server if our disk is unfit.

    The candidate's term is then not adopted.
    """
    candidate = request.header
    if not candidate.id:
        return Refusal("candidate names no id")  # a vote is recorded by candidate id
    member = core.membership.latest.server(candidate.id)
    is_elsewhere = member is not None and candidate.address not in ("", member.address)
    if is_elsewhere or (member is None and core.membership.latest.servers):
        core.elections.non_member_candidate = candidate, core.runtime.monotonic()
    # Voters of both the latest and the committed configuration are accepted, because the latest one
    # may still be truncated (thesis 4.1).
    #
    # A former voter is rejected here even if its term is newer. A leader learns of that term from
    # the responses to its own RPCs instead.
    if not is_trusted_sender(core, candidate.id):
        return Refusal("not a voter in the configuration", Cause.NOT_A_VOTER)
    if refusal := votes.lost_disk_rejection(core, request, member if is_elsewhere else None):
        return refusal
    if core.storage_error is not None or not core.disk.is_healthy():
        return Refusal("disk is not fit", Cause.UNFIT_DISK)
    return None


def _known_leader_rejection(core: Core, request: _Request) -> Refusal | None:
    """Return a reason not to disrupt the current leader (thesis 4.2.3), or None.

    A request from that leader itself is allowed, because it shows that the leader has stepped down.
    """
    _, leader_id = core.state.leader
    if leader_id and request.header.id != leader_id:
        return Refusal(f"leader {leader_id} is known", Cause.KNOWN_LEADER, leader_id)
    if core.lease_promise.forbids_vote_for(request.header.id):
        return Refusal("it has promised a leader to elect nobody else yet", Cause.PROMISE)
    return None


def _older_term_rejection(core: Core, request: _Request) -> Refusal | None:
    return Refusal("older term", Cause.OLDER_TERM) if request.term < core.state.term else None


def _already_voted_rejection(core: Core, request: RequestVoteRequest) -> Refusal | None:
    """Return a rejection reason if this server has already voted in the term (§5.2), or None.

    A repeat of the same request is allowed. Each request carries a random nonce, and a candidate
    uses one nonce per term. A different nonce under the same id therefore comes from a clone of
    that candidate.
    """
    record = core.hard_state
    is_repeated = record.voted_for == request.header.id and record.nonce in (0, request.nonce)
    if record.voted_for and record.term == request.term and not is_repeated:
        return Refusal(f"voted for {record.voted_for} in this term", Cause.ALREADY_VOTED)
    return None


def _recent_vote_rejection(core: Core, request: RequestPreVoteRequest) -> Refusal | None:
    """Return a reason to refuse a pre-vote for a term in which this server has just voted.

    Such requests pile up while a slow disk stores the vote, and granting them would split it. The
    refusal must end, because a candidate does not learn of the term from it.
    """
    record, age = core.hard_state, core.runtime.monotonic() - core.elections.vote_stored_at
    is_taken = record.term == request.term and record.voted_for not in ("", request.header.id)
    if is_taken and age < core.config.election_timeout:
        return Refusal(f"voted for {record.voted_for} in this term", Cause.ALREADY_VOTED)
    return None


def _has_all_committed_entries(core: Core, request: _Request) -> bool:
    """Return True if this server's log is corrupt, but the candidate has all committed entries.

    The candidate may then get the vote even if its log is shorter than this server's was.

    If the two servers are the only voters, every quorum includes both, so the candidate has every
    committed entry. This requires that neither server knows of a later configuration. The
    corruption could hide a configuration entry under which this server has committed without the
    candidate, so the indexes in the stable store are checked too. An older store may
    have only that of the committed configuration.
    """
    members, candidate = core.membership, request.header.id
    return (
        not core.corruption.is_intact()
        and {server.id for server in members.latest.voters()} == {core.local_id, candidate}
        and NO_INDEX < request.members_index == members.latest_index
        and members.latest_index >= core.corruption.configuration_mark
        and members.latest_index >= load_committed_configuration(core.stable)
        and _has_same_configuration(core, request)
    )


def _has_same_configuration(core: Core, request: _Request) -> bool:
    """Return False if the candidate's entry at the index of a pair's configuration may be older.

    A deposed leader may have appended another configuration there, and lack earlier entries that a
    third voter has helped to commit.
    """
    members = core.membership
    if members.is_stable():
        return True  # it could commit only once both voters had stored it
    try:
        return request.last_log_term >= core.raft_log.term_at(members.latest_index)
    except LogNotFoundError, LogCorruptError:
        return False


def _log_rejection(core: Core, request: _Request) -> Refusal | None:
    own, last = (
        core.corruption.last_entry_for_voting(),
        EntryID(request.last_log_term, request.last_log_index),
    )
    if not is_up_to_date(own, last) and not _has_all_committed_entries(core, request):
        core.elections.record_shorter_log(core.state.leaderless_seconds())
        cause = (
            Cause.LONGER_LOG_WITHOUT_DATA if own.index == _FIRST_NOOP_INDEX else Cause.LONGER_LOG
        )
        return Refusal(f"log ends earlier than ours at term {own.term} index {own.index}", cause)
    # Every leader has all entries that were committed before its term (§5.4), and appends its own
    # after them. So if a log has a later term but ends before the commit index, it was written by a
    # leader that no quorum elected.
    if last.index < core.known_committed_index():
        return Refusal(f"log ends before index {core.known_committed_index()}, which is committed")
    reason = core.commit_floor.rejection_reason(last)
    return Refusal(reason) if reason else None
