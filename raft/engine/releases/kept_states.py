"""Keeps the states that switches and restores replace, as backups that `raft restore` accepts.

The next release's `restore` may drop data that it does not know, and snapshots are soon pruned.

- `<index>-<release>.raft` is the last state of a release. The newest three are kept.
- `restore-<index>.raft` is the leader's last state before a restore. The newest three are kept.
- `own-<index>.raft` is this server's own state from before a deployment. A switch gives all servers
  the state of one, which may be the wrong one. The newest three are kept.
- `disputed-<index>.raft` is the same if results have differed. Only the operator deletes it.
- `outvoted-<index>.raft` is a state that a majority has contradicted. The newest three are kept.
- `minority-<index>.raft` is the same if no result has differed, so that it may be right.
- `start.raft` is the state with which the first release began, until the first switch. From there,
  `raft backup --before` can replay the commands whose data later snapshots have omitted.
"""

import re
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Protocol, runtime_checkable

from raft.consensus.storage.raft_log import RaftLog
from raft.engine.releases.labels import Opening, find_sealed_release, relabel
from raft.errors import RaftError
from raft.interfaces import SnapshotStore
from raft.logs import Logger
from raft.messages import SnapshotReader
from raft.types import NO_INDEX, SnapshotMeta

_KEPT_SWITCHES = _KEPT_OF_KIND = 3
_SWITCH_NAME = re.compile(r"(\d+)-.+\.raft", re.ASCII)
_START_NAME = "start.raft"


class _Folder(Protocol):
    """The `BackupFolder` of a `FileSnapshotStore`. Other stores keep no states."""

    path: Path

    def write(self, name: str, meta: SnapshotMeta, reader: SnapshotReader) -> None: ...


@runtime_checkable
class WithInterimSnapshots(Protocol):
    """A `FileSnapshotStore`. In other stores, every snapshot is a regular one."""

    def _is_interim(self, snapshot_id: str) -> bool: ...

    def _mark_interim(self, snapshot_id: str) -> None: ...

    def _mark_regular(self, snapshot_id: str) -> None: ...


