"""The thread of a worker that reports the due times of scheduled functions to the cluster.

Every worker reports every due time. `raft.shared.fsm.schedules` decides which report starts a run.
"""

import threading
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from math import inf
from typing import Any

from raft.encoding.values import dump_value
from raft.errors import RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, calendar_time, frozen_time_ns
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import nanoseconds
from raft.shared.durable.functions import Function
from raft.shared.durable.worker.schedules import Schedule
from raft.shared.fsm.commands import RemoveSchedule, ReportDueTime

_log = get_logger(__name__)

_CHECK_INTERVAL = 1.0  # maximum seconds between checks, because the wall clock may be changed
# Seconds between checks under freezegun, where a test waits for each clock change to take effect.
_FROZEN_CHECK_INTERVAL = 0.02
_RECONCILE_INTERVAL = 5.0  # seconds between comparisons with the schedules that the cluster stores


class Scheduler:
    """Reports the due times of one worker's functions. `run` is the body of its thread."""

    def __init__(
        self,
        connection: SharedConnection,
        worker_id: int,
        functions: Callable[[], Mapping[str, Function[..., Any]]],
        registered: threading.Event,
        stopping: threading.Event,
        on_error: Callable[[Exception], None],
    ) -> None:
        self._connection = connection
        self._worker_id = worker_id
        self._functions = functions
        self._registered = registered
        self._stopping = stopping
        self._on_error = on_error
        self._started_at = calendar_time()
        self._reported: dict[str, float] = {}  # the last reported due time, by function
        self._reconcile_at = -inf  # a `THREADS.elapsed` time

    def run(self) -> None:
        """Report due times until the worker stops.

        The very first report of a schedule only registers it, so it is made as of the worker's
        start. Otherwise a due time that passed before this thread began would start no run.
        """
        for function in self._functions().values():
            if (schedule := function.schedule) is not None:
                _log.info("following schedule function=%s %s", function.name, schedule.describe())
        now = self._started_at
        while not self._stopping.is_set():
            if self._registered.wait(_CHECK_INTERVAL):
                self._stopping.wait(self.check(now))
                now = calendar_time()

    def check(self, now: float) -> float:
        """Report what is due at `now`, and return the seconds until the next check."""
        pause = _CHECK_INTERVAL
        for function in self._functions().values():
            try:
                if function.schedule is not None:
                    pause = min(pause, self._report(function, function.schedule, now))
            except (RaftError, TimeoutError) as error:
                self._on_error(error)
        if THREADS.elapsed() >= self._reconcile_at and not self._stopping.is_set():
            self._reconcile_at = THREADS.elapsed() + _RECONCILE_INTERVAL
            try:
                self.reconcile()
            except (RaftError, TimeoutError) as error:
                self._on_error(error)
        return pause

    def _report(self, function: Function[..., Any], schedule: Schedule, now: float) -> float:
        """Report a function's latest due time once, and return the seconds until the next check."""
        due, following = schedule.previous_and_next(now)
        if self._reported.get(function.name) != due:
            self._connection.require_version_4()
            command = self._make_command(function, schedule, due, following)
            if early := self._connection.apply_run_command(command):
                return early / 1e9  # the leader's clock has not reached the due time
            self._reported[function.name] = due
        pause = max(0.0, following - calendar_time())
        return pause if frozen_time_ns() is None else min(pause, _FROZEN_CHECK_INTERVAL)

    def _make_command(
        self, function: Function[..., Any], schedule: Schedule, due: float, following: float
    ) -> ReportDueTime:
        key, data = datetime.fromtimestamp(due, UTC).isoformat(), dump_value([[], {}, due])
        report = function.name, schedule.text, key, data, nanoseconds(due), nanoseconds(following)
        options = str(schedule.zone), function.priority, function.overlap
        return ReportDueTime(*report, *options, self._worker_id)

    def reconcile(self) -> None:
        """Bring the cluster's schedules into line with this worker's functions.

        A schedule that a deployment has retired is removed once its last worker is gone. A schedule
        that the cluster does not list, after an upgrade or a restore, is reported again.
        """
        stored = self._connection.query_runs("schedules", is_consistent=False)
        for name, function in self._functions().items():
            workers = [each["workers"] for each in stored if each["function"] == name]
            if function.schedule is not None:
                is_current = all(workers) and any(self._worker_id in each for each in workers)
                if not is_current:
                    self._reported.pop(name, None)
            elif workers and not any(workers):
                _log.info("removing schedule that the code no longer has function=%s", name)
                self._connection.apply_run_command(RemoveSchedule(name))
