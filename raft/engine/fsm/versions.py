"""What the program of a server knows, what an entry needs, and by which versions the state goes.

Servers have different programs during a deployment, or because one was forgotten. An entry that
needs more than every program knows says so in its extensions: a command of a session, and the entry
from which on a version is used. A server that lacks it waits there until its program is newer. It
stays a member, keeps the log, and votes. `roles/leadership/upgrades.py` has the leader's part.

A command's data needs nothing by itself. Logs of early releases have stray commands of the shared
parts, which went to the user's own state machine: all servers would wait there.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from io import BufferedReader, BytesIO
from typing import NamedTuple

from raft.compat.shared_format import VERSION_ENTRY_DATA, describe_shared_version
from raft.engine.fsm.streams import RestoreReader
from raft.errors import SnapshotError, too_old
from raft.interfaces import FSM, FSMSnapshot, PartsFSM, SnapshotSink, VersionedFSM, layers
from raft.messages import RPCHeader
from raft.sessions import OPERATION_MARK, SNAPSHOT_MARK, ExactlyOnce
from raft.types import Log, LogType

_LARGEST = 10**9 - 1
_RAISED = b"version "  # begins the extensions of an entry that raises versions
_NUMBERS = re.compile(rb"version (\d{1,9}) (\d{1,9})\n?")

VERSIONS_MARK = SNAPSHOT_MARK + b"\0\0\0\1\xc1"
"""Snapshots with a line of versions begin so: to early releases, a damaged table of sessions."""


class Versions(NamedTuple):
    """What a program knows, what an entry needs, or what the state uses."""

    sessions: int = 0  # 1 for `ExactlyOnce`
    shared: int = 0  # of the `PartsFSM`
    own: int = 0  # of the user's own state machine

    def lacks(self, needed: Versions) -> str:
        """Return what is missing here, as people call it; empty for nothing."""
        if self.sessions < needed.sessions:
            return "raft.sessions.ExactlyOnce"
        if self.shared < needed.shared:
            return describe_shared_version(needed.shared)
        return f"version {needed.own} of the state machine" if self.own < needed.own else ""

    def join(self, other: Versions) -> Versions:
        """Return the higher of each."""
        return Versions(*map(max, self, other))

    def beyond(self, other: Versions) -> Versions:
        """Return those that are higher than the other's, and 0 for the rest."""
        return Versions(*(a if a > b else 0 for a, b in zip(self, other, strict=True)))

    def is_past_early_releases(self) -> bool:
        """Tell whether 8be7f14 would decide otherwise by these versions."""
        return self.shared > 1 or self.own > 0


def known_by(header: RPCHeader, *, if_silent: int = 0) -> Versions:
    """Return what a server says that it knows.

    Early releases and other protocols say nothing of the shared parts: they count as `if_silent`.
    """
    return Versions(not header.lacks_sessions, *(header.versions or (if_silent, 0)))


def raising(to: Versions, used: Versions) -> tuple[LogType, bytes, bytes]:
    """Return type, data and extensions of the entry from which on versions are used.

    Early releases pass over a barrier. Where they can be made to halt, that is better than another
    state. They cannot without the shared parts: the user's state machine would get the command.
    """
    halts_early = to.is_past_early_releases() and to.join(used).shared
    return LogType.COMMAND if halts_early else LogType.BARRIER, VERSION_ENTRY_DATA, _pack(to)


def raised_by(log: Log) -> Versions | None:
    """Return what is used from an entry on, None if it raises nothing."""
    return _unpack(log.extensions) if log.data == VERSION_ENTRY_DATA else None


def _pack(versions: Versions) -> bytes:
    return _RAISED + b"%d %d" % (versions.shared, versions.own)


def _unpack(data: bytes) -> Versions | None:
    found = _NUMBERS.fullmatch(data)
    return None if found is None else Versions(0, int(found[1]), int(found[2]))


def read_versions(reader: BufferedReader) -> Versions:
    """Take the line of versions off the beginning of a snapshot, if it has one."""
    if not reader.peek(len(VERSIONS_MARK)).startswith(VERSIONS_MARK):
        return Versions()
    reader.read(len(VERSIONS_MARK))
    versions = _unpack(reader.readline(len(_pack(Versions(0, _LARGEST, _LARGEST))) + 1))
    if versions is None:
        raise SnapshotError("the snapshot is damaged: its line of versions cannot be read")
    return versions


