"""Applies `ExchangeWork`, which carries the steps and reports of all threads of a worker.

Like those of `run_commands.py`, the constants here decide outcomes, and must never change.
"""

from types import NoneType
from typing import Any, NamedTuple

from raft.shared.fsm.run_commands import RunCommandHandler, check_arguments, check_report
from raft.shared.fsm.run_store import READY, RunStore, WorkerRecord

STEP_TYPES = int, int, int, str, bytes
REPORT_TYPES = int, int, str, (int, NoneType), int, str, str, bytes, str
_MAX_CLAIMED_BYTES = 1 << 20  # once the claimed runs have this size, no further run is added


class ExchangeWork(NamedTuple):
    """Apply several `RecordStep` and `ReportRun` commands, and then claim up to `most` runs.

    Returns the result of each step, the fields of each claimed run, and whether further runs are
    ready. In place of the runs, a worker that is not registered gets False.
    """

    worker: int
    steps: list[Any]
    reports: list[Any]
    most: int

    def apply(self, runs: RunCommandHandler) -> list[Any]:
        for step in self.steps:
            check_arguments(STEP_TYPES, step)
        for report in self.reports:
            check_arguments(REPORT_TYPES, report)
            check_report(report[2], report[3], report[5])
        is_owner = [runs.record_step(*step) for step in self.steps]
        for report in self.reports:
            runs.report_run(*report)
        store = runs.store
        if (worker := store.workers.get(self.worker)) is None:
            return [is_owner, False, False]
        most = min(self.most, max(2 * len(self.reports) + 1, _fair_share(store, worker)))
        claimed: list[Any] = []
        size = 0
        while len(claimed) < most and size < _MAX_CLAIMED_BYTES:
            if isinstance(fields := runs.claim_run(self.worker), bool):
                break
            claimed.append(fields)
            size += store.runs[fields[0]].estimated_size()
        return [is_owner, claimed, bool(store.next_ready_run(worker.functions))]


def _fair_share(store: RunStore, worker: WorkerRecord) -> int:
    """Return a worker's part of the ready runs, so that other hosts are not left idle."""
    indexes = filter(None, map(store.by_function.get, worker.functions))
    return sum(len(index.by_state[READY]) for index in indexes) // len(store.workers)
