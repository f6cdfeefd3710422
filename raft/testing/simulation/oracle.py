"""The client oracle, which checks the results that clients saw against what the FSMs applied.

Every command is unique, and every user restore has a unique mark. The *version* of a state is the
index of its newest command or user restore. All servers have the same entry at a committed index
(checked by `raft.testing.invariants`), so a state contains every state of a lower version, unless a
user restore lies between them.
"""

import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import BinaryIO, NamedTuple

from raft.engine.versions.tracker import read_versions
from raft.errors import RaftError
from raft.interfaces import FSMSnapshot
from raft.sessions import ExactlyOnce
from raft.testing.simulation.machine import CODE_FACTOR, NO_MARK, MarkedFSM, code_of, unpack_state
from raft.types import NO_INDEX, Log, ServerID, SnapshotMeta


class ReadFloor(NamedTuple):
    """The oldest state that a linearizable read may return."""

    version: int = NO_INDEX
    restore: int = NO_INDEX  # index of the newest user restore known to have taken effect


@dataclass(slots=True)
class ClientOutcomes:
    """The outcomes that were reported to clients, for either commands or user restores."""

    acknowledged: dict[bytes, int] = field(default_factory=dict)  # values are log indexes
    refused: dict[bytes, None] = field(default_factory=dict)  # reported as definitely not applied
    unknown: dict[bytes, None] = field(default_factory=dict)


class _CapturingFSM:
    """A stub FSM that captures the inner snapshot data that `ExactlyOnce` passes to it."""

    data = b""

    def apply(self, log: Log) -> None:
        """Ignore the command."""

    def snapshot(self) -> FSMSnapshot:
        """Not supported: this stub is used only for restoring."""
        raise NotImplementedError

    def restore(self, reader: BinaryIO) -> None:
        """Store the snapshot's bytes in `data`."""
        self.data = reader.read()


