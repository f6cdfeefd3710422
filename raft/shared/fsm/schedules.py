"""The replicated state of schedules, and the commands that start scheduled runs.

Only workers can evaluate a cron expression, so every worker reports each due time, and the first
report starts the run. Version 3 stores the last reported time of a schedule under a key. Version 4
adds a `ScheduleRecord`, which keeps runs from overlapping and shows the schedule to operators.

Times are integer nanoseconds since the Unix epoch. The constants in this module affect the outcome
of commands, and must never change.

A schedule creates no runs in advance, so it follows the wall clock after an outage. It remembers
the ranges of due times that it has served. So a clock that goes back repeats none, and a clock that
was years ahead does not stop the schedule.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

from raft.encoding.values import dump_value, load_value
from raft.shared.fsm.keyspace import MISSING_ITEM, Item, Keyspace
from raft.shared.fsm.run_store import READY, RUNNING, WAITING, RunRecord, RunStore

SCHEDULE_ROW = 0
"""The first field of a schedule's snapshot row. `RunStore` uses it for a row without data."""

SCHEDULES_PREFIX = "schedules/"
"""The prefix of the namespaces that store each schedule's last due time and the run for it."""

# If a schedule's last time is more than this far in the future, the leader's clock has gone back.
MAX_CLOCK_SKEW_NS = 300 * 10**9
_MAX_SERVED_RANGES = 32
# A scheduled run's data is `[[], {}, due]`. The data of other runs has two elements.
_SCHEDULED_DATA_PREFIX = dump_value([[], {}, None])[:-1]

TimeRanges = tuple[tuple[int, int], ...]


class ScheduleRecord(NamedTuple):
    """A function's schedule. While a deployment changes the schedule, the function has two."""

    function: str
    text: str  # identifies the schedule, as in "every 60.0" or "30 2 * * * Europe/Berlin"
    zone: str
    priority: int
    overlap: bool
    next_due: int  # 0 if unknown, because a `StartScheduledRun` reported the last due time
    workers: tuple[int, ...] = ()  # the workers that have reported this schedule
    served: TimeRanges = ()  # sorted, inclusive ranges of the due times that have been reported


class DueTime(NamedTuple):
    """The fields of a report that both versions of the command have."""

    function: str
    schedule: str
    key: str  # the id of the run
    data: bytes
    at: int


class RunOperations(Protocol):
    """The part of `RunCommandHandler` that schedules use."""

    store: RunStore

    def start_run(
        self,
        function: str,
        key: str,
        digest: bytes,
        data: bytes,
        delay: int,
        priority: int,
        remember: int,
        parent: int,
    ) -> int: ...
    def wait_for_run(self, number: int, other: int) -> None: ...


def is_scheduled(run: RunRecord) -> bool:
    """Return True if a schedule started this run."""
    return run.data.startswith(_SCHEDULED_DATA_PREFIX)


