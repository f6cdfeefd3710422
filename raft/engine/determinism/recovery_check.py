"""Compares the outcomes of a recovery's replay with those that the node has recorded.

The state machine may have been set up differently for the recovery, for example without Django's
settings. Commands that then raise are acknowledged writes which the new snapshot would lack.
"""

from collections.abc import Sequence

from raft.consensus.disk_loss.incarnations import load_incarnation
from raft.encoding.results import Raised
from raft.engine.determinism.marks import RAISED, differ
from raft.engine.determinism.result_record import ResultRecord
from raft.engine.fsm.faults import safe_repr
from raft.engine.fsm.state_machine import Applier
from raft.errors import CantRecoverError, RaftError, error_location
from raft.interfaces import SnapshotStore, StableStore
from raft.logs import get_logger
from raft.runtime import THREADS
from raft.types import NO_INDEX

_log = get_logger("raft.engine.lifecycle.recovery")


class RecoveryCheck:
    """Follows the replay of one state machine."""

    def __init__(self, machine: Applier, stable: StableStore, snapshots: SnapshotStore) -> None:
        path = getattr(snapshots, "_results_path", None)
        self.record = ResultRecord(path, load_incarnation(stable, THREADS), _log)
        self._machine = machine
        self._marks: list[int] = []
        machine.on_marks = self._marks.extend
        self._failure_count = 0
        self._first_failure = ""
        self._first_changed = NO_INDEX

    def add(self, results: Sequence[object]) -> None:
        """Check the latest batch. Raise `CantRecoverError` if a completed command has raised."""
        first = self._machine.index + 1 - len(results)
        for index, (result, mark) in enumerate(zip(results, self._marks, strict=True), first):
            recorded = self.record.mark(index)
            has_changed = bool(recorded) and differ(mark, recorded)
            if isinstance(result, Raised) and not isinstance(result.error, RaftError):
                failure = f"{safe_repr(result.error)} at {error_location(result.error)}"
                if has_changed and mark == RAISED:
                    raise self._refusal(index, failure)
                self._failure_count += 1
                self._first_failure = self._first_failure or failure
            elif has_changed and self._machine.persistent is None:  # such a machine skips commands
                self._first_changed = self._first_changed or index
        self._marks.clear()

    def _refusal(self, index: int, failure: str) -> CantRecoverError:
        return CantRecoverError(
            f"entry {index} raised {failure}, but it had succeeded on the node, so nothing was"
            " recovered. Use the service's code, directory and variables, and with Django its"
            f" manage.py. To recover without such writes, delete {self.record.path} and try again"
        )

    def report(self) -> None:
        """Log a warning if a command has raised, or has had another result."""
        if self._failure_count:
            _log.warning(
                "commands raised during recovery; check that they also failed on the running node"
                " count=%d first=%s",
                self._failure_count,
                self._first_failure,
            )
        if self._first_changed:
            _log.warning(
                "a command has another result in the recovery than on the node; unless results vary"
                " anyway, undo the recovery, and use the service's code and variables index=%d",
                self._first_changed,
            )
