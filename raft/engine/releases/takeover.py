"""Lets other code follow a release that has crashed, and so was never sealed.

Only a command of the application makes the code matter. If the snapshot or the state on disk has
them all, a leader with other code takes the state over, and seals the release in its place.

The user may permit the remaining commands (`release_choice.py`). Only the leader applies them, and
the others get its state, because each server would begin at another snapshot.

A state on disk outlasts a crash between that replay and its seal, so the stable store notes the
fork first. The mark of an unfinished restore would not do: it discards the state, which may be the
only copy of what the old code has applied since the snapshot.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import takewhile
from typing import NamedTuple

from raft.consensus.state import mark_restore_started, read_value
from raft.consensus.storage.corruption import read_former_log_end
from raft.engine.fsm.thread import Caller
from raft.engine.releases.effects import covered_index
from raft.engine.releases.labels import (
    FORKED_KEY,
    SEALED,
    OtherReleaseError,
    ReleaseTracker,
    is_forked_seal,
    parse_release_entry,
)
from raft.engine.services import Services
from raft.engine.versions.tracker import is_application_command
from raft.types import NO_INDEX, Log, SnapshotMeta

_BATCH_ENTRIES, _BATCH_BYTES = 1024, 1 << 20


class Stake(NamedTuple):
    """A command that only another release may apply."""

    error: OtherReleaseError
    opened_at: int  # the entry that has opened that release, or 0 if it precedes the log


def find_stake(
    release: ReleaseTracker, label: str, logs: Iterable[Log], applied: int = NO_INDEX
) -> Stake | None:
    """Return the first such command after `applied`, in entries that begin under `label`."""
    opened_at = NO_INDEX
    for log in logs:
        if labels := parse_release_entry(log):
            label, opened_at = labels[0], log.index
        elif (
            log.index > applied and release.refuses_commands(label) and is_application_command(log)
        ):
            return Stake(release.mismatch(label, log.index), opened_at)
    return None


def must_restore(core: Services) -> bool:
    """Return True if a state on disk reaches other code only through `restore`.

    That may convert the state, and the other members get it that way. Only a cluster of one
    under derived names keeps its files, so that its stops copy nothing.
    """
    is_only_member = all(each.id == core.local_id for each in core.membership.latest.servers)
    keeps_files = core.features.sql is not None or (core.code is not None and is_only_member)
    return core.fsm.persistent is not None and not keeps_files


def recall_fork(core: Services) -> None:
    """Treat a state that has outlasted a takeover as forked, unless it has reached a seal since."""
    log, applied = core.raft_log, core.features.applied_on_disk()
    if not (applied or core.config.no_snapshot_restore_on_start):
        return
    index = read_value(core.stable, FORKED_KEY, int, NO_INDEX)
    if index > log.snapshot_boundary().index + 1:  # no snapshot is taken of an unsealed fork
        passed = takewhile(lambda each: each.index <= applied, log.scan_store(index))
        if not any(map(parse_release_entry, passed)):
            core.features.release.recall_fork(index)


def _may_fork_on_disk(core: Services, label: str, logs: Iterable[Log], applied: int) -> bool:
    """Return True if a takeover of entries that begin under `label` may leave a fork on disk."""
    release = core.features.release
    is_on_disk = core.fsm.persistent is not None or core.config.no_snapshot_restore_on_start
    if not is_on_disk or release.is_forked:
        return is_on_disk
    for log in logs if applied < core.raft_log.last_index() else ():
        label, _ = parse_release_entry(log) or (label, "")
        is_permitted = label == release.replayed and release.is_other(label)
        if log.index > applied and (is_permitted or is_forked_seal(log)):
            return True
    return False


def _store_fork(core: Services) -> None:
    core.stable.set(FORKED_KEY, b"%d" % (core.raft_log.last_index() + 1))


def take_over_at_startup(core: Services, call: Caller, newest: SnapshotMeta | None) -> None:
    """Let a sole voter pass other releases. Raise `OtherReleaseError` if a command is at stake."""
    release = core.features.release
    if release.is_neutral or not (release.is_used and core.is_alone()):
        return
    log, standby = core.raft_log, core.fsm.standby()
    label = release.label if standby is None else standby.label
    scan = partial(log.scan_store, log.snapshot_boundary().index + 1)
    applied = core.features.applied_on_disk()
    may_convert = applied and must_restore(core) and not release.proves_effects
    is_replaced = may_convert and newest and _is_from_other_release(release, label, scan(), applied)
    stake = find_stake(release, label, scan(), NO_INDEX if is_replaced else applied)
    if stake and release.proves_effects:  # a proof that fails halts the node, with the same error
        covered = max(filter(None, map(covered_index, scan())), default=NO_INDEX)
        stake = find_stake(release, label, scan(), max(applied, covered))
        missed = range(applied + 1, stake.opened_at if stake else NO_INDEX)
        if stake and any(each.index in missed and is_application_command(each) for each in scan()):
            # The database has lost commands from before that release, whose switch took no
            # snapshot. Only this code may be able to apply them, so it halts after that.
            release.disproven = stake.error.label
            return
    if stake:
        raise stake.error
    if _may_fork_on_disk(core, label, scan(), NO_INDEX if is_replaced else applied):
        _store_fork(core)
    release.takes_over_upto = log.last_index() + 1
    if newest is None or not (standby or is_replaced):
        return
    if is_replaced and (persistent := core.fsm.persistent):
        # A state that fails this check may be the only copy of its data.
        persistent.check_log(log, read_former_log_end(core.stable))
        mark_restore_started(core.stable, newest.last)
    core.fsm.restores.failure = None
    is_current = not is_replaced and (applied or core.config.no_snapshot_restore_on_start)
    stays_forked = bool(is_current) and release.is_forked  # only another state ends a fork
    call(lambda: core.fsm.start_from(newest, read=not is_current))
    release.is_forked = stays_forked
    if not is_current and standby is not None and standby.label:
        core.snapshotter.kept_states.keep_crashed(newest, standby.label)


def _is_from_other_release(
    release: ReleaseTracker, label: str, logs: Iterable[Log], applied: int
) -> bool:
    """Return True if another release is the last that was open at or before entry `applied`."""
    for log in takewhile(lambda each: each.index <= applied, logs):
        if (labels := parse_release_entry(log)) and labels[0] != SEALED:
            label = labels[0]
    return release.is_other(label)


def take_over_as_leader(core: Services) -> None:
    """Resume applying on a leader that stands by, unless a command is at stake. Main thread only.

    Call this only if no voter can apply commands, and a majority runs this server's release.
    """
    release, standby, log = core.features.release, core.fsm.standby(), core.raft_log
    if standby is None or not standby.label:
        return
    boundary = log.snapshot_boundary().index
    entries = partial(_read_entries, core, max(standby.index, boundary + 1))
    is_replaced = must_restore(core)
    applied = NO_INDEX if is_replaced else core.features.applied_on_disk()
    if find_stake(release, standby.label, entries(), applied):
        return
    has_state = not boundary or standby.index > boundary + 1  # it has stopped at an entry
    has_state &= not standby.has_lost_state
    newest = next((each for each in core.snapshots.list() if each.index == boundary), None)
    if is_replaced:
        if newest is None:
            return
        has_state, last = False, newest.last
        core.write("restore begins", lambda: mark_restore_started(core.stable, last))
    if has_state or newest is not None:
        if _may_fork_on_disk(core, standby.label, entries(), applied):
            core.write("fork begins", partial(_store_fork, core))
        core.logger.info("taking over from a crashed release release=%s", standby.label)
        release.takes_over_upto = log.last_index() + 1
        core.fsm.restores.resume(None if has_state else newest)


def _read_entries(core: Services, first: int) -> Iterator[Log]:
    while (count := min(_BATCH_ENTRIES, core.raft_log.last_index() + 1 - first)) > 0:
        logs = core.raft_log.entries(first, count, _BATCH_BYTES)
        yield from logs
        first += len(logs)
