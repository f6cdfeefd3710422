"""Test your own state machine in simulated clusters that crash, lose messages and recover.

    from raft.testing.simulation import simulate

    def commands(rng: random.Random) -> bytes:
        return b"add %d" % rng.randrange(100)

    def test_my_machine():
        simulate(MyMachine, commands)

Each simulated server runs an instance of your state machine alongside the simulation's own. After
the same commands, all replicas must return the same results and have the same state, whether they
applied the commands or restored a snapshot.
"""

import logging
import random
from collections.abc import Callable, Iterable
from typing import Any

from raft.interfaces import FSM, FSMSnapshot, SnapshotSink, take_fsm_snapshot
from raft.messages import SnapshotReader
from raft.persistent import PersistentFSM
from raft.testing._replay_check.fields import LostFields, application_of, load
from raft.testing.determinism import (
    Commands,
    NotDeterministicError,
    View,
    check_interpreters,
    close_replica,
    comparable_bytes,
    new_replica,
    persisted,
    restore_bytes,
    result_of,
    short,
    snapshot_bytes,
    with_newest_rules,
)
from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.machine import MarkedFSM
from raft.testing.simulation.random_faults import run_seed
from raft.testing.simulation.runtime import SimulationError
from raft.types import Log

_NULL_HANDLER = logging.NullHandler()
_FIELD_CHECK_COMMANDS = 200

# A position in history: (mark of the user restore, last command index).
HistoryPosition = tuple[bytes, int]


def simulate(
    make_fsm: Callable[[], FSM],
    commands: Commands,
    *,
    check: Callable[[Any], None] | None = None,
    view: View | None = None,
    seeds: Iterable[int] = range(10),
    nodes: int = 3,
    seconds: float = 10.0,
) -> None:
    """Check that a state machine is deterministic by running it in one simulated cluster per seed.

    This first runs the same commands in two interpreters (see `check_interpreters`). It then
    simulates crashes, restarts, message loss, snapshots and leadership transfers. The call blocks;
    a seed of ten virtual seconds takes about a second.

    `make_fsm` returns a new, empty state machine. `commands` returns one command, generated from
    the `random.Random` that it is given. `check` is called with the state machine after each
    command, and should raise `AssertionError` if the state is invalid. Replicas are compared by the
    bytes of their snapshots. If equal states can serialize differently, pass `view` to return a
    value to compare instead. A `PersistentFSM` needs new files in every call of `make_fsm`, and is
    compared by its `digest` if it has one. A crash discards its state. Without `view`, a snapshot
    must also keep the types of keys, and the attributes that commands change and queries read.

    Raises `NotDeterministicError`, a subclass of `AssertionError`, naming the command and the seed.
    """
    check_interpreters(make_fsm, commands, view=view)
    # Add a null handler so that simulated nodes do not log to the terminal by default.
    logging.getLogger("raft").addHandler(_NULL_HANDLER)
    for seed in seeds:
        replicas = ReplicaChecker(seed, make_fsm, commands, check, view or comparable_bytes)
        try:
            run_seed(seed, nodes, seconds, replicas.machine)
        except SimulationError as error:
            if not isinstance(error.__cause__, InvariantViolation) or replicas.fault is None:
                raise
            raise NotDeterministicError(
                f"{replicas.fault}\nrun it again with simulate(..., seeds=[{seed}], nodes={nodes},"
                f" seconds={seconds:g})"
            ) from None
        finally:
            replicas.close()
    if view is None:
        _check_fields(make_fsm, commands)


def _check_fields(make_fsm: Callable[[], FSM], commands: Commands) -> None:
    """Look for a field that all snapshots lack, which comparing them cannot show."""
    fsm, rng = application_of(new_replica(make_fsm)), random.Random(0)
    if isinstance(fsm, PersistentFSM):
        close_replica(fsm)
        return
    lost_fields = LostFields(fsm)
    for index in range(1, _FIELD_CHECK_COMMANDS + 1):
        data = commands(rng)
        result_of(fsm, Log(index, 1, data=data))
        restored = load(application_of(new_replica(make_fsm)), snapshot_bytes(fsm))
        for text in lost_fields.describe(fsm, restored):
            raise NotDeterministicError(f"after command {index}, {short(data)}, {text}")


