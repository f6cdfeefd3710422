"""Tells which lost entries reached the user's `apply`, so that an operator repeats only those.

An entry of a client session may be a retry, or may have been refused. Only the session table shows
that, and the state machine may not have applied the entry in this process. So the entries are
replayed into a private copy of the table, which starts from the newest snapshot.
"""

from collections.abc import Iterator
from contextlib import suppress

from raft.engine.fsm.streams import RestoreReader
from raft.engine.services import Services
from raft.engine.versions.tracker import is_library_command, read_versions
from raft.errors import RaftError
from raft.interfaces import WithPartialReads
from raft.sessions import OPERATION_PREFIX, SessionReplay, parse_operation_id
from raft.types import NO_INDEX, Log, LogType, SnapshotMeta


def scan_with_types(core: Services, first: int) -> Iterator[tuple[Log, str, str]]:
    """Yield each stored entry from `first` on, with its `type` and `operation_id`.

    A `command` is for the application's `apply`, and `shared` is for `raft.shared`. `ExactlyOnce`
    has skipped a `retry` or a `refused` entry. An `unknown` entry is corrupt, or too old to tell
    whether it was skipped. Any other type is the library's own.

    Disk thread only.
    """
    in_sessions: dict[int, str] | None = None
    for log in core.raft_log.scan_store(first):
        if not log.is_intact():
            kind = "unknown"
        elif log.type is not LogType.COMMAND:
            kind = log.type.name.lower()
        elif is_library_command(log.data):
            kind = "shared"
        elif _is_in_session(log):
            in_sessions = in_sessions or _replay_sessions(core, first)
            kind = in_sessions[log.index]
        else:
            kind = "command"
        yield log, kind, parse_operation_id(log.extensions) if _is_in_session(log) else ""


def _is_in_session(log: Log) -> bool:
    return log.type is LogType.COMMAND and log.extensions.startswith(OPERATION_PREFIX)


def _replay_sessions(core: Services, first: int) -> dict[int, str]:
    """Return the type of each session entry from `first` on, by index."""
    table, covered = _load_table(core)
    replay, types = table, {}
    start = max(core.log_store.first_index(), covered + 1 if covered < first else NO_INDEX)
    if start != covered + 1:
        replay = _load_table(core)[0]
        replay.rewind(start)
    for log in core.raft_log.scan_store(start):
        if log.index == covered + 1:
            replay = table
        if not log.is_intact():
            replay.skip(log.index)
        elif _is_in_session(log):
            types[log.index] = replay.type_of(log)
    return types


def _load_table(core: Services) -> tuple[SessionReplay, int]:
    """Return the newest snapshot's session table and index, or else an empty table and 0."""
    with suppress(RaftError, OSError):  # the entries must be saved even if the snapshot is damaged
        for meta in core.snapshots.list():
            if not meta.unsettled:
                table = SessionReplay(core.features.sessions)
                with _open_start(core, meta) as reader:
                    read_versions(reader)
                    table.restore_sessions(reader)
                return table, meta.index
    return SessionReplay(core.features.sessions), NO_INDEX


def _open_start(core: Services, meta: SnapshotMeta) -> RestoreReader:
    store = core.snapshots
    opener = store.open_partially if isinstance(store, WithPartialReads) else store.open
    opened, inside = opener(meta.id)
    return RestoreReader(core.runtime, inside, opened, core.logger)
