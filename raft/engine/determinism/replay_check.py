"""Notices a replay that changes a result which this server has acknowledged.

A clean stop under a release replays nothing, so this concerns crashes and nodes without a release.
Results that other servers have acknowledged are left to those, because this replay may have
repaired a wrong state.

A sole voter under a release halts if a command raises that had succeeded. Its code is the same, so
an input is missing, and its next snapshot would lose the write permanently.

A machine that keeps its data elsewhere, and skips the commands that it has, is not reported. It
shows itself by having the same state when it is built as after the replay.
"""

import os
from collections.abc import Callable

from raft.engine.determinism.marks import NOT_APPLIED, RAISED, differ
from raft.engine.determinism.result_record import ResultRecord
from raft.engine.determinism.state_hash import UNAVAILABLE, StateHasher, are_comparable
from raft.engine.fsm.faults import LostWriteError
from raft.logs import Logger
from raft.status.findings import Finding, Kind
from raft.types import NO_INDEX, Log, ServerID


class ReplayCheck:
    """Compares replayed entries with the record. FSM thread only, except for `describe`."""

    def __init__(
        self,
        server_id: ServerID,
        record: ResultRecord,
        hasher: StateHasher,
        logger: Logger,
        *,
        keep_copy: Callable[[], str],
        is_development: bool,
    ) -> None:
        self._server_id, self._record = server_id, record
        self._hasher, self._logger = hasher, logger
        self._keep_copy = keep_copy  # copies the stores, and returns the folder
        self.is_development = is_development  # there the code changes all day, so only log
        self.is_only_copy: Callable[[], bool] = bool  # True on a sole voter, with the same code
        self.suspects: list[int] = []  # the changed entries that have not been judged yet
        self.has_compared = self._has_varied = self._is_repeated = False
        self._initial_state: int | None = None

    def before_first_use(self, start: int) -> None:
        """Hash the new machine, if acknowledged entries after `start` will be replayed."""
        if self._initial_state is None:
            is_needed = self._record.last_acknowledged > start
            self._initial_state = self._hasher.hash_unless_locked() if is_needed else UNAVAILABLE

    def knows_initial_state(self) -> bool:
        """Return True if a hash can show whether the replay has changed the state."""
        initial = self._initial_state or UNAVAILABLE
        return are_comparable(initial, initial)

    def _has_initial_state(self) -> bool:
        return self.knows_initial_state() and self._hasher.hash_and_wait() == self._initial_state

    def compare(self, log: Log, mark: int, acknowledged: int) -> None:
        """Note the replay of an entry that this server has acknowledged.

        Raises `LostWriteError` if the node must not go on.
        """
        has_succeeded = not {acknowledged, self._record.mark(log.index)} & {RAISED, NOT_APPLIED}
        if mark == RAISED and has_succeeded and self.is_only_copy() and not self.is_development:
            raise LostWriteError(
                f"entry {log.index}, which had succeeded before the restart, so this node stopped"
                " rather than lose that write. Bring back the data files and variables that the"
                " command used, and restart the node. To go on without such writes, delete"
                f" {self._record.path} first",
                log.index,
            )
        self.has_compared = True
        self._is_repeated |= log.index == self._record.findings.changed
        if differ(mark, acknowledged):
            self.suspects.append(log.index)

    def _has_begun_to_raise(self, index: int) -> bool:
        """Such a command may miss a field that snapshots forget, and that no hash shows either."""
        *_, mark, acknowledged = self._record.slot(index)
        return mark == RAISED != acknowledged

    def _excuse(self, indexes: list[int]) -> None:
        for index in indexes:
            self._record.accept(index)
            self._has_varied = True
        self.suspects = sorted(set(self.suspects) - set(indexes))

    def _excuse_harmless_changes(self) -> None:
        """Drop the suspects whose changed results are no evidence of a changed state."""
        if self.is_development:
            self._excuse(self.suspects)
        elif self._record.findings.results_vary:
            varied = [index for index in self.suspects if not self._has_ever_raised(index)]
            self._excuse(varied)
            if varied:
                self._logger.warning(
                    "the replay has changed results that have varied before, and cannot tell"
                    " whether the state has changed index=%d",
                    varied[0],
                )
        elif self.suspects and self._has_initial_state():
            harmless = [i for i in self.suspects if not self._has_begun_to_raise(i)]
            if harmless == self.suspects:
                self._logger.warning(
                    "the replay has changed results, but not the state. That is harmless if the"
                    " state machine keeps its data elsewhere, and skips the commands that it has"
                    " index=%d",
                    harmless[0],
                )
            self._excuse(harmless)

    def _has_ever_raised(self, index: int) -> bool:
        _, _, replayed, acknowledged = self._record.slot(index)
        return RAISED in (replayed, acknowledged)

    def finish(self, end: int) -> None:
        """Judge a replay that has reached `end`, the last entry that was applied before it."""
        record, found = self._record, self._record.findings
        self._excuse_harmless_changes()
        if self.has_compared:
            found.results_vary = self._has_varied
        if self.suspects and not found.changed:
            found.copy_name, found.copy_end = self._copy_stores(), end
        if self._is_repeated or not found.changed:  # or else a snapshot has the changed state
            found.changed = self.suspects[0] if self.suspects else NO_INDEX
        self.reset()
        record.save()
        if found.changed:
            self._logger.error("%s", self.describe())

    def reset(self) -> None:
        self.suspects = []
        self.has_compared = self._has_varied = self._is_repeated = False

    def _copy_stores(self) -> str:
        """Keep the snapshots and the log. On this thread, no snapshot can replace them first."""
        try:
            return os.path.basename(self._keep_copy())
        except Exception as error:  # noqa: BLE001 - any error of a store; the node must go on
            self._logger.error("failed to keep a copy of the snapshots and the log error=%s", error)
            return ""

    def describe(self) -> Finding | None:
        """Return the finding, or None if there is none. For any thread."""
        found, path, own = self._record.findings, self._record.path, self._server_id
        if not found.changed:
            return None
        if found.changed > found.copy_end:
            return Finding(
                Kind.CHANGED_RESULTS,
                f"The earlier results of {own} are back. But it has acknowledged entry"
                f" {found.changed} with the code in between, and that entry has another result"
                " now. No write is lost.",
                steps=[
                    "Check the commands from there on with `raft log --all`, and run `raft"
                    " accept-results`."
                ],
                servers=[own],
            )
        way_back = "restore a backup"
        if found.copy_name and path is not None:
            way_back = (
                f"run `raft backup earlier.raft --before {found.copy_end + 1} --from"
                f" {path.with_name(found.copy_name)}` on {own} with that code, and `raft restore"
                " earlier.raft`"
            )
        return Finding(
            Kind.CHANGED_RESULTS,
            f"Since a restart, entry {found.changed} has another result than {own} had"
            " acknowledged: `apply` has changed or is not deterministic, or snapshots lack a part"
            " of the state.",
            steps=[
                "If only results have changed, or the present state is right, run `raft"
                " accept-results`, and keep durations and host names out of results.",
                "To undo a change, restart all servers with the earlier code.",
                f"If this finding stays for the same entry, {way_back}, which drops later writes.",
            ],
            servers=[own],
        )
