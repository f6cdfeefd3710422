"""The AppendEntries receiver (§5.3; thesis Figure 3.1), and the heartbeat fast path.

docs/design-rules.md describes how this module differs from hashicorp/raft: in how a follower
advances its commit index, truncates conflicting entries, installs snapshots, handles heartbeats and
verifies checksums.
"""

from collections.abc import Sequence
from functools import partial

from raft.consensus.configurations import configuration_of
from raft.consensus.core import Core
from raft.consensus.disk_loss import leader_records
from raft.consensus.disk_loss.lost_writes import is_in_effect, reject_leader
from raft.consensus.disk_loss.own_vote import wants_vote
from raft.consensus.restore.restoring_leader import record_announcement
from raft.errors import LogNotFoundError, RemoteError, StorageFailedError
from raft.messages import RPC, AppendEntriesRequest, AppendEntriesResponse, Request, ServerReport
from raft.metrics import timed
from raft.types import PROTOCOL_VERSION, Log, LogType, RaftState


def receive_heartbeat(core: Core, rpc: RPC) -> None:
    """Respond to a heartbeat on the transport's thread if it only updates the last contact time.

    Any other heartbeat, such as one that changes the term or leader, goes to the node's inbox.
    """
    request = rpc.command
    promise, promised_until = core.lease_promise.offer()
    if (
        isinstance(request, AppendEntriesRequest)
        # Other protocol versions take the normal path, which rejects them.
        and request.header.protocol_version == PROTOCOL_VERSION
        and not core.inbox.closed
        and core.state.try_record_heartbeat(
            request.term,
            request.header.id,
            request.header.address,
            core.runtime.monotonic(),
            promised_until,
            request.report,
        )
    ):
        last = core.raft_log.last_index()
        epoch = core.epochs.latest() if core.epochs.compared_term == request.term else 0
        record_announcement(core, request)
        rpc.respond(
            AppendEntriesResponse(
                core.header,
                request.term,
                last,
                True,
                promise=promise,
                epoch=epoch,
                wants_vote=wants_vote(core),
                report=core.hooks.exchange_reports(request.report),
            )
        )
    elif _is_stalled_before_term(core, request):
        rpc.respond(None, StorageFailedError(f"a write to the disk of {core.local_id} has stalled"))
    else:
        core.inbox.deliver(rpc)


def _is_stalled_before_term(core: Core, request: Request) -> bool:
    """Return True if this follower cannot store a heartbeat's term, and so would never answer.

    To consensus, a refusal is the same as silence. But it tells the operator where to look.
    """
    is_newer = isinstance(request, AppendEntriesRequest) and request.term > core.state.term
    return is_newer and core.state.role is RaftState.FOLLOWER and core.disk.is_stalled()


def receive_append_entries(core: Core, rpc: RPC, request: AppendEntriesRequest) -> None:
    """Handle an AppendEntries RPC. The numbers are those of the paper's Figure 2."""
    if request.term < core.state.term:  # 1. Reject a leader from an earlier term (§5.1).
        rpc.respond(AppendEntriesResponse(core.header, core.state.term, core.raft_log.last_index()))
        return
    if (error := core.storage_error) is not None:
        rpc.respond(None, StorageFailedError(f"the disk of {core.local_id} failed: {error}"))
        return
    is_heartbeat = request.is_heartbeat()
    report = _follow(core, rpc, request, is_heartbeat)
    leader_records.take_records(core, request)

    # 2. Reject the entries unless the log has the one before them (§5.3).
    has_previous = _matches_previous_entry(core, request)
    leader_records.raise_commit_floor(core, request, has_previous)
    if not has_previous:
        core.logger.debug("refusing entries prev_index=%d", request.prev_log_index)
        last = core.raft_log.last_index()
        rpc.respond(
            AppendEntriesResponse(
                core.header, request.term, last, no_retry_backoff=True, report=report
            )
        )
        return

    # 3 and 4. Replace conflicting entries, and store the new ones durably.
    commit = min(request.leader_commit, request.prev_log_index + len(request.entries))
    if request.entries and (logs := _new_entries(core, request)):
        _store_entries(core, logs, commit)
    if not is_heartbeat:
        core.mark_configuration()
    leader_records.store_admission(core, request)

    # 5. Commit, but only entries that this request has shown to match the leader's log.
    if commit > core.state.commit_index:
        apply = timed(core.metrics, "raft.rpc.appendEntries.processLogs", _apply_committed)
        apply(core, rpc, commit)
    elif request.entries:  # the commit index can be ahead of this log, so they may be committed
        core.fsm.commit(core.state.commit_index)
    leader_records.clear_commit_floor(core, request, commit)

    core.state.last_contact = core.runtime.monotonic()
    last = core.raft_log.last_index()
    rpc.respond(
        AppendEntriesResponse(
            core.header, request.term, last, True, has_news=core.has_news, report=report
        )
    )


