"""State machines that record the commands they apply, for node and cluster tests.

Their only state is the list of applied commands, so a test can compare two replicas entry by entry,
and can check the contents of a snapshot.
"""

from collections.abc import Callable, Sequence
from typing import Any

from raft.codec import dumps, loads
from raft.interfaces import FSMSnapshot, SnapshotSink
from raft.messages import SnapshotReader
from raft.types import Configuration, Log, LogType

_READ_CHUNK_SIZE = 64 * 1024


def _see_nothing(_: Log) -> None:
    """Do nothing. This is the default `on_apply` and `on_restore` callback."""


class RecordingFSM:
    """A state machine that records every command, and returns the number recorded so far.

    `on_apply` and `on_restore` are called on the FSM thread for each command that is applied or
    restored. Their exceptions propagate. The recorded commands can be read from any thread.
    """

    def __init__(
        self,
        on_apply: Callable[[Log], None] = _see_nothing,
        on_restore: Callable[[Log], None] = _see_nothing,
    ) -> None:
        self._on_apply = on_apply
        self._on_restore = on_restore
        # Readers need no lock, because the list is only appended to or replaced.
        self._logs: list[Log] = []
        self.restores = 0

    def watch(self, on_apply: Callable[[Log], None], on_restore: Callable[[Log], None]) -> None:
        """Replace the `on_apply` and `on_restore` callbacks."""
        self._on_apply, self._on_restore = on_apply, on_restore

    def logs(self) -> list[Log]:
        """Return a copy of the applied entries in order, including those from a snapshot."""
        return list(self._logs)

    def commands(self) -> list[bytes]:
        """Return the data of the commands applied, in order."""
        return [log.data for log in list(self._logs)]

    def apply(self, log: Log) -> int:
        """Record a command."""
        self._on_apply(log)
        self._logs.append(log)
        return len(self._logs)

    def snapshot(self) -> FSMSnapshot:
        """Return a snapshot that holds a copy of the recorded commands."""
        return RecordedSnapshot(list(self._logs))

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the recorded commands with those in a snapshot."""
        pieces = []
        while piece := reader.read(_READ_CHUNK_SIZE):
            pieces.append(piece)
        logs = [Log(index, term, data=data) for index, term, data in loads(b"".join(pieces))]
        for log in logs:
            self._on_restore(log)
        self._logs = logs
        self.restores += 1


class BatchingRecordingFSM(RecordingFSM):
    """A batching `RecordingFSM` that also records batch boundaries and configuration entries."""

    def __init__(
        self,
        on_apply: Callable[[Log], None] = _see_nothing,
        on_restore: Callable[[Log], None] = _see_nothing,
    ) -> None:
        super().__init__(on_apply, on_restore)
        self.batches: list[tuple[int, ...]] = []
        self.configurations: list[Log] = []

    def apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        """Record a batch of entries. The result of a configuration entry is None."""
        self.batches.append(tuple(log.index for log in logs))
        results: list[Any] = []
        for log in logs:
            if log.type is LogType.COMMAND:
                results.append(self.apply(log))
            else:
                self.configurations.append(log)
                results.append(None)
        return results


class ConfigurationRecordingFSM(RecordingFSM):
    """A `RecordingFSM` that implements `ConfigurationStore` to record committed configurations."""

    def __init__(
        self,
        on_apply: Callable[[Log], None] = _see_nothing,
        on_restore: Callable[[Log], None] = _see_nothing,
    ) -> None:
        super().__init__(on_apply, on_restore)
        self.configurations: list[tuple[int, Configuration]] = []

    def store_configuration(self, index: int, configuration: Configuration) -> None:
        """Record a configuration."""
        self.configurations.append((index, configuration))


class RecordedSnapshot:
    """A point-in-time snapshot of a `RecordingFSM`."""

    def __init__(self, logs: list[Log]) -> None:
        self._logs = logs
        self.released = False

    def persist(self, sink: SnapshotSink) -> None:
        """Write the index, term and data of every command to `sink`."""
        sink.write(dumps([[log.index, log.term, log.data] for log in self._logs]))

    def release(self) -> None:
        """Set `released`, so that tests can check that the node released the snapshot."""
        self.released = True
