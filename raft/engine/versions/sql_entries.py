"""Passes control entries to a `SQLiteFSM`. See `raft/encoding/sql_control.py` for the design."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from raft.encoding.sql_control import Action, SQLControl, parse_control_entry
from raft.engine.diagnostics.command_stats import count_application_commands
from raft.errors import FSMHaltError, LogCorruptError, LogNotFoundError, SnapshotError
from raft.types import NO_INDEX, Log, LogType


class MissedAbortError(SnapshotError):
    """The state has the effect of a command that the entry at `index` aborts."""

    index = NO_INDEX


class SQLEntries:
    """Applies control entries, and reads ahead in the log for them. FSM thread only.

    An entry that aborts a command necessarily comes after that command. So the machine looks for
    one before each command, and while a long one runs (`sql_aborts.py`).
    """

    def __init__(self, control: SQLControl, on_news: Callable[[], None]) -> None:
        self.control = control
        self._on_news = on_news  # makes the node send a new report
        # Returns some committed entries from an index on, or none if there are no more.
        self.read_committed: Callable[[int], Sequence[Log]] = lambda _: ()
        self.is_recovering = False
        # For a replay without a node: up to here, only an entry of the log can end a command.
        self.completed_index = NO_INDEX
        self._term_start = NO_INDEX  # the latest no-op that was scanned
        self.is_restore_due: Callable[[], bool] = bool
        self.is_abandoned = False  # True if the running batch has failed for a restore or a stop
        self._found: dict[int, set[Action]] = {}  # by command
        self._scanned_from = self._scanned_index = self._decided_index = NO_INDEX
        control.find_decision = self._find_decision

    def apply(self, log: Log) -> None:
        """Apply a barrier, if it concerns the machine."""
        match parse_control_entry(log):
            case Action.BUDGET, max_steps:
                self.control.set_budget(log, max_steps)
            case Action.REHEARSE, version:
                # The leader appends no command until it has decided on the migration.
                is_obsolete = self.is_recovering or any(
                    count_application_commands([each]) for each in self._entries_after(log.index)
                )
                self.control.rehearse(log, version, is_obsolete=is_obsolete)
                self._on_news()

    def conclude(self, log: Log) -> None:
        """Raise `MissedAbortError` if `log` aborts a command that this server has completed."""
        found = parse_control_entry(log)
        is_decision = found is not None and found[0] in (Action.ABORT, Action.RESUME)
        if found and is_decision and not self.control.conclude(*found):
            error = MissedAbortError(
                f"This server completed entry {found[1]} before it learned that the others had"
                " aborted it. It applies nothing until a leader has sent it a snapshot."
            )
            error.index = log.index
            raise error

    def await_decision(self, sleep: Callable[[], bool], index: int) -> None:
        """Block until the log decides on a command. `sleep` returns False once the node stops."""
        self._on_news()
        while self._find_decision(index) <= {Action.PAUSE}:
            if not sleep():
                self._abandon()

    def _abandon(self) -> None:
        self.is_abandoned = True
        raise FSMHaltError("the command was abandoned")

    def _find_decision(self, index: int) -> set[Action]:
        if self.is_restore_due():  # the decision may be among the entries that it skips
            self._abandon()
        if not self._scanned_from <= index <= self._scanned_index:
            self._scanned_from = self._scanned_index = self._term_start = index
            self._found, self._decided_index = {}, NO_INDEX
        for log in self._entries_after(self._scanned_index):
            self._scanned_index = log.index
            action, number = parse_control_entry(log) or (None, NO_INDEX)
            if action in (Action.PAUSE, Action.ABORT) and number > self._decided_index:
                self._found.setdefault(number, set()).add(action)
            if action in (Action.ABORT, Action.RESUME):
                self._decided_index = max(self._decided_index, number)
            elif log.type is LogType.NOOP:
                self._term_start = log.index
            elif action is Action.BUDGET and self.control.await_decision is None:
                # A leader sets a budget only after it has applied the entries of earlier terms.
                self.completed_index = max(self.completed_index, self._term_start - 1)
        found = self._found.get(index, set())
        has_ended = index <= max(self._decided_index, self.completed_index)
        return {Action.RESUME} if has_ended and Action.ABORT not in found else found

    def _entries_after(self, index: int) -> Iterator[Log]:
        with suppress(LogCorruptError, LogNotFoundError):  # handled when that entry is due
            while logs := self.read_committed(index + 1):
                yield from logs
                index = logs[-1].index
