"""The state machines of `--persistent` runs: `PersistentFSM`s on a simulated file.

They do only what the contract requires. Commands are not synced, a restore is not atomic, and a
restore leaves the old position in place. They report every entry that is delivered twice. A skipped
entry is found by the oracle, which compares the number of commands in the states at each index.

With `prove_effects`, a machine reports its effects like a `SQLiteFSM`. They depend on its
`Program.code`, so two releases with one code stand for a harmless edit.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raft.encoding.results import Raised
from raft.messages import SnapshotReader
from raft.persistent import PersistentFSM, Position
from raft.testing.simulation.machine import NO_MARK, CommandRefusedError, VersionedMarkedFSM
from raft.types import Log, LogType

_SYNC_SECONDS = 0.003


class StoredState(NamedTuple):
    """The content of a machine's file after one transaction."""

    position: str | None = None
    mark: bytes = NO_MARK
    logs: tuple[Log, ...] = ()
    results: tuple[tuple[int, object], ...] = ()  # (index, result or `Raised`)
    version: int | None = 0  # of the latest migration; None if it was before a restore
    is_restoring: bool = False  # True from the start of a restore until `store_position`


@dataclass(slots=True)
class StateFile:
    """A machine's file. It survives restarts, and is erased with the server's disk."""

    # The synced content, followed by the content after each later transaction.
    history: list[StoredState] = field(default_factory=lambda: [StoredState()])
    copies: list[StoredState] = field(default_factory=list)  # made by an operator
    has_lost_snapshots: bool = False  # if True, a start may replay from before the stored results
    crashes_at_sync: bool = False  # if True, the process crashes in its next `store_position`


class PersistentMarkedFSM(VersionedMarkedFSM, PersistentFSM):
    """A `MarkedFSM` that keeps its state and position in a `StateFile`. Call `open` first."""

    def open(self, file: StateFile) -> None:
        """Continue from the latest content of `file`."""
        self._file = file
        self._logs, self.mark = list(self._stored.logs), self._stored.mark
        self._is_state_current = False  # the first restore may move the state back

    def prove_effects(self) -> None:
        """Report the effect of each command and migration, which lets this machine be a guest."""
        self._effect_basis = "simulation"

    def _prove(self, log: Log) -> None:
        if self._effect_basis:
            self._report_effect(log, b"%d %d" % (self.code, self.count()))

    @property
    def _stored(self) -> StoredState:
        return self._file.history[-1]

    def _commit(self, **changes: Any) -> None:
        self._file.history.append(self._stored._replace(**changes))

    def _check_is_new(self, log: Log) -> None:
        stored = Position.decode(self._stored.position).index
        if self._stored.is_restoring:
            self._on_violation(f"got entry {log.index} before its restore was complete")
        elif log.index <= stored:
            self._on_violation(f"got entry {log.index} twice: its position is {stored}")

    def load_position(self) -> str | None:
        """Return the stored position."""
        return self._stored.position

    def store_position(self, position: str) -> None:
        """Store the position and sync the file. A crash may come before or after either."""
        old, new = Position.decode(self._stored.position), Position.decode(position)
        if new.index < old.index and not self._stored.is_restoring:
            self._on_violation(f"had its position set back from {old.index} to {new.index}")
        self.sleep(_SYNC_SECONDS)
        self._commit(position=position, is_restoring=False)
        if self._file.crashes_at_sync:
            self._file.crashes_at_sync = False
            self.end_process()
        self.sleep(_SYNC_SECONDS)
        del self._file.history[:-1]

    def apply(self, log: Log) -> int:
        """Record a command, and store it with its result and position."""
        self._check_is_new(log)
        if self._stored.version not in (None, self.version_in_use):
            self._on_violation(f"missed the migration to version {self.version_in_use}")
        self._prove(log)
        try:
            count = super().apply(log)
        except CommandRefusedError as error:
            self._store_command(log, Raised(error))
            raise
        self._store_command(log, count)
        return count

    def _store_command(self, log: Log, result: object) -> None:
        new = ((log.index, result),) if self.needs_result(log) else ()
        self._commit(
            position=self.position_after(log),
            logs=tuple(self._logs),
            results=self._stored.results + new,
        )

    def load_result(self, log: Log) -> Any:
        """Return the stored result of a command. Only a lost snapshot excuses its absence."""
        results = dict(self._stored.results)
        if log.index not in results and not self._file.has_lost_snapshots:
            self._on_violation(f"needs the result of entry {log.index}, which it has discarded")
        return results[log.index]

    def discard_results(self, index: int) -> None:
        """Delete the results up to `index`."""
        self._commit(results=tuple(each for each in self._stored.results if each[0] > index))

    def migrate(self, log: Log, version: int) -> None:
        """Store the new version."""
        self._check_is_new(log)
        self._prove(log)
        self._commit(position=self.position_after(log), version=version)

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the state in two transactions, of which the first only destroys it."""
        half = self._stored.logs[: len(self._stored.logs) // 2]
        self._commit(logs=half, results=(), version=None, is_restoring=True)
        super().restore(reader)
        self._commit(logs=tuple(self._logs), mark=self.mark)


class PersistentBatchingFSM(PersistentMarkedFSM):
    """A `PersistentMarkedFSM` that applies commands in batches."""

    def apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        """Apply a batch. A command that fails gets a `Raised`."""
        results: list[Any] = []
        for log in logs:
            if log.type is not LogType.COMMAND:
                self._check_is_new(log)
                self._commit(position=self.position_after(log))
                results.append(None)
                continue
            try:
                results.append(self.apply(log))
            except CommandRefusedError as error:
                results.append(Raised(error))
        return results