def _follow(
    core: Core, rpc: RPC, request: AppendEntriesRequest, is_heartbeat: bool
) -> ServerReport | None:
    """Accept the sender as the leader of its term (§5.2). Return the report, if it asks for one."""
    if request.term > core.state.term or core.state.role is not RaftState.FOLLOWER:
        core.become_follower(request.term)
    if is_heartbeat:
        record_announcement(core, request)
    else:
        _learn_from_leader(core, request)
    core.follow_leader(request.header, request.report)
    if write := core.lease_promise.update_duration():
        core.write("promise", write)
    if not is_heartbeat:
        core.adopt_cluster_id(rpc)
    return core.hooks.exchange_reports(request.report) if is_heartbeat or request.report else None


def _apply_committed(core: Core, rpc: RPC, commit: int) -> None:
    """Advance the commit index. If this thread will send the response, wake the FSM after that."""
    defer = rpc.defer if core.inbox.role_lock.is_held_inline else None
    if defer is not None:
        defer(core.fsm.wake)
    core.apply_committed(commit, wake=defer is None)


def _matches_previous_entry(core: Core, request: AppendEntriesRequest) -> bool:
    """Return True if the log has the entry preceding the new ones (the consistency check, §5.3)."""
    index, term = request.prev_log_index, request.prev_log_term
    unsettled = core.pending_restore.meta
    if unsettled is not None and index < unsettled.index:
        # An uncommitted snapshot from `Raft.restore` has replaced the entries before it. Only
        # another snapshot can undo that, so reject these entries even if the leader's log starts at
        # index 1.
        return False
    try:
        own_term = core.raft_log.term_at(index)
    except LogNotFoundError:
        # A compacted entry is committed, so it must match. An index beyond the end of the log does
        # not match.
        return index <= core.raft_log.snapshot_boundary().index
    if own_term == term:
        return True
    _reject_committed_conflict(core, request, index)
    return False


def _reject_committed_conflict(core: Core, request: AppendEntriesRequest, index: int) -> None:
    """Raise `CommittedConflictError` if the leader's conflicting entry is committed here."""
    if is_in_effect(core, index):
        reject_leader(core, request, index)


def _new_entries(core: Core, request: AppendEntriesRequest) -> Sequence[Log]:
    """Return the request's entries, starting at the first that is missing or conflicts locally.

    Matching entries are left in place. If they were deleted and rewritten, a crash in between could
    lose entries that this node has already acknowledged.
    """
    if request.entries[0].index > core.raft_log.last_index():
        return _verify_checksums(request.entries)  # the usual case, which needs no failed lookup
    boundary = core.raft_log.snapshot_boundary().index
    for position, log in enumerate(request.entries):
        if log.index < boundary:
            continue  # this entry is already covered by the snapshot
        try:
            own_term = core.raft_log.term_at(log.index)
        except LogNotFoundError:
            return _verify_checksums(request.entries[position:])
        if own_term != log.term:
            _reject_committed_conflict(core, request, log.index)
            core.logger.info("truncating conflicting suffix first=%d", log.index)
            return _verify_checksums(request.entries[position:])
    return ()


def _verify_checksums(logs: Sequence[Log]) -> Sequence[Log]:
    """Verify the entries' checksums, and return the entries. Raise `RemoteError` on a mismatch.

    A hashicorp/raft leader sends no checksums, so missing ones are computed here.
    """
    is_sealed = True
    for log in logs:
        if not log.checksum:
            is_sealed = False
        elif not log.is_intact():
            raise RemoteError(f"entry {log.index} was corrupted in transit: checksum mismatch")
    return logs if is_sealed else [log.sealed() for log in logs]


def _store_entries(core: Core, logs: Sequence[Log], commit: int) -> None:
    """Durably replace the log from the first new entry onward, and update the membership."""
    first = logs[0].index
    if kept := core.raft_log.salvageable_entries(logs[-1]):
        logs = [*logs, *kept]
    command = LogType.COMMAND  # fast path: almost all entries are commands
    configurations = [
        (log, configuration)
        for log in logs
        if log.type is not command and (configuration := configuration_of(log)) is not None
    ]
    members = core.membership
    if first <= core.hard_state.log_end.index:
        core.save_hard_state(core.hard_state, keeps_log=False)
    write = timed(core.metrics, "raft.rpc.appendEntries.storeLogs", core.write)
    write("entries", partial(core.raft_log.replace_suffix, first, logs, commit))
    if core.hooks.is_standby():  # otherwise the FSM thread counts the entries, as it applies them
        core.fsm.size_index.add(sum(log.size() for log in logs), logs[-1].index)
    if first <= members.latest_index:
        core.incarnations.truncate(max(first, members.committed_index + 1))
        members.truncate(first)
    for log, configuration in configurations:
        # A configuration that was committed before it reached this node's disk may be received
        # again. It is already in effect, so it is skipped.
        if log.index > members.committed_index:
            members.append(log.index, configuration)
            core.incarnations.adopt_pins(log, core.header)
    core.corruption.clear_if_repaired()
    core.publish_log()


def _learn_from_leader(core: Core, request: AppendEntriesRequest) -> None:
    """Note how far this server is behind. Call this before the leader is published."""
    if request.records:
        core.incarnations.proof.compare(request.records, core.header)
    if index := max(request.leader_commit, request.prev_log_index):  # a `VoterProbe` names none
        core.replication_lag.observe(index)
        core.hooks.on_leader_commit(request.leader_commit)
