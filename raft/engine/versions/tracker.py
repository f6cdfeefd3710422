"""Tracks the feature versions that a server supports, an entry requires, and the state uses.

Servers run different application versions during a rolling deployment, or when one was not
upgraded. An entry that some servers may not support declares its requirement in `Log.extensions`.
There are two such entries: a command in a client session, and a version entry, which activates a
new version.

A server that lacks the feature stops applying at that entry until it is upgraded. The server
remains a member, stores the log, and votes. The leader's side is in
`raft/engine/versions/upgrades.py`.

A requirement is never inferred from a command's data alone. The oldest stored logs may contain
stray `raft.shared` commands that went to the user's state machine. Every server would otherwise
stop at those commands.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from io import BufferedReader, BytesIO
from typing import NamedTuple

from raft._snapshot_file import write_view
from raft.encoding.shared_format import (
    VERSION_ENTRY_DATA,
    describe_shared_version,
)
from raft.encoding.sql_control import ENTRY_PREFIX, RULES_VERSION
from raft.engine.fsm.faults import safe_repr
from raft.engine.fsm.streams import RestoreReader
from raft.engine.fsm.thread import Caller, call_directly
from raft.engine.releases.effects import Effects
from raft.engine.releases.labels import (
    FENCE,
    ReleaseTracker,
    label_header,
    parse_release_entry,
    read_label,
)
from raft.errors import RaftError, SnapshotError, TooOldError, too_old_error
from raft.interfaces import FSM, FSMSnapshot, PartsFSM, SnapshotSink, VersionedFSM, fsm_layers
from raft.messages import ProgramInfo
from raft.persistent import PersistentFSM
from raft.sessions import (
    OPERATION_PREFIX,
    SESSION_TABLE_MAGIC,
    ExactlyOnce,
    opens_session,
)
from raft.status.machine_status import status_of
from raft.types import NO_INDEX, Log, LogType

BASE_SHARED_VERSION = 4
"""The version of `raft.shared` that every server with `raft.shared` supports."""

_MAX_VERSION = 10**9 - 1
_VERSION_PREFIX = b"version "  # prefix of a version entry's extensions
MIGRATION_PREFIXES = (_VERSION_PREFIX, ENTRY_PREFIX)  # of the entries that may run a migration
LIBRARY_PREFIX = b"\0raft."  # of the commands of the shared primitives and of `skip_time`
# The rules of a `SQLiteFSM` are written before its six-digit version, as in "version 0 01000003".
_VERSION_PATTERN = re.compile(
    rb"version (\d{1,9}) (?:0(\d)(?=\d{6}))?(\d{1,9})(?: seed [0-9a-f]{32})?\n?"
)

VERSION_HEADER_PREFIX = SESSION_TABLE_MAGIC + b"\0\0\0\1\xc1"
"""The prefix of a snapshot that has a version header."""

# The limit must not stay raised, because `apply` would then accept commands that it has refused.
_RECURSION_ADVICE = (
    "`restore` has less room on the stack than `apply`. If the state is deeply nested, raise the"
    " recursion limit with sys.setrecursionlimit in `restore`, and lower it again afterwards"
)


class Versions(NamedTuple):
    """Feature versions that a server supports, an entry requires, or the state uses."""

    # 1 means client sessions (`ExactlyOnce`), and 0 means none.
    sessions: int = 0
    shared: int = 0  # version of the shared primitives (`PartsFSM`)
    own: int = 0  # version of the user's state machine
    rules: int = 0  # version of the rules by which a `SQLiteFSM` runs SQL

    def describe_missing(self, needed: Versions) -> str:
        """Describe the first feature of `needed` that is missing, or return "" if none is."""
        if self.sessions < needed.sessions:
            return "raft.sessions.ExactlyOnce"
        if self.shared < needed.shared:
            return describe_shared_version(needed.shared)
        if self.rules < needed.rules:
            return f"version {needed.rules} of the SQL rules" if self.rules else "a SQLiteFSM"
        return f"version {needed.own} of the state machine" if self.own < needed.own else ""

    def join(self, other: Versions) -> Versions:
        return Versions(*map(max, self, other, strict=False))

    def newer_than(self, other: Versions) -> Versions:
        """Return a copy in which each version that is not higher than in `other` is set to 0."""
        return Versions(*(a if a > b else 0 for a, b in zip(self, other, strict=True)))

    def needs_header(self) -> bool:
        """Return True if a snapshot must state these versions. Without a header, it has none."""
        return self.shared > 1 or self.own > 0 or self.rules > 0


def advertised_versions(program: ProgramInfo | None) -> Versions:
    """Return the versions that a server supports.

    A server that uses another wire protocol cannot describe its program. It is assumed to have
    client sessions and `raft.shared`.
    """
    if program is None:
        return Versions(True, BASE_SHARED_VERSION)
    return Versions(program.max_sessions > 0, program.shared, program.own, program.rules)


def make_version_entry(to: Versions) -> tuple[LogType, bytes, bytes]:
    """Return the type, data and extensions of the version entry that activates `to`."""
    return LogType.BARRIER, VERSION_ENTRY_DATA, _pack(to)


def make_release_entry(extensions: bytes) -> tuple[LogType, bytes, bytes]:
    """Like `make_version_entry`, for the entries of `releases/labels.py`."""
    return LogType.BARRIER, VERSION_ENTRY_DATA, extensions


def parse_version_entry(log: Log) -> Versions | None:
    """Return the versions that an entry activates, or None if it is not a version entry.

    In a stored log, a version entry may also be a command.
    """
    is_version = log.data == VERSION_ENTRY_DATA and log.extensions != FENCE
    return _unpack(log.extensions) if is_version else None


def is_library_command(command: bytes) -> bool:
    """Return True if a command is addressed to this library, and not to the user's `apply`."""
    return command.startswith(LIBRARY_PREFIX)


