"""The worker threads that execute durable functions in this process.

Besides the threads that claim and execute runs, a worker has one thread that renews its lease and
one that starts scheduled runs.
"""

from __future__ import annotations

import inspect
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Any

from raft.encoding.values import dump_value
from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.node import Raft
from raft.runtime import (
    THREADS,
    Throttle,
    after_fork_in_child,
    calendar_time,
    frozen_time_ns,
    start_thread,
)
from raft.shared.client.connection import Parts
from raft.shared.client.validation import check_count, nanoseconds
from raft.shared.durable.execution import Attempt
from raft.shared.durable.functions import Function, functions_at
from raft.shared.fsm.commands import (
    ClaimRun,
    RemoveWorker,
    RenewWorker,
    ReportRun,
    StartScheduledRun,
)
from raft.shared.fsm.run_store import RunRecord

_log = get_logger(__name__)

_TTL = 15.0  # seconds without a heartbeat after which the cluster considers a worker dead
# Seconds after which an idle worker polls for runs again. The cluster wakes only one worker per
# run, and that worker may be paused.
_LOOK = 5.0
_PAUSE = 0.2  # seconds to wait before retrying a failed request to the node
_TICK = 1.0  # maximum seconds between schedule checks, because the wall clock may be changed
# Seconds between schedule checks under freezegun, where a test waits for each clock change to take
# effect.
_FROZEN_TICK = 0.02
_LAST_WORD = 2.0  # seconds that a stopping worker spends trying to deregister
_REPORT = 10.0  # minimum seconds between warnings that the cluster is unavailable
# A random id that distinguishes this process from earlier processes that ran the same node.
_HOME = 1 + int.from_bytes(os.urandom(7), "big")

BETWEEN_RUNS: list[Callable[[], object]] = []
"""Hooks called on a run's thread before and after the run, like Django's request signals."""