class KeptStates:
    """Copies snapshots to backups, at startup, on the snapshot thread, and during a restore."""

    def __init__(
        self,
        snapshots: SnapshotStore,
        log: RaftLog,
        cluster_id: Callable[[], str | None],
        logger: Logger,
    ) -> None:
        self._snapshots, self._log = snapshots, log
        self._cluster_id, self._logger = cluster_id, logger
        self.folder: _Folder | None = getattr(snapshots, "_backup_folder", None)
        self.openings: deque[Opening] = deque()  # the FSM thread appends them
        self._first_opening: Opening | None = None  # until it has a snapshot
        self._switched_at = NO_INDEX  # the seal of the last switch, until it has a snapshot
        self._crashed = ""  # the release that this server has taken over, and whose state it keeps
        self.paths = self._list()  # for the operator; any thread may read this and `failure`
        self.failure = ""
        self.replaced: SnapshotMeta | None = None  # by the latest restore that this node has led

    def _find(self, pattern: str) -> list[Path]:
        return [] if self.folder is None else sorted(self.folder.path.glob(pattern))

    def _switches(self) -> list[Path]:
        found = [path for path in self._find("*.raft") if _SWITCH_NAME.fullmatch(path.name)]
        return sorted(found, key=lambda path: int(path.name.partition("-")[0]))

    def _list(self) -> list[Path]:
        return self._switches() + self._find("disputed-*.raft") + self._find("outvoted-*.raft")

    def keep_own(self, meta: SnapshotMeta) -> None:
        """Keep this server's own state, in case it differs although no result has shown that."""
        self._keep_among_newest("own", meta)

    def keep_crashed(self, meta: SnapshotMeta, release: str) -> None:
        """Keep the last snapshot of a release whose sealed state other code will write."""
        self._crashed = release
        self._keep_switch(meta, release)

    def keep_disputed(self, meta: SnapshotMeta, entry: int) -> None:
        """Keep this server's own state, once for each `entry` whose results have differed."""
        if not self._find(name := f"disputed-{entry}.raft"):
            self._keep(name, meta)

    def keep_replaced(self, meta: SnapshotMeta | None) -> None:
        """Keep the state that a user restore is about to replace, unless it could not be saved."""
        self.replaced = meta
        if meta is not None:
            self._keep_among_newest("restore", meta)

    def keep_outvoted(self, kind: str, verdict: int, error: BaseException | None) -> None:
        """Keep the snapshot at the entry `verdict`, or else report the `error` of taking it."""
        try:
            meta = next((each for each in self._snapshots.list() if each.index == verdict), None)
        except (RaftError, OSError) as store_error:
            meta, error = None, store_error
        if meta is not None:
            self._keep_among_newest(kind, meta)
        elif error is not None:
            self._report(error)

    def _keep_among_newest(self, kind: str, meta: SnapshotMeta) -> None:
        if self._keep(f"{kind}-{meta.index}.raft", meta):
            with suppress(OSError):
                name = re.compile(rf"{kind}-\d+\.raft", re.ASCII)
                found = [i for i in self._find("*.raft") if name.fullmatch(i.name)]
                found.sort(key=lambda path: int(path.stem.partition("-")[2]))
                for path in found[:-_KEPT_OF_KIND]:
                    path.unlink()
            self.paths = self._list()

    def catch_up(self) -> None:
        """Keep the states of the releases that have ended. Call this before each snapshot."""
        if self.folder is None:
            self.openings.clear()
        try:
            while self.openings:
                if (opening := self.openings.popleft()).sealed_at:
                    self._keep_sealed(opening)
                else:
                    self._first_opening = opening
            if (first := self._first_opening) is not None:
                later = [each for each in self._snapshots.list() if each.index >= first.index]
                if later:
                    self._first_opening = None
                    self._keep(_START_NAME, later[-1])
            if self._switched_at:
                self._keep_base()
        except (RaftError, OSError) as error:
            self._report(error)

    def _keep_base(self) -> None:
        """Make a release's first snapshot regular, because its code cannot replay earlier ones."""
        later = [each for each in self._snapshots.list() if each.index >= self._switched_at]
        if later and isinstance(self._snapshots, WithInterimSnapshots):
            self._switched_at = NO_INDEX
            self._snapshots._mark_regular(later[-1].id)

    def _keep_sealed(self, opening: Opening) -> None:
        sealed = opening.sealed or find_sealed_release(self._log, opening.sealed_at) or "unknown"
        indexes = range(opening.sealed_at, opening.index)
        meta = next((each for each in self._snapshots.list() if each.index in indexes), None)
        if sealed == opening.label:
            return
        self._switched_at, crashed, self._crashed = opening.sealed_at, self._crashed, ""
        # A server of the old release may lack the snapshot, but the new release began with it.
        if meta is not None and sealed != crashed:
            self._keep_switch(meta, sealed)

    def _keep_switch(self, meta: SnapshotMeta, release: str) -> None:
        if self._find(f"{meta.index}-*.raft"):
            return
        self._first_opening = None
        if self._keep(f"{meta.index}-{re.sub(r'[^A-Za-z0-9_.+-]', '_', release)}.raft", meta):
            for path in self._switches()[:-_KEPT_SWITCHES] + self._find(_START_NAME):
                path.unlink()
            self.paths = self._list()

    def _keep(self, name: str, snapshot: SnapshotMeta) -> bool:
        if self.folder is None:
            return False
        try:
            meta, reader = self._snapshots.open(snapshot.id)
            with closing(reader):
                meta = replace(meta, cluster_id=self._cluster_id() or "")
                self.folder.write(name, *relabel(meta, reader, ""))
        except (RaftError, OSError) as error:
            self._report(error)
            return False
        self.paths, self.failure = self._list(), ""
        self._logger.info("kept a state path=%s", self.folder.path / name)
        return True

    def _report(self, error: BaseException) -> None:
        self.failure = str(error)
        self._logger.error(
            "failed to keep the state from before a switch or restore error=%s", error
        )