class Program:
    """The versions of one state machine. The FSM thread changes them; any thread may look."""

    def __init__(self, fsm: FSM) -> None:
        inside = list(layers(fsm))
        self.sessions = fsm if isinstance(fsm, ExactlyOnce) else None
        self.parts = next((each for each in inside if isinstance(each, PartsFSM)), None)
        self._own = _versioned(inside)
        self.knows = Versions(
            self.sessions is not None,
            self.parts.newest if self.parts else 0,
            0 if self._own is None else self._own.version,
        )
        self._marks = (_RAISED,) if self.knows.sessions else (_RAISED, OPERATION_MARK)
        self._raised = Versions()  # by entries, or by the snapshot that was restored
        self.use(self._raised)

    def said(self) -> tuple[int, ...]:
        """Return what messages say of it beside `lacks_sessions`; nothing for a plain one."""
        return self.knows[1:] if any(self.knows) else ()

    def used(self) -> Versions:
        """Return what the state uses: a server that lacks any of it waits anyhow."""
        has_sessions = self.sessions is not None and self.sessions.is_used()
        has_parts = self.parts is not None and self.parts.is_used()
        return self._raised.join(Versions(has_sessions, has_parts))

    def missing_at(self, other: RPCHeader) -> str:
        """Return what another server lacks of what the state uses, as far as it has said."""
        return known_by(other, if_silent=1).lacks(self.used()) if other.id else ""

    def fault_of(self, command: bytes) -> str:
        """Return why a command of the shared parts must not get into the log, if it must not."""
        return "" if self.parts is None else self.parts.fault_of(command)

    # ---- entries ----

    def known_part(self, logs: Sequence[Log]) -> Sequence[Log]:
        """Return the entries before one that needs more; one that raises versions comes alone.

        Raises `TooOldError` if the first one needs more.
        """
        for place, log in enumerate(logs):
            if not log.extensions or not log.extensions.startswith(self._marks):
                continue  # as almost all
            needed = raised_by(log) or Versions(log.extensions.startswith(OPERATION_MARK))
            if not any(needed):
                continue  # extensions of the user's
            if place:
                return logs[:place]
            if lacking := self.knows.lacks(needed):
                raise too_old(f"entry {log.index}", lacking)
            return logs[:1]
        return logs

    def go_on_by(self, raised: Versions) -> None:
        """Go by the versions that an entry raises; they never fall there."""
        if self._raised.lacks(raised):
            self.use(self._raised.join(raised))

    def use(self, versions: Versions) -> None:
        """Go by these versions, which the program knows; raises what `use_version` does."""
        self._raised = versions
        if self.parts is not None:
            self.parts.use(max(1, versions.shared))
        if self._own is not None:
            self._own.use_version(versions.own)

    # ---- snapshots ----

    @contextmanager
    def restoring(self, reader: RestoreReader) -> Iterator[None]:
        """Go by the versions of a snapshot while it is restored; `TooOldError` if any is lacking.

        A plain state machine may read the stream inside, so nothing is read ahead of it.
        """
        versions = read_versions(reader) if any(self.knows) else Versions()
        self._check_snapshot(versions)
        self.use(versions)
        try:
            yield
        except Exception:
            self._check_snapshot(_needed_by(reader.begin, has_failed=True))
            raise
        self._check_snapshot(_needed_by(reader.begin, has_failed=False))
        self.use(versions)  # `restore` may have made all its fields anew

    def _check_snapshot(self, needed: Versions) -> None:
        if lacking := self.knows.lacks(needed):
            raise too_old("the snapshot", lacking)

    def stamp(self, view: FSMSnapshot) -> FSMSnapshot:
        """Return a view with the line of versions; without, while early releases can read it."""
        return _Stamped(self._raised, view) if self._raised.is_past_early_releases() else view


def _needed_by(begin: bytes, *, has_failed: bool) -> Versions:
    """Return what a snapshot needs that begins so, after the state machine has tried it.

    A wrapper of the user's may hide an `ExactlyOnce`. So sessions count only if the try has failed.
    """
    reader: BufferedReader = BufferedReader(BytesIO(begin))
    versions = read_versions(reader)
    return versions._replace(sessions=has_failed and reader.read().startswith(SNAPSHOT_MARK))


def _versioned(machines: list[FSM]) -> VersionedFSM | None:
    """Return the one of these that has a version; raise if that is not a number."""
    found = [each for each in machines if isinstance(each, VersionedFSM)]
    if len(found) > 1:
        names = " and ".join(type(each).__name__ for each in found)
        raise TypeError(f"{names} inherit from VersionedFSM: only one of them can have a version")
    for each in found:
        version = getattr(each, "version", None)
        if type(version) is not int or not 0 <= version <= _LARGEST:
            raise TypeError(
                f"{type(each).__name__}.version is {version!r:.100}: a VersionedFSM needs a whole"
                f" number from 0 to {_LARGEST:,} there, as in `version = 1`"
            )
    return found[0] if found else None


class _Stamped:
    """A view of a state machine, and by which versions it goes."""

    def __init__(self, versions: Versions, view: FSMSnapshot) -> None:
        self._versions = versions
        self._view = view
        self.release = view.release

    def persist(self, sink: SnapshotSink) -> None:
        sink.write(VERSIONS_MARK + _pack(self._versions) + b"\n")
        self._view.persist(sink)
