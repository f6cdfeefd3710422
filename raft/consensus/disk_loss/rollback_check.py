"""Detects that this server's data directory was rolled back, from what its peers remember.

Vote requests and responses carry the sender's record of the receiver's epoch. A leader also sends
the index that the receiver has acknowledged. A receiver that lacks that epoch or those entries
stores a new incarnation before it responds.

Main thread only, unless noted otherwise.
"""

from collections.abc import Sequence

from raft.consensus.core import Core
from raft.consensus.disk_loss.incarnations import INCARNATION_KEY, new_incarnation
from raft.messages import AppendEntriesRequest, IncarnationRecord
from raft.status.findings import Finding, Kind

_RIVAL_SECONDS = 30.0  # a leader repeats a refused request at least every ten seconds


def reveals_rollback(core: Core, records: Sequence[IncarnationRecord]) -> bool:
    """Return True if a peer remembers an epoch or an entry of this server that its disk lacks."""
    return any(
        core.epochs.is_unknown(each.epoch)
        or core.corruption.last_entry_for_voting().index < each.has
        for each in records
        if _is_about_this_disk(core, each)
    )


def _is_about_this_disk(core: Core, record: IncarnationRecord) -> bool:
    return (record.server_id, record.incarnation) == (core.local_id, core.header.incarnation)


def check_for_rollback(core: Core, records: Sequence[IncarnationRecord]) -> None:
    """Compare what a peer remembers about this server with its disk, to detect a rollback."""
    for record in records:
        if not _is_about_this_disk(core, record):
            continue
        if reveals_rollback(core, [record]):
            mark_rolled_back(
                core, "it is missing state that this server reported to its peers", record.epoch
            )
        elif core.epochs.is_rolled_back:  # the peer has accepted this directory's new id
            core.write("older copy", core.epochs.clear_rollback)


def note_rival_leader(core: Core, request: AppendEntriesRequest) -> None:
    """Note if an unknown leader reveals that this server is a copy, and has another leader.

    A copy from before a membership change can form a majority of its old configuration. That is
    only reported, because no non-member may stop a cluster that has a leader.
    """
    if core.state.leader[1] and reveals_rollback(core, request.records):
        is_new = describe_rival_leader(core) is None
        core.epochs.rival_leader = request.header.id, core.runtime.monotonic()
        if is_new:
            core.logger.error("%s", describe_rival_leader(core))


def describe_rival_leader(core: Core) -> Finding | None:
    """Return the finding for a recent `note_rival_leader`, or None. Thread-safe."""
    (rival, noted_at), own = core.epochs.rival_leader, core.local_id
    if core.runtime.monotonic() > noted_at + _RIVAL_SECONDS:
        return None
    return Finding(
        Kind.SECOND_CLUSTER,
        f"{own} was started on an older copy of its data, and runs in a second cluster beside that"
        f" of the leader {rival}. The writes of one cluster will be lost.",
        steps=[f'Stop the clients of {own}, and see "a second cluster" in `raft help messages`.'],
        servers=[own],
    )


def mark_rolled_back(core: Core, reason: str, known_epoch: int = 0) -> None:
    """Mark this data directory as an older copy, and give it a new id (incarnation).

    All peers then treat this server as one that was wiped, and it does not become leader.

    This server's records of the other voters' data directories are outdated too. They are dropped,
    so that the server does not reject a voter that has since been added again.
    """
    incarnation = new_incarnation(core.runtime)
    forget_records = core.incarnations.prepare_clear()

    def begin_anew() -> None:
        # Write the new id first, so that the directory cannot pass as intact after a crash.
        core.stable.set(INCARNATION_KEY, incarnation.encode())
        forget_records()
        core.epochs.record_rollback(known_epoch)

    core.write("older copy", begin_anew)
    core.advertise_incarnation(incarnation)
    core.logger.error(
        "data directory is an older copy of this server's data and may lack acknowledged writes,"
        " so this server's vote does not count: %s. Run `raft doctor` for the next steps",
        reason,
    )
