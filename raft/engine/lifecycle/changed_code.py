"""The startup checks of a node that uses releases, once it has restored its newest snapshot.

A new release is *rehearsed*, so that bad code stops a rollout on its first host.

Changed code under the old name may fix a `snapshot` that forgot a part of the state. Every stop and
backup has left such a snapshot, but the log may still have the commands. So the node replays them
from its oldest state. It keeps the outcome only if that has more data and the same results, because
a changed `apply` must not rewrite acknowledged writes.
"""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from io import BytesIO
from itertools import takewhile
from pathlib import Path

from raft.engine.core import Core
from raft.engine.fsm.faults import safe_repr
from raft.engine.fsm.releases import (
    FENCE,
    RELEASE_KEY,
    SEALED,
    find_sealed_release,
    parse_release_entry,
    relabel,
)
from raft.engine.fsm.state_hash import MemorySink
from raft.engine.fsm.state_machine import release_view
from raft.engine.fsm.streams import RestoreReader
from raft.engine.fsm.thread import Caller
from raft.engine.fsm.versions import read_versions
from raft.engine.snapshotting.writer import copy_snapshot, persist
from raft.errors import RaftError, SnapshotError
from raft.interfaces import take_fsm_snapshot
from raft.messages import SnapshotReader
from raft.types import SnapshotMeta
from raft.util.machine_status import status_of

# The snapshots of equal states may differ in size, but do not grow this many times in a row.
_MAX_GROWING_RESTORES = 10


def check_changed_code(core: Core, call: Caller, newest: SnapshotMeta | None) -> None:
    """Check the code against the restored snapshot, and record it for the next start.

    Raises `UnreadableStateError` if the code fails its rehearsal.
    """
    release = core.features.release
    if release.is_neutral or not release.is_used:
        return
    source = _hash_source(core.fsm_layers[-1])
    last_name, _, last_source = release.record.decode().partition(" ")
    if release.own and last_name == release.own and last_source not in ("", source):
        core.logger.warning(
            "the state machine's file has changed, but its release name has not, so a replay may"
            " change earlier writes. Unless this fixes a broken release, stop the node, and start"
            " the earlier code under this name release=%s",
            release.own,
        )
    if newest is not None and not newest.unsettled:
        call(lambda: _check(core, newest, source))
    if (record := f"{release.own} {source}".encode()) != release.record:
        try:
            core.stable.set(RELEASE_KEY, record)
        except RaftError:  # a node must start on a full disk, but labels need some record
            if not release.record:
                raise


def _hash_source(fsm: object) -> str:
    """Hash the file of a machine's class. Snapshots prove no change, since they may vary anyway."""
    with suppress(TypeError, OSError):
        return str(zlib.crc32(Path(inspect.getfile(type(fsm))).read_bytes()))
    return "unknown"


def _check(core: Core, newest: SnapshotMeta, source: str) -> None:
    release, standby = core.features.release, core.fsm.standby()
    label = release.label if standby is None else standby.label
    writer = _writing_release(core, newest.index, label)
    # The record of 0.4.0 has neither a name nor a hash.
    last_name, is_known, last_source = release.record.decode().partition(" ")
    has_same_name = (last_name if is_known else writer) == release.own
    disputed = core.fsm.checks.record.findings.disputed
    if not has_same_name and 0 < disputed <= newest.index:
        core.snapshotter.kept_states.keep_disputed(newest, disputed)
    is_in_memory = core.fsm.persistent is None and not core.config.no_snapshot_restore_on_start
    if not (label and is_in_memory and core.fsm.restores.failure is standby):
        return
    is_edited = has_same_name and last_source not in ("", source)
    if writer != release.own and not has_same_name:
        if is_rehearsed := _needs_rehearsal(core):
            _rehearse(core, newest, label)
        if not core.is_alone():
            core.snapshotter.kept_states.keep_own(newest)
        if not is_rehearsed:
            return
    elif writer == release.own and is_edited and _can_save(core):
        restored = _rehearse(core, newest, label)
        newest = _recover_from_log(core, newest, restored) or newest
    else:
        return
    if standby is None:  # this state is used, so it must be exactly what other servers restore
        core.fsm.start_from(newest, read=True)


def _writing_release(core: Core, index: int, label: str) -> str:
    """Return the release that wrote the snapshot at `index`. Only the log names a sealed one."""
    return (find_sealed_release(core.raft_log, index) or label) if label == SEALED else label