class Worker:
    """Executes the durable functions defined in this process. `Shared.work` creates one."""

    def __init__(self, parts: Parts, threads: int) -> None:
        self._parts = parts
        self._threads = check_count("threads", threads, 1)
        self.functions = functions_at(parts)
        if not self.functions:
            raise InvalidConfigError(
                "this process has no durable function yet: import the modules with"
                " @shared.durable first"
            )
        self.failure: Exception | None = None
        """The permanent error that stopped the worker, if any, such as a closed connection."""
        self._stopping = threading.Event()
        self._throttle = Throttle(THREADS, _REPORT)
        self._begin()
        after_fork_in_child(self._begin_in_child)

    def _begin(self) -> None:
        self._number = -1 - int.from_bytes(os.urandom(7), "big")
        self._is_known = threading.Event()  # set once the cluster has registered the worker
        self._has_quit = threading.Event()
        self._looking = threading.Lock()  # only one thread at a time polls for a run
        self._changed = threading.Condition()  # guards `_busy`
        # Thread id -> run number, or 0 while the thread is claiming a run.
        self._busy: dict[int, int] = {}
        _log.info(
            "this process runs durable functions threads=%d functions=%s",
            *(self._threads, ",".join(self.functions)),
        )
        start_thread("raft-worker-lives", self._live)
        start_thread("raft-worker-clock", partial(self._follow_clock, calendar_time()))
        for number in range(self._threads):
            start_thread(f"raft-worker-{number}", self._work)

    def _begin_in_child(self) -> None:
        """Restart the worker's threads in a forked child.

        Stay stopped if the worker was stopping, or if the fork came from a durable function,
        `multiprocessing` or `subprocess`.
        """
        callers = [each.frame.f_globals.get("__name__", "") for each in inspect.stack(0)]
        is_helper = any(name.startswith(("multiprocessing.", "subprocess")) for name in callers)
        goes_on = not (is_helper or Attempt.__module__ in callers or self._stopping.is_set())
        self._stopping = threading.Event()
        if goes_on:
            self._begin()
        else:  # mark the worker as stopped, so that `stop` returns at once in the child
            self._changed, self._busy, self._has_quit = threading.Condition(), {}, self._stopping

    def stop(self, timeout: float | None = 25.0) -> bool:
        """Stop starting new steps, and wait up to `timeout` seconds for running steps to finish.

        Return True if they finished in time. Other workers resume the unfinished runs.
        """
        with self._changed:
            self._stopping.set()
            self._changed.notify_all()
            has_ended = self._changed.wait_for(self._has_stopped, timeout)
        if has_ended:
            self._has_quit.wait(_LAST_WORD)
        return has_ended

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _complain(self, error: Exception) -> None:
        """Log a failed request and pause before the retry. Stop the worker if the error is
        permanent.
        """
        if self._parts.has_ended(error):
            if not self._stopping.is_set():
                self.failure = error
                _log.error("worker stopped after a permanent error cause=%s", error)
            self._stopping.set()
        elif self._throttle.admits():
            _log.warning("worker request to the cluster failed, retrying cause=%s", error)
        # Do not wait on `_stopping`: steps in progress keep retrying after it is set, and would
        # spin.
        self._has_quit.wait(_PAUSE)

    # ---- worker lease ----

    def _greet(self) -> None:
        about = f"{socket.gethostname()} process {os.getpid()}"
        home = _HOME if isinstance(self._parts.node, Raft) else 0
        mosts = {name: each.most for name, each in self.functions.items()}
        has = list(self._busy.values())
        command = RenewWorker(
            self._number, about, mosts, nanoseconds(_TTL), node_process=home, active_runs=has
        )
        self._parts.do_runs(command)
        self._is_known.set()

    def _has_stopped(self) -> bool:
        return self._stopping.is_set() and not self._busy

    def _live(self) -> None:
        """Renew the worker's lease until it stops and its last step is done, then deregister."""
        while not self._has_stopped():
            try:
                # Pick up durable functions from modules that were imported after the worker
                # started.
                self.functions = self.functions | functions_at(self._parts)
                self._greet()
                with self._changed:
                    self._changed.wait_for(self._has_stopped, _TTL / 3)
            except (RaftError, TimeoutError) as error:
                self._complain(error)
        with suppress(RaftError, TimeoutError):  # on failure, the lease simply expires
            self._parts.do_runs(RemoveWorker(self._number), within=_LAST_WORD)
        self._has_quit.set()

    # ---- schedules ----

    def _follow_clock(self, started_at: float) -> None:
        """Report each schedule's due times to the cluster until the worker stops.

        Every worker reports them, and only the first report of a due time starts a run. The very
        first report for a schedule only registers it, so it is made as of `started_at`. Otherwise a
        due time that passed before this thread began would start no run.
        """
        told: dict[str, float] = {}
        now = started_at
        while not self._stopping.is_set():
            pause = _TICK
            for function in self.functions.values():
                try:
                    pause = min(pause, self._tell_due(function, told, now))
                except (RaftError, TimeoutError) as error:
                    self._complain(error)
            self._stopping.wait(pause)
            now = calendar_time()

    def _tell_due(self, function: Function[..., Any], told: dict[str, float], now: float) -> float:
        """Report a function's latest due time once, and return the seconds until the next check."""
        if (schedule := function.schedule) is None:
            return inf
        due, following = schedule.around(now)
        if told.get(function.name) != due:
            key, data = datetime.fromtimestamp(due, UTC).isoformat(), dump_value([[], {}, due])
            command = StartScheduledRun(
                function.name, schedule.text, key, data, scheduled_at=nanoseconds(due)
            )
            # Seconds until the run is due by the leader's clock.
            if early := self._parts.do_runs(command):
                return float(early / 1e9)
            told[function.name] = due
        pause = max(0.0, following - calendar_time())
        return pause if frozen_time_ns() is None else min(pause, _FROZEN_TICK)

    # ---- runs ----

    def _work(self) -> None:
        while not self._stopping.is_set():
            try:
                with self._looking:
                    found = self._wait_for_run()
                if found is not None:
                    self._stay_busy(found)
            except (RaftError, TimeoutError) as error:
                self._complain(error)

    def _wait_for_run(self) -> Attempt | None:
        """Poll for a run, claim it and mark this thread busy. Return None if there is no run."""
        if self._stopping.is_set() or not self._is_known.wait(_PAUSE):
            return None
        if not self._parts.await_answer(_LOOK, "look", self._number, is_consistent=False):
            return None
        with self._changed:
            if self._stopping.is_set():
                return None
            self._busy[threading.get_ident()] = 0
        attempt = None
        try:
            attempt = self._next(None)
        finally:
            if attempt is None:
                self._rest()
        return attempt

    def _rest(self) -> None:
        with self._changed:
            del self._busy[threading.get_ident()]
            self._changed.notify_all()

    def _stay_busy(self, attempt: Attempt | None) -> None:
        """Execute runs back to back, for as long as reporting one outcome claims another run."""
        try:
            while attempt is not None:
                _between_runs()
                report = attempt.make()
                _between_runs()
                attempt = self._report(report)
        finally:
            self._rest()

    def _report(self, report: ReportRun | None) -> Attempt | None:
        """Report a run's outcome, with retries. Return the next claimed run, if any."""
        while True:
            try:
                if not self._stopping.is_set():
                    return self._next(report)
                if report is not None:
                    self._parts.do_runs(report)
                return None
            except (RaftError, TimeoutError) as error:
                if self._parts.has_ended(error):
                    raise
                self._complain(error)

    def _next(self, report: ReportRun | None) -> Attempt | None:
        asked_at = THREADS.elapsed()
        # Wait without a timeout: a claim whose response is abandoned would still use up one of the
        # run's attempts.
        found = self._parts.do_runs(ClaimRun(self._number, report), within=inf)
        if found is False:  # the worker's lease has expired, so register again
            self._greet()
        if isinstance(found, bool):
            return None
        run = RunRecord(*found)
        self._busy[threading.get_ident()] = run.number
        function = self.functions[run.function]
        return Attempt(run, function, asked_at, self._parts, self._complain, self._stopping.is_set)


def _between_runs() -> None:
    for call in BETWEEN_RUNS:
        try:
            call()
        except Exception:  # noqa: BLE001 - hooks are user code
            _log.exception("hook between runs raised an exception hook=%r", call)
