"""Your own state machine in simulated clusters that crash, lose messages and recover.

    from raft.testing.simulation import simulate

    def commands(chance: random.Random) -> bytes:
        return b"add %d" % chance.randrange(100)

    def test_my_machine():
        simulate(MyMachine, commands)

Each server of the simulation keeps its own record of the commands, as always, and drives one of
your state machines beside it. Replicas must answer alike and hold the same after the same commands,
whether they applied them or restored a snapshot.
"""

from __future__ import annotations

import io
import logging
import random
from collections.abc import Callable, Iterable
from typing import Any

from raft.interfaces import FSM, FSMSnapshot, SnapshotSink, take_view
from raft.messages import SnapshotReader
from raft.testing.determinism import (
    Commands,
    NotDeterministicError,
    View,
    answer_of,
    check_interpreters,
    persisted,
    short,
    snapshot_bytes,
    with_newest_rules,
)
from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.machine import MarkedFSM
from raft.testing.simulation.scenario import SeedFailedError, run_seed
from raft.types import Log

_NOWHERE = logging.NullHandler()

Place = tuple[bytes, int]  # the user restore that a history goes back to, and its last command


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
    """Run your state machine on simulated clusters, one for each seed.

    First the same commands run through two interpreters (`check_interpreters`). Then servers crash,
    restart, lose messages, take and install snapshots, and hand leadership over. Blocks; a seed of
    ten virtual seconds takes about half a second.

    `make_fsm` returns a blank state machine. `commands` returns one command, drawn from the
    `random.Random` that it is given. `check` gets the state machine after each command and raises
    `AssertionError` if something is wrong with it. Replicas are compared by the bytes of their
    snapshots; where equal states may have different bytes, `view` returns what to compare instead.

    Raises `NotDeterministicError`, an `AssertionError`, that names the command and the seed.
    """
    check_interpreters(make_fsm, commands, view=view)
    # What simulated nodes log is for handlers that somebody has set up, not for the terminal.
    logging.getLogger("raft").addHandler(_NOWHERE)
    for seed in seeds:
        replicas = Replicas(seed, make_fsm, commands, check, view or snapshot_bytes)
        try:
            run_seed(seed, nodes, seconds, replicas.machine)
        except SeedFailedError as error:
            if not isinstance(error.__cause__, InvariantViolation) or replicas.fault is None:
                raise
            raise NotDeterministicError(
                f"{replicas.fault}\nrun it again with simulate(..., seeds=[{seed}], nodes={nodes},"
                f" seconds={seconds:g})"
            ) from None


class Replicas:
    """What the replicas of one run have answered and held, to compare the next one with."""

    def __init__(
        self,
        seed: int,
        make_fsm: Callable[[], FSM],
        commands: Commands,
        check: Callable[[Any], None] | None,
        view: View,
    ) -> None:
        self.make_fsm: Callable[[], FSM] = lambda: with_newest_rules(make_fsm())
        self.fault: str | None = None  # the first that was found
        self.snapshots: dict[Place, bytes] = {}
        self._seed = seed
        self._commands = commands
        self._check = check
        self._view = view
        self._answers: dict[Place, object] = {}
        self._states: dict[Place, object] = {}
        self._logs: dict[tuple[int, bytes], Log] = {}  # as they were applied, to replay them

    def machine(self, *hooks: Callable[[Any], None]) -> MarkedFSM:
        """Return the state machine of one simulated server."""
        return DrivingFSM(self, *hooks)

    def translate(self, log: Log) -> Log:
        """Return the entry with a command of the user's in place of the simulation's."""
        key = log.index, log.data
        if key not in self._logs:
            command = self._commands(random.Random(f"{self._seed} {log.data!r}"))
            self._logs[key] = log._replace(data=command, checksum=0)
        return self._logs[key]

    def answered(self, place: Place, log: Log, answer: object) -> str | None:
        """Compare an answer with that of the first replica; return what is wrong."""
        first = self._answers.setdefault(place, answer)
        if first == answer:
            return None
        return (
            f"answered {short(answer)} to {log.data!r}, and another replica answered {short(first)}"
        )

    def holds(self, place: Place, fsm: FSM, when: str) -> str | None:
        """Compare a state with that of the first replica there; return what is wrong."""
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


class DrivingFSM(MarkedFSM):
    """The simulation's state machine, which has one of the user's do the same."""

    def __init__(self, replicas: Replicas, *hooks: Callable[[Any], None]) -> None:
        super().__init__(*hooks)
        self._replicas = replicas
        self._fsm = replicas.make_fsm()

    def _place(self) -> Place:
        return self.mark, self.last_index()

    def _report(self, fault: str | None) -> None:
        if fault is not None:
            self._replicas.fault = self._replicas.fault or f"a replica {fault}"
            self._on_disorder(fault)

    def apply(self, log: Log) -> int:
        """Apply a command to both."""
        theirs = self._replicas.translate(log)
        answer, place = answer_of(self._fsm, theirs), (self.mark, log.index)
        self._report(self._replicas.answered(place, theirs, answer))
        self._report(self._replicas.holds(place, self._fsm, f"after {theirs.data!r}"))
        return super().apply(log)

    def snapshot(self) -> FSMSnapshot:
        """Take a snapshot of both."""
        return DrivingSnapshot(super().snapshot(), take_view(self._fsm), self._keep(self._place()))

    def _keep(self, place: Place) -> Callable[[bytes], None]:
        def keep(data: bytes) -> None:
            """Check that a blank machine becomes the same by it, whatever was applied meanwhile."""
            fresh = self._replicas.make_fsm()
            fresh.restore(io.BytesIO(data))
            with_newest_rules(fresh)
            self._report(self._replicas.holds(place, fresh, "after restoring a snapshot"))
            self._replicas.snapshots[place] = data

        return keep

    def restore(self, reader: SnapshotReader) -> None:
        """Restore both. A restore by hand has no snapshot of theirs: its commands are replayed."""
        super().restore(reader)
        place = self._place()
        data = self._replicas.snapshots.get(place)
        if data is not None:
            self._fsm.restore(io.BytesIO(data))
            with_newest_rules(self._fsm)
        else:
            self._fsm = self._replicas.make_fsm()
            for log in self._logs:
                answer_of(self._fsm, self._replicas.translate(log))
        self._report(self._replicas.holds(place, self._fsm, "after restoring a snapshot"))


class DrivingSnapshot:
    """Views of both state machines as of one moment; commands go on while they are written."""

    def __init__(
        self, own: FSMSnapshot, theirs: FSMSnapshot, keep: Callable[[bytes], None]
    ) -> None:
        self._own = own
        self._theirs = theirs
        self._keep = keep

    def persist(self, sink: SnapshotSink) -> None:
        """Write both; only the simulation's own goes to the sink."""
        self._own.persist(sink)
        self._keep(persisted(self._theirs))

    def release(self) -> None:
        """Release both."""
        self._own.release()
        self._theirs.release()