def _needs_rehearsal(core: Core) -> bool:
    """Return False if none of the user's code takes part in snapshots, as with most dataclasses."""
    *wrappers, application = core.fsm_layers
    has_own_wrapper = any(not type(each).__module__.startswith("raft.") for each in wrappers)
    return has_own_wrapper or status_of(application).needs_rehearsal


def _can_save(core: Core) -> bool:
    """Return False if `snapshot` is broken. The open release must be able to start even then."""
    try:
        _save(core)
    except SnapshotError:
        return False
    return True


def _save(core: Core) -> bytes:
    try:
        view = core.features.add_version_header(take_fsm_snapshot(core.features.fsm))
    except Exception as error:
        raise SnapshotError(f"snapshot() raised {safe_repr(error)}") from error
    try:
        persist(view, sink := MemorySink())
    finally:
        release_view(view)
    return sink.getvalue()


def _load(core: Core, meta: SnapshotMeta, data: bytes) -> None:
    reader = RestoreReader(core.runtime, BytesIO(data), replace(meta, size=len(data)), core.logger)
    try:
        with reader:
            versions = read_versions(reader)
            core.features.fsm.restore(reader)
        core.features.use(versions)
    except Exception as error:
        raise SnapshotError(f"restore() raised {safe_repr(error)} on its own snapshot") from error


def _rehearse(core: Core, newest: SnapshotMeta, label: str) -> bytes:
    """Take a snapshot of the restored state, restore that, and return it."""
    try:
        size = len(data := _save(core))
        for _ in range(_MAX_GROWING_RESTORES):
            _load(core, newest, data)
            before, size = size, len(_save(core))
            if size <= before:
                return data
        raise SnapshotError("each restore() makes the state larger, but must replace it")
    except SnapshotError as error:
        raise core.features.release.unreadable(str(error), label, newest.index) from error


def _recover_from_log(core: Core, newest: SnapshotMeta, restored: bytes) -> SnapshotMeta | None:
    """Replay the log up to `newest`, and store a snapshot if that recovers anything.

    `restored` is the snapshot that this code takes after restoring `newest`.
    """
    for base, content in _earlier_states(core):
        if not _can_replay(core, base.index, newest.index):
            continue
        try:
            core.fsm.replay_from(*relabel(base, content, core.features.release.own), newest.index)
            data = _save(core)
        except Exception as error:  # noqa: BLE001 - the user's code; the snapshot is still there
            _report(
                core,
                "The code has changed under its old name, and its replay is discarded from entry"
                f" {base.index + 1}: {safe_repr(error)}. Any forgotten data is only in the log",
            )
            continue
        if len(data) <= newest.size or data == restored:
            return None
        copy = core.fsm.checks.replay.keep_copy()
        recovered = copy_snapshot(core.snapshots, replace(newest, size=len(data)), BytesIO(data))
        _report(
            core,
            "The code has changed under its old name, and this server has recovered data by"
            f" replaying the log from entry {base.index + 1}. Other servers may recover more or"
            f" less{copy and f'. The earlier snapshots are in {copy}'}",
        )
        return recovered
    return None


def _report(core: Core, outcome: str) -> None:
    """Add to the finding, because a discarded replay matters even if a shorter one succeeds."""
    advice = (
        "If this is an ordinary deployment, restart with a new RAFT_RELEASE. Otherwise see `raft"
        " help fixing a broken release`. A restart ends this finding."
    )
    earlier = core.fsm.restores.startup_finding.removesuffix(advice)
    if outcome not in earlier:
        core.fsm.restores.startup_finding = f"{earlier}{outcome}. {advice}"
        core.logger.warning("%s. %s", outcome, advice)


def _earlier_states(core: Core) -> Iterator[tuple[SnapshotMeta, SnapshotReader]]:
    """Yield the state with which the release began, and then the snapshots, oldest first."""
    kept = core.snapshotter.kept_states
    if kept.folder is not None and (name := kept.latest_name()):
        with suppress(SnapshotError), kept.folder.open(name) as opened:
            yield opened
    for meta in reversed(core.snapshots.list()):
        with suppress(SnapshotError), closing(core.snapshots.open(meta.id)[1]) as content:
            yield meta, content


def _can_replay(core: Core, start: int, end: int) -> bool:
    """Return True if the log has the entries after `start`, and this release has applied them."""
    if start >= end or not core.raft_log.is_contiguous_with(start):
        return False
    own = core.features.release.own
    with suppress(RaftError):
        logs = takewhile(lambda log: log.index <= end, core.raft_log.scan_store(start + 1))
        return all(i.extensions != FENCE and own in (parse_release_entry(i) or [own]) for i in logs)
    return False
