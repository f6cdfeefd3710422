"""Reading the stores anew: after a leadership, after a write that failed, and around damage.

Nothing is decided until this has ended: see law 5, end of a leadership, and departures 8, failing
disks, and 16, checksums. Main thread only, but for what `write` is given.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

from raft.engine.core import Core, StoppingError
from raft.engine.log.raft_log import spoiled_entry
from raft.engine.membership.configurations import configuration_of
from raft.engine.state import HardState, load_cluster_id
from raft.errors import LogCorruptError, LogGapError, RaftInternalError
from raft.types import NO_INDEX, EntryID

WriteNow = Callable[[str, Callable[[], None]], None]
"""Writes to the stores, and returns when that is durable."""


def wait_for_writes(core: Core) -> None:
    """Wait until all writes have ended, and forget what is not durable (law 5)."""
    core.raft_log.drop_tail()
    core.wait_for(core.disk.submit("settle", lambda: None, core.write_done))
    if core.fault is None:
        core.set_fault(_try_reread(core, has_failed=False))


def recover_disk(core: Core) -> bool:
    """Probe an unfit disk and read everything anew; tell whether it is fit now."""
    write = core.wait_for(core.disk.probe(core.stable, core.write_done))
    if write.error is not None:
        core.logger.warning("disk probe failed error=%s", write.error)
        return False
    core.set_fault(_try_reread(core))
    if core.fault is not None:
        return False
    core.logger.info("disk is fit again last_index=%d", core.raft_log.last_index())
    return True


def _try_reread(core: Core, *, has_failed: bool = True) -> Exception | None:
    """Read everything anew; return what is wrong with the stores, to be tried again later."""
    try:
        _reread(core, has_failed)
    except (RaftInternalError, LogGapError, StoppingError):
        raise
    except Exception as error:  # noqa: BLE001 - a store is foreign code
        core.logger.warning("stores cannot be read error=%s", error)
        return error
    return None


def _reread(core: Core, has_failed: bool) -> None:
    """Take last index, cluster id, vote and latest configuration from the stores.

    Raises `LogCorruptError` while a spoiled entry waits for a snapshot to cover it.
    """
    if isinstance(core.fault, LogCorruptError):
        mend(core, core.fault, core.write)
    while True:
        try:
            _read_stores(core, has_failed)
            return
        except LogCorruptError as error:
            mend(core, error, core.write)


class Remedy(Enum):
    """What becomes of a spoiled entry (departure 16)."""

    DROP = "a snapshot covers it: it is deleted, with what is before it"
    SNAPSHOT = "the state machine has it: the next snapshot covers it"
    FETCH = "the log ends before it, and a leader sends it again"
    NONE = "nobody else has it: nothing is touched"


def knows_others(core: Core) -> bool:
    """Tell whether another voter may have what is gone here.

    The members may be gone, too. Then the notes on other voters say that there are some.
    """
    members = core.membership.latest
    return (
        members.has_other_voter(core.local_id) if members.servers else bool(core.incarnations.notes)
    )


def remedy_for(core: Core, index: int) -> Remedy:
    """Decide what becomes of a spoiled entry, at the start of a node and later."""
    has_others = knows_others(core)
    if NO_INDEX < index <= core.raft_log.boundary().index:
        return Remedy.DROP
    # If the state machine cannot write a snapshot, another server has to help.
    if NO_INDEX < index <= core.state.applied_index and not (
        has_others and core.snapshotter.failure
    ):
        return Remedy.SNAPSHOT
    return Remedy.FETCH if has_others and index != NO_INDEX else Remedy.NONE


def mend(core: Core, error: LogCorruptError, write: WriteNow) -> None:
    """Have the log do without a spoiled entry, or raise the error; `write` writes to the disk.

    The log is to be read anew then.
    """
    index = error.index  # 0 if the store does not say which one
    found = remedy_for(core, index)
    if found is Remedy.DROP:
        write("drop spoiled entries", lambda: core.raft_log.drop_upto(index))
    elif found is Remedy.FETCH:
        write("end of damaged log", lambda: _end_before(core, index))
    else:
        if found is Remedy.SNAPSHOT:
            core.snapshotter.take_now(lambda _: None)
        raise error


def _end_before(core: Core, spoiled: int) -> None:
    """Let the log end before a spoiled entry; the disk thread, or before the node runs.

    It may have come again meanwhile.
    """
    if not core.raft_log.is_spoiled(spoiled):
        return
    last = core.log_store.get_log(core.raft_log.last_on_disk())
    term = last.term if last.is_intact() else HardState.load(core.stable).latest_term_at(last.index)
    core.damage.note(EntryID(term, last.index))
    core.raft_log.end_before(spoiled)
    core.logger.error(
        "log is damaged, waiting for a leader's entries first=%d last=%d", spoiled, last.index
    )


def _read_stores(core: Core, has_failed: bool) -> None:
    """Read everything anew.

    The log is searched for configurations only if the latest one is gone, or if a write has
    failed: then there may be more than this server knows. That takes as long as the log is, and
    no vote is given meanwhile.
    """
    core.raft_log.reload()
    core.publish_cluster_id(load_cluster_id(core.stable))
    hard_state = HardState.load(core.stable)
    if hard_state.term < core.hard_state.term:
        raise RaftInternalError("the vote record fell back: the disk lost a durable write")
    core.publish_hard_state(hard_state)
    if hard_state.term < core.raft_log.last().term:  # a bootstrap was cut short
        core.save_hard_state(HardState(core.raft_log.last().term))
    if core.raft_log.must_drop():
        core.drop_log(core.raft_log.boundary())
    last = max(core.raft_log.last_index(), core.raft_log.last_on_disk())
    members = core.membership
    if has_failed or members.latest_index > last:
        index, latest = members.latest_index, members.latest
        core.incarnations.truncate(max(last, members.committed_index) + 1)
        members.truncate(members.committed_index + 1)
        try:
            scan_configurations(core, members.committed_index + 1)
        finally:
            # The disk may have spoiled the entry, and this server still knows what it said.
            if members.latest_index < index and core.raft_log.is_spoiled(index):
                members.append(index, latest)
    core.publish_log()


def scan_configurations(core: Core, first: int) -> None:
    """Take configurations over from the log, from an index on; checks every entry it reads."""
    spoiled = learn_configurations(core, first)
    if NO_INDEX < spoiled <= core.raft_log.durable_index():
        raise spoiled_entry(spoiled)


def learn_configurations(core: Core, first: int) -> int:
    """Take configurations over from all that is on disk; return the first spoiled entry, or 0.

    What is behind that counts, too: it may have removed the only other voter.
    """
    spoiled = NO_INDEX
    for log in core.raft_log.on_disk(max(first, core.raft_log.boundary().index + 1)):
        if not log.is_intact():
            spoiled = spoiled or log.index
        elif (configuration := configuration_of(log)) is not None:
            core.membership.append(log.index, configuration)
            core.incarnations.learn_pin(log)
    return spoiled
