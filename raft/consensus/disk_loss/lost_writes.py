"""Keeps committed entries that a leader lacks, and reports their loss.

A leader lacks committed entries only if a disk was rolled back and no server noticed. A follower
that has such entries first saves them to a file. If its state machine or snapshot already contains
them, it then rejects the leader. Otherwise it follows the leader, which replaces the entries.
It also rejects the leader if the entries change the membership, or if it has no `FileSnapshotStore`
and so no place for the file. Neither a restore nor a recovery removes the file.

Main thread only, unless a function says otherwise.
"""

import json
from collections.abc import Iterator
from functools import partial
from typing import NoReturn

from raft.consensus.core import Core
from raft.consensus.disk_loss.commit_history import (
    Conflict,
    TermRanges,
    find_conflict,
    range_at,
    ranges_of,
)
from raft.errors import CommittedConflictError, LogNotFoundError, describe_error
from raft.messages import AppendEntriesRequest, InstallSnapshotRequest
from raft.status.findings import Finding, Kind
from raft.types import NO_INDEX, EntryID, Log, ServerID

_MAX_FILES_NAMED = 3  # a report must fit into a heartbeat


def check_leader_history(
    core: Core, request: AppendEntriesRequest | InstallSnapshotRequest
) -> None:
    """Save the committed entries that the request's sender lacks, before they can be replaced.

    Raises `CommittedConflictError` if this server cannot follow that leader, or cannot save them.
    """
    conflict = _find_conflict_with(core, request)
    if conflict is None:
        return
    last_held = _last_committed_in_log(core)
    is_held = last_held >= conflict.first_lost
    if is_in_effect(core, conflict.first_lost) or (is_held and not _can_discard(core, conflict)):
        reject_leader(core, request, conflict.first_lost)
    if is_held:
        is_probe = isinstance(request, AppendEntriesRequest) and not request.entries
        if is_probe and not conflict.reuses_term:
            return  # nothing is replaced yet, and the entries will show where exactly the logs part
        if not _save(core, conflict, last_held):
            raise CommittedConflictError(" ".join(map(str, describe_lost_writes(core))))
        if conflict.reuses_term:  # replication would take these entries for the leader's own
            core.truncate_log(conflict.first_lost)
    core.commit_history.forget_after(conflict.last_shared)
    core.write("commit record", core.commit_history.store_durably)


def _can_discard(core: Core, conflict: Conflict) -> bool:
    """Return True if this server can save the lost entries, and then get rid of all of them."""
    is_exact = conflict.last_shared + 1 == conflict.first_lost and core.corruption.is_intact()
    return core.commit_history.files is not None and (is_exact or not conflict.reuses_term)


def is_in_effect(core: Core, index: int) -> bool:
    """Return True if this process treats the entry at `index` as committed, and cannot undo that.

    A configuration entry also counts as committed if a later one follows it, because membership
    changes are made one at a time (thesis 4.1).
    """
    return index <= max(core.known_committed_index(), core.membership.committed_index)


def _find_conflict_with(
    core: Core, request: AppendEntriesRequest | InstallSnapshotRequest
) -> Conflict | None:
    """Compare the committed entries with everything that a request shows of its sender's log."""
    history = core.commit_history
    shown: TermRanges
    if isinstance(request, InstallSnapshotRequest):
        shown = range_at(EntryID(request.last_log_term, request.last_log_index))
    elif request.term_ranges or not history.ends_by(request.prev_log_term, request.prev_log_index):
        previous = EntryID(request.prev_log_term, request.prev_log_index)
        shown = range_at(previous) + ranges_of(request.entries)
    else:
        return None
    return find_conflict(history.ranges(), request.term_ranges + shown)


def reject_leader(
    core: Core, request: AppendEntriesRequest | InstallSnapshotRequest, index: int
) -> NoReturn:
    """Stop following a leader that lacks the committed entry at `index`, and save what it lacks.

    This server keeps running. If servers halted instead, one leader with a wrong log could stop all
    of them. Raises `CommittedConflictError`.
    """
    leader = request.header.id
    conflict = _find_conflict_with(core, request)
    if conflict is None or conflict.first_lost > index:
        conflict = Conflict(index, min(conflict.last_shared, index - 1) if conflict else NO_INDEX)
    core.write("incarnations", core.incarnations.distrust(leader))
    core.set_leader("", "")
    # The commit index that leaders have reported (the commit floor) may have come from this leader,
    # so it cannot be trusted either.
    core.commit_floor.clear(core.write)
    core.incarnations.report_excluded_voter(leader, request.header.incarnation)
    if _has_only_recovered_state(core):  # a snapshot, so there are no entries to save
        core.logger.error("leader lacks part of the recovered state index=%d", index)
    else:
        last_committed = max(index, core.known_committed_index(), _last_committed_in_log(core))
        _save(core, conflict, last_committed)
    raise CommittedConflictError(
        f"entry {index} is committed on {core.local_id}, but leader {leader} lacks it."
        f" {' '.join(map(str, describe_lost_writes(core)))}"
    )


