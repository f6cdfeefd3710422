"""The follower's side of disk-loss detection: what it checks and stores during AppendEntries."""

from contextlib import suppress

from raft.consensus.core import Core
from raft.consensus.disk_loss.lost_writes import check_leader_history
from raft.consensus.disk_loss.rollback_check import check_for_rollback
from raft.consensus.sender_check import is_known_voter
from raft.errors import LogNotFoundError
from raft.messages import AppendEntriesRequest
from raft.types import NO_ENTRY


def take_records(core: Core, request: AppendEntriesRequest) -> None:
    """Take over the leader's incarnation records, and check its history."""
    # Incarnation records say which data directory of each voter may count toward a quorum. Accept
    # them only from known voters. Otherwise a non-member that is accepted as leader could
    # permanently disqualify any server's vote.
    if request.records and is_known_voter(core, request.header.id):
        check_for_rollback(core, request.records)
        core.epochs.compared_term = request.term
        core.incarnations.proof.offer(request.records, core.header)
        leader, matched = request.header.id, _matched_index(core, request)
        if write := core.incarnations.prepare_merge(
            request.records, leader=leader, matched=matched
        ):
            core.write("incarnations", write)
    check_leader_history(core, request)


def _matched_index(core: Core, request: AppendEntriesRequest) -> int:
    """Return an index up to which the log is known to match the leader's, before any change."""
    committed = core.membership.committed_index
    with suppress(LogNotFoundError):
        if core.raft_log.term_at(request.prev_log_index) == request.prev_log_term:
            return max(committed, request.prev_log_index)
    return committed


def store_admission(core: Core, request: AppendEntriesRequest) -> None:
    """Store the leader's admission of this data directory, once the log has come far enough."""
    if core.incarnations.proof.offered is not None and (
        write := core.incarnations.prepare_admission(request.prev_log_index + len(request.entries))
    ):
        core.write("incarnations", write)


def raise_commit_floor(core: Core, request: AppendEntriesRequest, has_previous: bool) -> None:
    """Remember that the leader has committed entries which this log lacks."""
    is_behind = request.leader_commit > request.prev_log_index + len(request.entries)
    if (is_behind or not has_previous) and (write := core.commit_floor.observe_request(request)):
        core.write("committed as told", write)


def clear_commit_floor(core: Core, request: AppendEntriesRequest, commit: int) -> None:
    """Forget the floor once the log contains every entry that was committed before this term.

    That holds as soon as the log has a committed entry of this term (§5.4.2).
    """
    if core.commit_floor.floor != NO_ENTRY and commit == request.leader_commit:
        entry = core.raft_log.cached(commit)
        if entry is not None and entry.term == request.term:
            core.commit_floor.clear(core.write)