def is_application_command(log: Log) -> bool:
    """Return True if an entry goes to the user's `apply`."""
    is_command = log.type is LogType.COMMAND and not is_library_command(log.data)
    return is_command and not opens_session(log.extensions)


def _pack(versions: Versions) -> bytes:
    own = b"0%d%06d" % (versions.rules, versions.own) if versions.rules else b"%d" % versions.own
    return b"%s%d %s" % (_VERSION_PREFIX, versions.shared, own)


def _unpack(data: bytes) -> Versions | None:
    found = _VERSION_PATTERN.fullmatch(data)
    return None if found is None else Versions(0, int(found[1]), int(found[3]), int(found[2] or 0))


def version_header(versions: Versions) -> bytes:
    """Return the start of a snapshot whose state uses `versions`."""
    return VERSION_HEADER_PREFIX + _pack(versions) + b"\n"


def read_versions(reader: BufferedReader) -> Versions:
    """Consume and return a snapshot's version header. Return all zeros if it has none."""
    read_label(reader)
    if not reader.peek(len(VERSION_HEADER_PREFIX)).startswith(VERSION_HEADER_PREFIX):
        return Versions()
    reader.read(len(VERSION_HEADER_PREFIX))
    versions = _unpack(reader.readline(len(_pack(Versions(0, _MAX_VERSION, _MAX_VERSION))) + 1))
    if versions is None:
        raise SnapshotError("the snapshot is damaged: its version header cannot be read")
    return versions


