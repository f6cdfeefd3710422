"""The startup checks of a node's code, once it has restored its newest snapshot.

A new release is *rehearsed*, so that bad code stops a rollout on its first host.
"""

from collections.abc import Iterator
from contextlib import suppress

from raft.engine.fsm.thread import Caller
from raft.engine.releases.code_record import CodeRecord, save_parts
from raft.engine.releases.labels import (
    RELEASE_KEY,
    SEALED,
    find_sealed_release,
    parse_release_entry,
)
from raft.engine.releases.rehearsal import needs_rehearsal, rehearse
from raft.engine.services import Services
from raft.errors import RaftError, SnapshotError
from raft.status.machine_status import WithStatus
from raft.types import Log, SnapshotMeta


def recall_migrations(core: Services) -> None:
    """Tell a dataclass whether its migrations are new here. Call before a snapshot is restored."""
    if isinstance(machine := core.fsm_layers[-1], WithStatus):
        last = CodeRecord.load(core.stable, core.features.release.record)
        core.features.status.has_run_migrations = not last.new_migrations(machine, "")


def check_changed_code(core: Services, call: Caller, newest: SnapshotMeta | None) -> None:
    """Check the code against the restored snapshot, and record it for the next start.

    Raises `UnreadableStateError` if the code fails its rehearsal, and `InvalidConfigError` for a
    migration without a new release.
    """
    machine, release, status = core.fsm_layers[-1], core.features.release, core.features.status
    is_dataclass = isinstance(machine, WithStatus)
    last = CodeRecord.load(core.stable, release.record)
    if is_dataclass and core.raft_log.last_index() > 1 and not status.is_development:
        # A name protects nothing until the cluster adopts one.
        is_protected = release.own and _has_adopted_releases(core)
        last.check_migrations(machine, release.own if is_protected else "")
    _check_release(core, call, newest)
    with suppress(RaftError):  # a node must start on a full disk
        if is_dataclass and (now := last.after(machine, release.own)) != last:
            now.save(core.stable)
        if core.code is not None and release.own:
            save_parts(core.stable, release.own, core.code.parts)
    status.is_serving = True


def _replayed_entries(core: Services) -> Iterator[Log]:
    with suppress(RaftError):
        yield from core.raft_log.scan_store(core.raft_log.snapshot_boundary().index + 1)


def _has_adopted_releases(core: Services) -> bool:
    has_label = core.features.release.label or core.fsm.standby()
    return bool(has_label) or any(map(parse_release_entry, _replayed_entries(core)))


def _check_release(core: Services, call: Caller, newest: SnapshotMeta | None) -> None:
    release = core.features.release
    if release.is_neutral or not release.is_used:
        return
    if newest is not None and not newest.unsettled:
        call(lambda: _check_new_release(core, newest))
    record = f"{release.own} ".encode()
    if record != release.record and not release.has_only_run_sql:
        try:
            core.stable.set(RELEASE_KEY, record)
        except RaftError:  # a node must start on a full disk, but labels need some record
            if not release.record:
                raise


def _check_new_release(core: Services, newest: SnapshotMeta) -> None:
    release, standby = core.features.release, core.fsm.standby()
    label = release.label if standby is None else standby.label
    writer = label
    if label == SEALED:  # only the log names that release
        writer = find_sealed_release(core.raft_log, newest.index) or label
    # The record of 0.4.0 has no name.
    last_name, is_known, _ = release.record.decode().partition(" ")
    if (last_name if is_known else writer) == release.own:
        return
    disputed = core.fsm.checks.record.findings.disputed
    if 0 < disputed <= newest.index:
        core.snapshotter.kept_states.keep_disputed(newest, disputed)
    is_in_memory = core.fsm.persistent is None and not core.config.no_snapshot_restore_on_start
    is_restored = is_in_memory and core.fsm.restores.failure is standby
    if not label or writer == release.own or not is_restored:
        return
    if needs_rehearsal(core.features) and not (label == SEALED and _has_taken_over(core)):
        try:
            rehearse(core.features, newest, core.runtime)
        except SnapshotError as error:
            raise release.unreadable(str(error), label, newest.index) from error
        if standby is None:  # this state is used, so it must be exactly what other servers restore
            core.fsm.start_from(newest, read=True)
    if not core.is_alone():
        core.snapshotter.kept_states.keep_own(newest)


def _has_taken_over(core: Services) -> bool:
    """Return True if this release has ended the snapshot's seal, so a majority has started it."""
    entries = filter(None, map(parse_release_entry, _replayed_entries(core)))
    label, _ = next(entries, (SEALED, ""))
    return label == core.features.release.own
