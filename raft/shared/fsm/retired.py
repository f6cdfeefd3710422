"""The commands of `raft.shared` that only stored logs contain. No client sends them.

A log must replay with the same outcomes, so their rules must never change.
"""

from typing import NamedTuple

from raft.encoding.values import load_value
from raft.shared.fsm.keyspace import MISSING_ITEM
from raft.shared.fsm.run_commands import RunCommandHandler
from raft.shared.fsm.schedules import MAX_CLOCK_SKEW_NS, SCHEDULES_PREFIX, DueTime


class CancelRun(NamedTuple):
    """Cancel a run by marking it as failed. Returns False if the run has already ended."""

    run: int
    result: bytes
    error: str
    keep: int  # how long the cancelled run is retained

    def apply(self, runs: RunCommandHandler) -> bool:
        return runs.cancel_run(*self)


class StartScheduledRun(NamedTuple):
    """Start the run for a scheduled time, unless another worker has already started it.

    Returns 0, or the nanoseconds remaining if the leader's clock has not yet reached that time. A
    new schedule only records the time, so its first run is at the next scheduled time. No run is
    started while the schedule's previous run is still waiting for its first worker.

    If a `ReportDueTime` has named the same schedule, its rules apply, so that it does not matter
    which of the two commands came first.
    """

    function: str
    schedule: str
    key: str
    data: bytes
    scheduled_at: int

    def apply(self, runs: RunCommandHandler) -> int:
        due, keyspace, schedules = DueTime(*self), runs.keyspace, runs.schedules
        now = keyspace.clock.stamp
        if due.at > now:
            return due.at - now
        if (record := schedules.find(due)) is not None:
            senders = runs.workers_of(keyspace.caller_session)
            workers = [each.number for each in senders if due.function in each.functions]
            next_due = record.next_due if record.next_due > due.at else 0
            schedules.advance(record, due, next_due, workers)
            return 0
        stored = keyspace.find(SCHEDULES_PREFIX + due.function, due.schedule)
        last, number = (due.at, 0) if stored is MISSING_ITEM else load_value(stored.value)
        if stored is not MISSING_ITEM and due.at <= last <= now + MAX_CLOCK_SKEW_NS:
            return 0
        if not schedules.is_queued(number) and due.at != last:
            number = schedules.start_run(due, 0)
        schedules.store_last_report(due, number)
        return 0