class VersionTracker:
    """The versions that one state machine supports and currently uses.

    Only the FSM thread changes them. Any thread may read them.
    """

    def __init__(
        self, fsm: FSM, call: Caller = call_directly, release: ReleaseTracker | None = None
    ) -> None:
        self.fsm = fsm
        self.release = release or ReleaseTracker()
        inside = list(fsm_layers(fsm))
        self.status = status_of(inside[-1])
        self.sessions = fsm if isinstance(fsm, ExactlyOnce) else None
        self.shared_fsm = next((each for each in inside if isinstance(each, PartsFSM)), None)
        self._versioned_fsm = _find_versioned_fsm(inside)
        self._persistent = inside[-1] if isinstance(inside[-1], PersistentFSM) else None
        self.sql = None if self._persistent is None else self._persistent._sql_control
        basis = "" if self._persistent is None else self._persistent._effect_basis
        self.effects = Effects(basis, self.release, self._runs_code) if basis else None
        self.release.proves_effects = bool(basis)
        if not self._runs_application(inside):
            if self.sql is not None and self.release.own.startswith("sqlite"):
                self.release.runs_plain_sql()
            else:
                self.release.ignore_name()
        self.supported = Versions(
            self.sessions is not None,
            self.shared_fsm.newest if self.shared_fsm else 0,
            0 if self._versioned_fsm is None else self._versioned_fsm.version,
            0 if self.sql is None else RULES_VERSION,
        )
        self._extension_prefixes: tuple[bytes, ...] = (
            (_VERSION_PREFIX,) if self.supported.sessions else (_VERSION_PREFIX, OPERATION_PREFIX)
        )
        if self.sql is not None:
            self._extension_prefixes += (ENTRY_PREFIX,)
        # The versions that log entries or a restored snapshot have activated so far.
        self._activated = Versions()
        call(lambda: self.use(self._activated))

    def _runs_application(self, layers: list[FSM]) -> bool:
        """Return False if only this library applies commands: `raft.shared` or plain SQL."""
        is_plain = self.sql is not None and self.sql.is_plain
        is_alone = self.shared_fsm is not None and not self.shared_fsm.has_application
        packages = {type(each).__module__.partition(".")[0] for each in layers}
        return not ((is_plain or is_alone) and packages <= {"raft", "raftsqlite"})

    def describe_program(self) -> ProgramInfo:
        """Return what the peers must know about this server's code."""
        shared = self.shared_fsm
        return ProgramInfo(
            0 if self.sessions is None else self.sessions._max_sessions,
            *self.supported[1:],
            sqlite_version=0 if self.sql is None else self.sql.report().sqlite_version,
            has_application=any(self.supported) if shared is None else shared.has_application,
            release=self.release.own,
        )

    def in_use(self) -> Versions:
        """Return the versions that the state uses. A server needs all of them to apply the log."""
        has_sessions = self.sessions is not None and self.sessions.is_used()
        shared = self.shared_fsm
        # A server that was started without its application must not impose `raft.shared` on others.
        has_shared_fsm = bool(
            shared and shared.is_used() and not shared.describe_missing_application()
        )
        return self._activated.join(Versions(has_sessions, has_shared_fsm))

    def missing_on_peer(self, program: ProgramInfo | None) -> str:
        """Describe a feature that the state uses but a peer lacks, or return "" if it has all."""
        return advertised_versions(program).describe_missing(self.in_use())

    def rejection_reason(self, command: bytes) -> str:
        """Return why a `raft.shared` command must not be appended, or "" if it is valid."""
        return "" if self.shared_fsm is None else self.shared_fsm.fault_of(command)

    def is_for_missing_application(self, command: bytes) -> bool:
        """Return True if `raft.shared` runs alone, and a command is not addressed to it."""
        if self.shared_fsm is None or self.shared_fsm.has_application:
            return False
        return bool(command) and not is_library_command(command)

    # ---- entries ----

    def next_batch(self, logs: Sequence[Log]) -> Sequence[Log]:
        """Return the prefix of `logs` that can be applied as one batch.

        An entry that needs a version check or controls a `SQLiteFSM` forms a batch of its own.
        Raises `TooOldError` if the first entry requires a feature that this server lacks.
        """
        release = self.release
        if release.is_forked and logs[-1].index >= release.takes_over_upto:
            logs = logs[:1]
            release.check_own_fork(logs[0])
        if self.effects is not None:
            return self._next_provable_batch(self.effects, logs)
        label = release.label
        if label != release.own and release.takes_over_upto and release.is_other(label):
            logs = logs[:1]
            if is_application_command(logs[0]) and logs[0].index > self.applied_on_disk():
                release.check_command(logs[0].index)
        return self._split_batch(logs)

    def _next_provable_batch(self, effects: Effects, logs: Sequence[Log]) -> Sequence[Log]:
        release, first = self.release, logs[0]
        label, _ = parse_release_entry(first) or ("", "")
        is_new = first.index > max(self.applied_on_disk(), release.takes_over_upto)
        # A new server may have replayed those commands with later code.
        if is_new and release.has_unlabelled_commands and release.is_other(label):
            raise release.mismatch(label, first.index)
        try:
            logs = self._split_batch(logs)
        except TooOldError as error:
            if release.is_guest() and not error.is_wrong_machine:  # so it can still relay calls
                raise release.mismatch(release.label, first.index) from error
            raise
        return effects.provable(logs, self.applied_on_disk())

    def _runs_code(self, log: Log) -> bool:
        """Return True if an entry is a command of the application, or runs its migrations."""
        if log.type is LogType.BARRIER and (raised := parse_version_entry(log)):
            return raised.own > 0
        return is_application_command(log)

    def _split_batch(self, logs: Sequence[Log]) -> Sequence[Log]:
        for offset, log in enumerate(logs):
            if not log.extensions or not log.extensions.startswith(self._extension_prefixes):
                continue  # the common case: the entry requires no feature
            if labels := parse_release_entry(log):
                if not offset:
                    self.release.check_seal(log)
                    if log.index > self.applied_on_disk():
                        self.release.check_forked_seal(log)
                    self.release.before_entry(labels[0], log.index)
                    self.release.check(labels[0], log.index)
                return logs[: offset or 1]
            needed = parse_version_entry(log) or Versions(
                log.extensions.startswith(OPERATION_PREFIX)
            )
            if not any(needed) and (self.sql is None or log.type is not LogType.BARRIER):
                continue  # these extensions belong to the application
            if offset:
                return logs[:offset]
            if lacking := self._describe_lacking(needed):
                raise too_old_error(f"entry {log.index}", lacking)
            return logs[:1]
        return logs

    def applied_on_disk(self) -> int:
        """Return the index up to which a state on disk had applied the log before this start."""
        link = None if self._persistent is None else self._persistent._node_link
        return link.skip_upto if link else NO_INDEX

    def _describe_lacking(self, needed: Versions) -> str:
        if needed.rules and self.sql is None:
            return "a SQLiteFSM"
        # A state machine without `raft.shared` lacks the wrapper, and not just a version of it.
        shared = needed.shared if self.shared_fsm else min(needed.shared, 1)
        return self.supported.describe_missing(needed._replace(shared=shared))

    def activate(self, raised: Versions) -> None:
        """Activate the versions of a version entry. An entry never lowers a version."""
        if self._activated.describe_missing(raised):
            self.use(self._activated.join(raised))

    def use(self, versions: Versions) -> None:
        """Switch to `versions`, which must be supported. Errors from `use_version` propagate."""
        self._activated = versions
        if self.shared_fsm is not None:
            self.shared_fsm.use(max(1, versions.shared))
        if self._versioned_fsm is not None:
            self._versioned_fsm.use_version(versions.own)

    # ---- snapshots ----

    @contextmanager
    def restoring(self, reader: RestoreReader, index: int) -> Iterator[None]:
        """Switch to the feature versions of a snapshot, for a block that restores the snapshot.

        Raises `TooOldError` if this server does not support those versions, or if the snapshot,
        which ends at `index`, belongs to another release.

        An FSM without any versioned feature may bypass `reader` and read the underlying stream. For
        such an FSM nothing is read ahead, and the versions are checked after the restore.
        """
        release, label, versions = self.release, "", Versions()
        if any(self.supported) or release.is_used:
            label, versions = read_label(reader), read_versions(reader)
        release.check_snapshot(label, index)
        if release.proves_effects and release.is_other(label) and self._describe_lacking(versions):
            raise release.mismatch(label, index + 1)
        release.reader = reader
        try:
            self._check_snapshot(versions)
            self.use(versions)
            yield
            self.status.finish_restore()
        except Exception as error:
            if type(error) is RecursionError:
                error.args = (f"{error}. {_RECURSION_ADVICE}",)
            if not label:
                release.check_unread_label(reader.prefix, index)
            is_foreign = release.is_outvoted or (
                label not in ("", release.own) and not release.is_neutral
            )
            if is_foreign and not reader.has_failed():
                is_ours = isinstance(error, RaftError)
                reason = str(error) if is_ours else f"restore() raised {safe_repr(error)}"
                raise release.unreadable(reason, label, index) from error
            self._check_snapshot(_required_by_snapshot(reader.prefix, has_failed=True))
            raise
        if not label:
            release.check_unread_label(reader.prefix, index)
            self._check_snapshot(_required_by_snapshot(reader.prefix, has_failed=False))
        # Set the versions again, because `restore` may have replaced the FSM's fields.
        self.use(versions)
        release.restored(label, index)

    def _check_snapshot(self, needed: Versions) -> None:
        if lacking := self._describe_lacking(needed):
            raise too_old_error("the snapshot", lacking)

    def add_version_header(self, view: FSMSnapshot) -> FSMSnapshot:
        """Return `view`, wrapped to write the release's label and a version header, if needed."""
        header = label_header(self.release.label)
        if self._activated.needs_header():
            header += version_header(self._activated)
        return _VersionedSnapshot(header, view) if header else view