class ReplicaChecker:
    """Compares every replica with the first result and state seen at the same log position."""

    def __init__(
        self,
        seed: int,
        make_fsm: Callable[[], FSM],
        commands: Commands,
        check: Callable[[Any], None] | None,
        view: View,
    ) -> None:
        self._make_fsm = make_fsm
        self._open: dict[int, FSM] = {}  # the user's machines that are not closed yet, by `id`
        self.fault: str | None = None  # description of the first failure found
        self.snapshots: dict[HistoryPosition, bytes] = {}
        self._seed = seed
        self._commands = commands
        self._check = check
        self._view = view
        self._results: dict[HistoryPosition, object] = {}
        self._states: dict[HistoryPosition, object] = {}
        self._logs: dict[tuple[int, bytes], Log] = {}  # translated entries, cached for replay

    def make_fsm(self) -> FSM:
        """Create one of the user's state machines, which stays open until `release` or `close`."""
        fsm = new_replica(self._make_fsm)
        self._open[id(fsm)] = fsm
        return fsm

    def release(self, fsm: FSM) -> None:
        """Close a state machine that is no longer needed."""
        close_replica(self._open.pop(id(fsm), fsm))

    def close(self) -> None:
        """Close all of the user's state machines."""
        for fsm in list(self._open.values()):
            self.release(fsm)

    def machine(self, *hooks: Callable[[Any], None]) -> MarkedFSM:
        """Create the state machine for one simulated server."""
        return MirroringFSM(self, *hooks)

    def translate(self, log: Log) -> Log:
        """Return a copy of `log` whose data is a command from the user's generator."""
        key = log.index, log.data
        if key not in self._logs:
            command = self._commands(random.Random(f"{self._seed} {log.data!r}"))
            self._logs[key] = log._replace(data=command, checksum=0)
        return self._logs[key]

    def check_result(self, place: HistoryPosition, log: Log, result: object) -> str | None:
        """Compare a result with the first replica's. Return a description of any mismatch."""
        first = self._results.setdefault(place, result)
        if first == result:
            return None
        return (
            f"answered {short(result)} to {log.data!r}, and another replica answered {short(first)}"
        )

    def check_state(self, place: HistoryPosition, fsm: FSM, when: str) -> str | None:
        """Compare a state with the first replica's, and run the user's check on it.

        Return a description of the failure, or None if both pass.
        """
        state = self._view(fsm)
        first = self._states.setdefault(place, state)
        if first != state:
            return f"holds {short(state)} {when}, and another replica holds {short(first)}"
        try:
            if self._check is not None:
                self._check(fsm)
        except AssertionError as error:
            return f"fails the check {when}: {error}"
        return None


class MirroringFSM(MarkedFSM):
    """A `MarkedFSM` that mirrors every apply, snapshot and restore to the user's state machine."""

    def __init__(self, replicas: ReplicaChecker, *hooks: Callable[[Any], None]) -> None:
        super().__init__(*hooks)
        self._replicas = replicas
        self._fsm = replicas.make_fsm()

    def _position(self) -> HistoryPosition:
        return self.mark, self.last_index()

    def _report(self, fault: str | None) -> None:
        if fault is not None:
            self._replicas.fault = self._replicas.fault or f"a replica {fault}"
            self._on_violation(fault)

    def apply(self, log: Log) -> int:
        """Apply a command to the user's state machine and to the simulation's."""
        theirs = self._replicas.translate(log)
        result, place = result_of(self._fsm, theirs), (self.mark, log.index)
        self._report(self._replicas.check_result(place, theirs, result))
        self._report(self._replicas.check_state(place, self._fsm, f"after {theirs.data!r}"))
        return super().apply(log)

    def snapshot(self) -> FSMSnapshot:
        """Snapshot the user's state machine and the simulation's."""
        return MirroringSnapshot(
            super().snapshot(),
            take_fsm_snapshot(self._fsm),
            self._snapshot_verifier(self._position()),
        )

    def _snapshot_verifier(self, place: HistoryPosition) -> Callable[[bytes], None]:
        def keep(data: bytes) -> None:
            """Check that the snapshot restores to the state at which it was taken, and save it."""
            fresh = self._replicas.make_fsm()
            restore_bytes(fresh, data)
            with_newest_rules(fresh)
            self._report(self._replicas.check_state(place, fresh, "after restoring a snapshot"))
            self._replicas.release(fresh)
            self._replicas.snapshots[place] = data

        return keep

    def restore(self, reader: SnapshotReader) -> None:
        """Restore the simulation's state machine and the user's.

        If a crash kept the user's snapshot from being saved, its commands are replayed.
        """
        super().restore(reader)
        place = self._position()
        data = self._replicas.snapshots.get(place)
        if data is not None:
            restore_bytes(self._fsm, data)
            with_newest_rules(self._fsm)
        else:
            self._replicas.release(self._fsm)
            self._fsm = self._replicas.make_fsm()
            for log in self._logs:
                result_of(self._fsm, self._replicas.translate(log))
        self._report(self._replicas.check_state(place, self._fsm, "after restoring a snapshot"))


class MirroringSnapshot:
    """A pair of snapshots, taken at the same moment, of the simulation's FSM and the user's."""

    def __init__(
        self, own: FSMSnapshot, theirs: FSMSnapshot, keep: Callable[[bytes], None]
    ) -> None:
        self._own = own
        self._user_snapshot = theirs
        self._keep = keep

    def persist(self, sink: SnapshotSink) -> None:
        """Write the simulation's snapshot to `sink`, and pass the user's to the `keep` callback."""
        self._own.persist(sink)
        self._keep(persisted(self._user_snapshot))

    def release(self) -> None:
        """Release both snapshots."""
        self._own.release()
        self._user_snapshot.release()