class ScheduleHandler:
    """Applies the commands of schedules. Used only on the FSM thread, except where noted."""

    def __init__(self, keyspace: Keyspace, runs: RunOperations) -> None:
        self._keyspace = keyspace
        self._runs = runs
        # By function and then by text. Other threads read the inner dicts, so those are replaced
        # instead of modified.
        self._records: dict[str, dict[str, ScheduleRecord]] = {}

    # ---- commands ----

    def report_due_time(
        self, due: DueTime, next_due: int, zone: str, priority: int, overlap: bool, worker: int
    ) -> int:
        """Apply the report of a due time.

        Return the nanoseconds remaining if the leader's clock has not reached that time, else 0. A
        new schedule only records the time, so its first run is at the next scheduled time.

        Unless `overlap` is set, the new run waits for the end of the previous scheduled run. Until
        it begins, it also stands for all later due times.
        """
        if due.at > self._keyspace.clock.stamp:
            return due.at - self._keyspace.clock.stamp
        self._remove_replaced_schedules(due.function, due.schedule)
        record = self.find(due)
        if record is None:
            record = ScheduleRecord(due.function, due.schedule, zone, priority, overlap, 0)
        record = record._replace(zone=zone, priority=priority, overlap=overlap)
        self.advance(record, due, next_due, [worker])
        return 0

    def remove(self, function: str) -> bool | None:
        """Forget a function's schedule, so that it counts as new if it comes back.

        Return None if there is no schedule, and False if a live worker still has it.
        """
        records = self._records.get(function, {})
        if any(map(self._live_workers, records.values())):
            return False
        self._records.pop(function, None)
        deleted = self._keyspace.delete_keys(SCHEDULES_PREFIX + function, None, None)
        return True if records or deleted else None

    # ---- due times (also used by `retired.py`) ----

    def find(self, due: DueTime) -> ScheduleRecord | None:
        """Return the record of the schedule that a report names."""
        return self._records.get(due.function, {}).get(due.schedule)

    def advance(
        self, record: ScheduleRecord, due: DueTime, next_due: int, workers: list[int]
    ) -> None:
        """Store a report, and start a run if the report has a new due time."""
        last, number = self._last_report(due.function, due.schedule)
        is_set_back = last is not None and last > self._keyspace.clock.stamp + MAX_CLOCK_SKEW_NS
        served = record.served or (() if last is None else ((last, last),))
        if last is None or due.at > last or is_set_back:
            is_served = any(first <= due.at <= end for first, end in served)
            if last is not None and due.at > last and not is_served:
                number = self._start_in_turn(record, due, number)
            self.store_last_report(due, number)
            # A range ends where due times were skipped. The clock may have jumped ahead by mistake,
            # and the schedule must then go on when the clock is corrected.
            is_successor = last is not None and last < due.at <= record.next_due
            served = _add_range(served, last if last and is_successor else due.at, due.at)
        elif due.at < last:  # the worker is late, so its `next_due` is outdated
            next_due = record.next_due
        reporters = tuple(sorted({*self._live_workers(record), *workers}))
        self._put(record._replace(next_due=next_due, workers=reporters, served=served))

    def _start_in_turn(self, record: ScheduleRecord, due: DueTime, previous: int) -> int:
        """Return the number of the run that serves a due time, starting a run if necessary."""
        if record.overlap:
            return previous if self.is_queued(previous) else self.start_run(due, record.priority)
        unfinished = self._unfinished_scheduled_runs(due.function)
        if queued := [run.number for run in unfinished if not run.began]:
            return max(queued)
        number = self.start_run(due, record.priority)
        if unfinished and number == self._keyspace.version:  # else the id was already in use
            self._runs.wait_for_run(number, max(run.number for run in unfinished))
        return number

    def _unfinished_scheduled_runs(self, function: str) -> list[RunRecord]:
        """Find the runs by a scan, which also covers repeated runs and those of other schedules."""
        store = self._runs.store
        if (index := store.by_function.get(function)) is None:
            return []
        heaps = [index.by_state[state] for state in (READY, RUNNING, WAITING)]
        runs = (store.runs[number] for heap in heaps for number in heap.ranks)
        return [run for run in runs if is_scheduled(run)]

    def is_queued(self, number: int) -> bool:
        """Return True if a run is still waiting for its first worker."""
        run = self._runs.store.runs.get(number)
        return run is not None and not run.began and run.state == READY

    def start_run(self, due: DueTime, priority: int) -> int:
        """Start the run for a due time, and return its number."""
        digest = dump_value(due.at)
        return self._runs.start_run(due.function, due.key, digest, due.data, 0, priority, 0, 0)

    def _last_report(self, function: str, text: str) -> tuple[int | None, int]:
        """Return a schedule's last due time, or None if it is new, and its latest run's number."""
        item = self._keyspace.find(SCHEDULES_PREFIX + function, text)
        last, number = (None, 0) if item is MISSING_ITEM else load_value(item.value)
        return last, number

    def store_last_report(self, due: DueTime, number: int) -> None:
        """Store a schedule's last due time, and the number of its latest run."""
        item = Item(dump_value([due.at, number]), self._keyspace.version)
        self._keyspace.store(SCHEDULES_PREFIX + due.function, due.schedule, item)

    # ---- records ----

    def _remove_replaced_schedules(self, function: str, text: str) -> None:
        """Forget the function's other schedules, unless a live worker still has them.

        Otherwise a schedule that comes back would make up for the time in which it was replaced.
        """
        part, records = SCHEDULES_PREFIX + function, self._records.get(function, {})
        kept = {key: it for key, it in records.items() if key == text or self._live_workers(it)}
        replaced = [key for key in records if key not in kept]
        if text not in records and (items := self._keyspace.namespaces.get(part)):
            # Version 3 leaves a key for each former schedule. Only the latest can be in force.
            is_latest = text == max(items, key=lambda key: items[key].version)
            replaced = [key for key in items if key not in kept and (key != text or not is_latest)]
        self._keyspace.delete_keys(part, replaced, None)
        self._records[function] = kept

    def _put(self, record: ScheduleRecord) -> None:
        others = self._records.get(record.function, {})
        self._records[record.function] = others | {record.text: record}

    def _live_workers(self, record: ScheduleRecord) -> list[int]:
        return [number for number in record.workers if number in self._runs.store.workers]

    def _held_since(self, record: ScheduleRecord) -> float | None:
        run = self._runs.store.runs.get(self._last_report(record.function, record.text)[1])
        return run.version / 1e6 if run and run.state == WAITING and not run.began else None

    def functions(self) -> list[str]:
        """Return the functions that have a schedule. Can be called from any thread."""
        return list(self._records)

    def describe(self) -> list[dict[str, Any]]:
        """Return each schedule, with times in seconds. Can be called from any thread.

        "held_since" is the time since which a due run has waited for the previous run, if any.
        """
        return [
            {
                "function": record.function,
                "text": record.text,
                "zone": record.zone,
                "next_due": record.next_due / 1e9 or None,
                "held_since": self._held_since(record),
                "workers": self._live_workers(record),
            }
            for _, records in sorted(dict(self._records).items())
            for record in records.values()
        ]

    def snapshot_rows(self) -> Callable[[], Iterator[list[Any]]]:
        """Capture the records, and return a function that yields their rows on any thread."""
        records = [each for by_text in self._records.values() for each in by_text.values()]
        return lambda: ([SCHEDULE_ROW, dump_value(record)] for record in records)

    def restore_row(self, data: bytes) -> None:
        """Restore one schedule from a snapshot row."""
        *fields, workers, served = load_value(data)
        self._put(ScheduleRecord._make([*fields, tuple(workers), tuple(map(tuple, served))]))


def _add_range(ranges: TimeRanges, first: int, last: int) -> TimeRanges:
    """Add a range, joining those that overlap. Above the limit, also join the two closest."""
    joined: list[tuple[int, int]] = []
    for start, end in sorted([*ranges, (first, last)]):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], end)
        else:
            joined.append((start, end))
    if len(joined) > _MAX_SERVED_RANGES:
        at = min(range(len(joined) - 1), key=lambda i: joined[i + 1][0] - joined[i][1])
        joined[at : at + 2] = [(joined[at][0], joined[at + 1][1])]
    return tuple(joined)