def _required_by_snapshot(prefix: bytes, *, has_failed: bool) -> Versions:
    """Return the feature versions that a snapshot requires, judging by its first bytes.

    Called after an attempt to restore the snapshot. Client sessions count as a requirement only if
    that attempt failed. The application may have hidden an `ExactlyOnce` inside its own wrapper,
    and can then read the sessions although it does not appear to support them.
    """
    reader: BufferedReader = BufferedReader(BytesIO(prefix))
    versions = read_versions(reader)
    return versions._replace(sessions=has_failed and reader.read().startswith(SESSION_TABLE_MAGIC))


def _find_versioned_fsm(machines: list[FSM]) -> VersionedFSM | None:
    """Return the `VersionedFSM` among `machines`, or None.

    Raises `TypeError` if there are several, or if its `version` is not a valid number.
    """
    found = [each for each in machines if isinstance(each, VersionedFSM)]
    if len(found) > 1:
        names = " and ".join(type(each).__name__ for each in found)
        raise TypeError(f"{names} inherit from VersionedFSM: only one of them can have a version")
    for each in found:
        version = getattr(each, "version", None)
        if type(version) is not int or not 0 <= version <= _MAX_VERSION:
            raise TypeError(
                f"{type(each).__name__}.version is {version!r:.100}, but a VersionedFSM needs a"
                f" whole number from 0 to {_MAX_VERSION:,} as its version, as in `version = 1`"
            )
    return found[0] if found else None


class _VersionedSnapshot:
    """A snapshot view that writes a version header before the FSM's own data."""

    def __init__(self, header: bytes, view: FSMSnapshot) -> None:
        self._header = header
        self._view = view
        self.release = view.release

    def persist(self, sink: SnapshotSink) -> None:
        sink.write(self._header)
        write_view(self._view, sink)
