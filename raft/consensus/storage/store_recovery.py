"""Reloads a node's state from its stores after stepping down, a failed write or corruption.

The node makes no decision until the reload has finished (see "stepping down", "disk failure
handling" and "entry checksums" in docs/design-rules.md). Everything here runs on the main thread,
except for the actions passed to `write`.
"""

from collections.abc import Callable
from enum import Enum

from raft.consensus.configurations import configuration_of
from raft.consensus.core import Core, StoppingError
from raft.consensus.state import HardState, load_cluster_id
from raft.consensus.storage.raft_log import checksum_error
from raft.errors import LogCorruptError, LogGapError, RaftInternalError
from raft.types import NO_INDEX, EntryID

BlockingWrite = Callable[[str, Callable[[], None]], None]
"""A function that runs a named write to the stores, and returns once it is durable."""


def wait_for_writes(core: Core) -> None:
    """After stepping down, drop unwritten entries, wait for the disk, and reload the state."""
    core.raft_log.stop_tail_writes()
    core.wait_for_write(core.disk.submit("settle", lambda: None, core.on_write_done))
    if core.storage_error is None:
        core.set_storage_error(_try_reload(core, has_failed=False))


def recover_disk(core: Core) -> bool:
    """Probe a failed disk with a test write, and reload the state. Return True if it recovered."""
    write = core.wait_for_write(core.disk.probe(core.stable, core.on_write_done))
    if write.error is not None:
        core.logger.warning("disk probe failed error=%s", write.error)
        return False
    core.set_storage_error(_try_reload(core))
    if core.storage_error is not None:
        return False
    core.logger.info("disk recovered last_index=%d", core.raft_log.last_index())
    return True


def _try_reload(core: Core, *, has_failed: bool = True) -> Exception | None:
    """Reload the state from the stores. Return the error if that should be retried, else None."""
    try:
        _reload(core, has_failed)
    except RaftInternalError, LogGapError, StoppingError:
        raise
    except Exception as error:  # noqa: BLE001 - a custom store may raise anything
        core.logger.warning("stores cannot be read error=%s", error)
        return error
    return None


def _reload(core: Core, has_failed: bool) -> None:
    """Reload the last index, cluster id, vote and latest configuration from the stores.

    Raises `LogCorruptError` for a corrupt entry that can be neither dropped nor fetched from a
    leader. An example is an applied entry, which stays in the log until the next snapshot covers
    it.
    """
    if isinstance(core.storage_error, LogCorruptError):
        repair_log(core, core.storage_error, core.write)
    while True:
        try:
            _read_stores(core, has_failed)
            return
        except LogCorruptError as error:
            repair_log(core, error, core.write)


class CorruptionRemedy(Enum):
    """How the node recovers from a corrupt log entry."""

    DROP = "a snapshot covers the entry: delete it and all earlier entries"
    SNAPSHOT = "the entry is already applied: take a snapshot that covers it"
    FETCH = "end the log before the entry, and wait for a leader to resend it"
    NONE = "no other server can resend the entry: leave the log unchanged"


def has_other_voters(core: Core) -> bool:
    """Return True if another voter exists that may have the data that this node has lost.

    The latest configuration may be among the lost data. A record of a voter's data directory shows
    that, if it is newer than every readable configuration. An older one is of a former voter.
    """
    members, index = core.membership.latest, core.membership.latest_index
    return members.has_other_voter(core.local_id) or any(
        record.since > index or not members.servers for record in core.incarnations.records
    )


def remedy_for(core: Core, index: int) -> CorruptionRemedy:
    """Choose how to recover from the corrupt entry at `index`, at startup or while running."""
    has_others = has_other_voters(core)
    if NO_INDEX < index <= core.raft_log.snapshot_boundary().index:
        return CorruptionRemedy.DROP
    # If taking snapshots fails, fetch the entry from another voter instead.
    if NO_INDEX < index <= core.state.applied_index and not (
        has_others and core.snapshotter.failure
    ):
        return CorruptionRemedy.SNAPSHOT
    return CorruptionRemedy.FETCH if has_others and index != NO_INDEX else CorruptionRemedy.NONE