def _has_only_recovered_state(core: Core) -> bool:
    """Return True if this server has received no entry since its recovery. Thread-safe.

    A recovery treats the whole log as committed, so a conflict with it does not prove a loss.
    """
    return core.first_election.is_recovered_end(core.state.published().last_log)


def _last_committed_in_log(core: Core) -> int:
    """Return the last index at which the log has an entry that is known to be committed.

    The commit record alone does not show that, because it may be older than the log.
    """
    ranges, end = core.commit_history.ranges(), core.raft_log.last_index()
    if ranges and not core.corruption.is_intact():
        return ranges[-1].last  # the entries after a corrupt one are still in the store
    for each in reversed(ranges):
        index = min(each.last, end)
        try:
            if core.raft_log.term_at(index) == each.term:
                return index
        except LogNotFoundError:
            continue
    return NO_INDEX


def _save(core: Core, conflict: Conflict, last_committed: int) -> bool:
    """Write the entries that the leader may lack to a file. Return True if that is durable."""
    history = core.commit_history
    files, name = history.files, f"{conflict.first_lost}-{last_committed}"
    path, error = "", "its snapshot store cannot keep files" if files is None else ""

    def save() -> None:
        nonlocal path, error
        logs = core.hooks.scan_lost_entries(conflict.last_shared + 1)
        lines = (_encode(log, _status(log, conflict, last_committed), *more) for log, *more in logs)
        try:
            path = "" if files is None else files.save_lost_entries(name, lines)
        except Exception as exc:  # noqa: BLE001 - reported; the log's own disk may be healthy
            error = describe_error(exc)

    core.write("lost entries", save)
    is_new_error = error != history.save_error
    history.on_save_ended(error)
    if not error:
        core.logger.error("leader lacks committed entries indexes=%s saved_in=%s", name, path)
    elif is_new_error:
        core.logger.error(
            "leader lacks committed entries, which stay in the log because they cannot be saved"
            " indexes=%s error=%s",
            name,
            error,
        )
    return not error


def _status(log: Log, conflict: Conflict, last_committed: int) -> str:
    if not log.is_intact():
        return "corrupt"
    if log.index < conflict.first_lost:
        return "maybe_lost"
    return "lost" if log.index <= last_committed else "maybe_committed"


def _encode(log: Log, status: str, kind: str, operation_id: str) -> bytes:
    """Return one line of a file of lost entries.

    `data` and `text` are the command in hex and as text, and `appended_at` is in nanoseconds since
    1970. `scan_with_types` describes `type`. The `status` is one of these:

    - `lost`: the entry was committed, and the leader lacked it.
    - `maybe_committed`: the leader lacked it, but it may not have been committed.
    - `maybe_lost`: it was committed, but the leader may have it.
    - `corrupt`: its checksum is wrong.
    """
    fields = {
        "index": log.index,
        "term": log.term,
        "status": status,
        "type": kind,
        "appended_at": log.appended_at,
        "text": log.data.decode(errors="replace"),
        "data": log.data.hex(),
        "extensions": log.extensions.hex(),
        "operation_id": operation_id,
    }
    return json.dumps(fields).encode() + b"\n"


def describe_lost_writes(core: Core) -> Iterator[Finding]:
    """Yield the findings about committed entries that a leader lacked. Thread-safe and lock-free.

    They name this server, because leaders pass them on.
    """
    history, own = core.commit_history, core.local_id
    files, rejected = history.saved_files(), _rejected_leaders(core)
    lost = (
        f"Acknowledged writes are lost: a leader lacked entries that were committed on {own}, so a"
        " disk was probably rolled back."
    )
    finding = partial(Finding, Kind.LOST_WRITES, servers=[own], cause=f"lost writes of {own}")
    if files:
        more = ", ..." if len(files) > _MAX_FILES_NAMED else ""
        yield finding(
            f"{lost} {own} saved them in {', '.join(files[:_MAX_FILES_NAMED])}{more}.",
            steps=[
                "Repeat the writes that you need, and then move the file out of that folder (`raft"
                " help backup`).",
                "If it lacks some, they were only in a snapshot, as after a recovery: keep the"
                " folder.",
            ],
        )
    if history.save_error:
        yield finding(
            f"{lost} {own} cannot save them: {history.save_error}. So it keeps them in its log,"
            " and accepts no entries from that leader.",
            steps=["Keep its data directory (`raft help backup`)."],
        )
    if rejected:
        reason = f"whose log conflicts with entries committed on {own}"
        if _has_only_recovered_state(core):
            reason = (
                f"whose log lacks part of the recovered state of {own}. That part may or may not"
                " include acknowledged writes"
            )
        yield finding(
            f"{own} does not follow {' or '.join(rejected)}, {reason}.",
            steps=[
                f"Keep the data directory of {own}, which may hold the only copy of acknowledged"
                " writes.",
                f"Save its state with `raft backup lost-state.raft` on the host of {own}, and read"
                ' "Lost writes" in `raft help backup`.',
            ],
        )


def _rejected_leaders(core: Core) -> list[ServerID]:
    incarnations = core.incarnations
    return [n.server_id for n in incarnations.records if incarnations.is_distrusted(n.server_id)]