class Oracle:
    """Checks the results that clients receive, and calls `fail` for each inconsistency.

    Its methods contain no switch point, so each is atomic with respect to other tasks.
    """

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self.commands = ClientOutcomes()
        self.restores = ClientOutcomes()
        self.reads = 0
        # True if the FSMs are wrapped in `ExactlyOnce`. Clients then retry, so a command may appear
        # in the log twice, and only its first occurrence takes effect.
        self.is_exactly_once = False
        self._applied: dict[bytes, int] = {}  # log index of every command that any FSM applied
        self._counts: dict[int, int] = {}  # number of commands in the state, by log index
        self._versions: dict[int, int] = {}  # FSM version that applied each log index
        self.leader_codes: dict[int, int] = {}  # `Program.code` of each term's leader
        self._terms: dict[int, int] = {}  # of the applied commands, by log index
        self.highest_version = 0  # highest FSM version that has applied a command
        self._restore_indexes: dict[bytes, int] = {NO_MARK: NO_INDEX}
        self._loaded_marks: dict[bytes, None] = {}  # restore marks that any FSM has loaded
        self._floor = ReadFloor()  # lower bound for all future reads

    # ---- state machine events ----

    def applied(self, node: ServerID, log: Log, count: int | None = None) -> None:
        """Record that an FSM applied `log` as its `count`th command.

        `count` is None if the FSM received the command in a snapshot.
        """
        if count is not None and self._counts.setdefault(log.index, count) != count:
            there = self._counts[log.index]
            self._fail(f"oracle: {node} holds {count} commands at {log.index}, others {there}")
        self._terms[log.index] = log.term
        index = self._applied.setdefault(log.data, log.index)
        if self.is_exactly_once and self._is_restored_between(index, log.index):
            self._applied[log.data] = max(index, log.index)  # the restore undid the first one
        elif index != log.index:
            self._fail(f"oracle: {log.data!r} is at {index}, but {node} applied it at {log.index}")
        if log.data in self.commands.refused:
            self._fail(f"oracle: {node} applied {log.data!r}, which was reported as not applied")

    def check_fsm_version(self, node: ServerID, index: int, version: int) -> None:
        """Check that all servers apply the command at `index` with the same FSM version."""
        if (first := self._versions.setdefault(index, version)) != version:
            self._fail(f"oracle: {node} applies {index} by version {version}, others by {first}")
        self.highest_version = max(self.highest_version, version)

    def has_right_code(self, log: Log) -> bool:
        """Return True if a state's command was applied by the code of the leader that took it."""
        return code_of(log) == self.leader_codes.get(log.term, 0)

    def _check_codes(self, what: str, logs: Sequence[Log]) -> None:
        if log := next((each for each in logs if not self.has_right_code(each)), None):
            self._fail(f"oracle: {what} has entry {log.index} from the wrong code {code_of(log)}")

    def _is_restored_between(self, one: int, other: int) -> bool:
        low, high = sorted((one, other))
        return any(low < index < high for index in self._restore_indexes.values())

    def restore_stored(self, meta: SnapshotMeta, data: bytes) -> None:
        """Record the log index of a user restore. Called before any snapshot is stored.

        The first snapshot that carries a mark is taken to be the restore itself, regardless of its
        flags.
        """
        try:
            inside = _CapturingFSM()
            reader: io.BufferedReader = io.BufferedReader(io.BytesIO(data))
            read_versions(reader)
            ExactlyOnce(inside).restore(reader)  # the table of sessions may come first
            mark, logs = unpack_state(inside.data)
        except ValueError, RaftError:
            return  # the backup is unreadable, so no state can descend from it
        self._restore_indexes.setdefault(mark, meta.index)
        self._check_codes(f"snapshot {meta.id}", logs)

    def record_mark_loaded(self, node: ServerID, mark: bytes) -> None:
        """Record that an FSM loaded a state descending from the user restore `mark`."""
        self._loaded_marks[mark] = None
        if mark in self.restores.refused:
            self._fail(f"oracle: {node} shows restore {mark!r}, which was reported as not applied")

    # ---- client results ----

    def acknowledged(self, command: bytes, index: int, result: object = None) -> None:
        """Record that a client saw `command` succeed, and check its index and result."""
        if self.is_exactly_once:
            index = min(index, self._applied.get(command, index))
            self.commands.unknown.pop(command, None)
        self.commands.acknowledged[command] = index
        if result is not None and index in self._counts:
            there = self._counts[index] + CODE_FACTOR * self.leader_codes.get(self._terms[index], 0)
            if result != there:
                self._fail(f"oracle: {command!r} returned {result}, expected {there}")
        if self._applied.get(command) != index:
            at = self._applied.get(command)
            self._fail(f"oracle: {command!r} was acknowledged at {index}, but was applied at {at}")
        self._raise_floor(index)

    def refused(self, command: bytes) -> None:
        """Record that a client was told that `command` was definitely not applied."""
        self.commands.refused[command] = None
        if command in self._applied:
            self._fail(f"oracle: {command!r} was refused, but is at {self._applied[command]}")

    def restored(self, mark: bytes) -> None:
        """Record that a user restore was reported as successful."""
        index = self._restore_indexes[mark]
        self.restores.acknowledged[mark] = index
        self._raise_floor(index, index)

    def restore_refused(self, mark: bytes) -> None:
        """Record that a user restore was reported as definitely not applied."""
        self.restores.refused[mark] = None
        if mark in self._loaded_marks:
            self._fail(f"oracle: restore {mark!r} was refused, but a state machine showed it")

    # ---- linearizable reads ----

    def begin_read(self) -> ReadFloor:
        """Return the oldest state that a read starting now may observe."""
        return self._floor

    def end_read(self, node: ServerID, fsm: MarkedFSM, floor: ReadFloor) -> None:
        """Check that a read observed a state no older than `floor`, and raise the floor.

        Once a read has observed a user restore, every later read must observe that restore or a
        newer one, however many commands its state contains.
        """
        self._check_read(node, fsm.mark, fsm.last_index(), floor)

    def end_query(self, node: ServerID, state: bytes, floor: ReadFloor) -> None:
        """Like `end_read`, for the result of `MarkedFSM.query`."""
        mark, logs = unpack_state(state)
        self._check_codes(f"a read at {node}", logs)
        self._check_read(node, mark, logs[-1].index if logs else NO_INDEX, floor)

    def _check_read(self, node: ServerID, mark: bytes, last_index: int, floor: ReadFloor) -> None:
        self.reads += 1
        restore = self._restore_indexes[mark]
        version = max(last_index, restore)
        if version < floor.version:
            self._fail(
                f"oracle: stale read at {node}: version {version}, {floor.version} was known before"
            )
        if restore < floor.restore:
            self._fail(
                f"oracle: {node} shows a state of restore {mark!r} at {restore}, but the one"
                f" at {floor.restore} was shown or acknowledged before"
            )
        self._raise_floor(version, restore)

    def _raise_floor(self, version: int, restore: int = NO_INDEX) -> None:
        self._floor = ReadFloor(
            max(self._floor.version, version), max(self._floor.restore, restore)
        )

    def version(self, fsm: MarkedFSM) -> int:
        """Return the index of the newest command or user restore in the FSM's state."""
        return max(fsm.last_index(), self._restore_indexes[fsm.mark])

    # ---- final checks ----

    def faults(self, machines: Mapping[ServerID, MarkedFSM]) -> list[str]:
        """Check the final state of every FSM, and return a message for each problem found."""
        found = []
        for node, fsm in machines.items():
            begin = self._restore_indexes[fsm.mark]
            held = {log.data: log.index for log in fsm.logs()}
            if not all(map(self.has_right_code, fsm.logs())):
                found.append(f"{node} holds a command from the wrong code")
            if len(held) < len(fsm.logs()):
                found.append(f"{node} holds a command twice")
            found += [
                f"{node} lost acknowledged {command!r} at {index}"
                for command, index in self.commands.acknowledged.items()
                if index > begin and held.get(command) != index
            ]
            if self._floor.restore > begin:
                found.append(f"{node} lost the confirmed restore at {self._floor.restore}")
        states = {(fsm.mark, tuple(fsm.commands())) for fsm in machines.values()}
        if len(states) > 1:
            found.append("the state machines differ")
        return found