def repair_log(core: Core, error: LogCorruptError, write: BlockingWrite) -> None:
    """Remove a corrupt entry from the log, or raise `error` if that is not possible yet.

    `write` performs the disk writes. The caller must reload the log afterwards.
    """
    index = error.index  # 0 if the store cannot identify the corrupt entry
    remedy = remedy_for(core, index)
    if remedy is CorruptionRemedy.DROP:
        write("drop corrupt entries", lambda: core.raft_log.drop_upto(index))
    elif remedy is CorruptionRemedy.FETCH:
        write("end of damaged log", lambda: _end_log_before(core, index))
    else:
        if remedy is CorruptionRemedy.SNAPSHOT:
            core.snapshotter.take_now()
        raise error


def _end_log_before(core: Core, corrupt_index: int) -> None:
    """Make the log end just before a corrupt entry, so that a leader resends the rest.

    Do nothing if the entry has been replaced in the meantime. Runs as a disk write, or at startup.
    """
    if not core.raft_log.is_corrupt(corrupt_index):
        return
    last = core.log_store.get_log(core.raft_log.last_stored_index())
    term = last.term if last.is_intact() else HardState.load(core.stable).max_term_at(last.index)
    core.corruption.record_former_end(EntryID(term, last.index))
    core.raft_log.cut_off_at_corruption(corrupt_index)
    core.logger.error(
        "log is damaged, waiting for a leader to resend the entries first=%d last=%d",
        corrupt_index,
        last.index,
    )


def _read_stores(core: Core, has_failed: bool) -> None:
    """Reload the log position, cluster id, vote and configuration from the stores.

    Scanning the log for configurations takes time proportional to its length, and the node cannot
    vote until the scan ends. So the log is scanned in only two cases: the latest configuration
    entry was dropped, or a failed write may have stored one that this server does not know about.
    """
    core.raft_log.reload()
    core.publish_cluster_id(load_cluster_id(core.stable))
    hard_state = HardState.load(core.stable)
    if hard_state.term < core.hard_state.term:
        raise RaftInternalError("the stored term has decreased: the disk lost a durable write")
    core.publish_hard_state(hard_state)
    if hard_state.term < core.raft_log.last().term:  # a bootstrap stopped before storing the term
        core.save_hard_state(HardState(core.raft_log.last().term))
    if core.raft_log.is_superseded_by_snapshot():
        core.drop_log(core.raft_log.snapshot_boundary())
    last = max(core.raft_log.last_index(), core.raft_log.last_stored_index())
    members = core.membership
    if has_failed or members.latest_index > last:
        index, latest = members.latest_index, members.latest
        core.incarnations.truncate(max(last, members.committed_index) + 1)
        members.truncate(members.committed_index + 1)
        try:
            scan_configurations(core, members.committed_index + 1)
        finally:
            # If the latest configuration entry is corrupt on disk, keep the copy from memory.
            if members.latest_index < index and core.raft_log.is_corrupt(index):
                members.append(index, latest)
    core.publish_log()


def scan_configurations(core: Core, first: int) -> None:
    """Load the configurations in the log from index `first` on. Raise if an entry is corrupt."""
    corrupt_index = load_configurations(core, first)
    if NO_INDEX < corrupt_index <= core.raft_log.durable_index():
        raise checksum_error(corrupt_index)


def load_configurations(core: Core, first: int) -> int:
    """Load the configurations on disk from `first` on. Return the first corrupt index, or 0.

    Configurations after a corrupt entry are loaded too, because one of them may have removed the
    only other voter.
    """
    corrupt_index = NO_INDEX
    for log in core.raft_log.scan_store(max(first, core.raft_log.snapshot_boundary().index + 1)):
        if not log.is_intact():
            corrupt_index = corrupt_index or log.index
        elif (configuration := configuration_of(log)) is not None:
            core.membership.append(log.index, configuration)
            core.incarnations.adopt_pins(log, core.header)
    return corrupt_index
