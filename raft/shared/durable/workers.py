"""The threads of a process that run durable functions."""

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

_TTL = 15.0  # seconds after which a worker is given up that has not said that it lives
_LOOK = 5.0  # seconds after which a worker asks again: who was told of a run may be paused
_PAUSE = 0.2  # seconds before a node that has failed is asked again
_TICK = 1.0  # seconds between two looks at the clock, which somebody may set
_FROZEN_TICK = 0.02  # the same under freezegun, where a test waits for the effect of each tick
_LAST_WORD = 2.0  # seconds for which a worker that stops tries to say so
_REPORT = 10.0  # seconds between two records of trouble
_HOME = 1 + int.from_bytes(os.urandom(7), "big")  # tells this process from the one before it

BETWEEN_RUNS: list[Callable[[], object]] = []
"""Called on the thread of a run before and after it, as Django does around a request."""


class Worker:
    """Runs the durable functions of this process. Made by `Shared.work`."""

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
        """What has ended it by itself: the node has no shared parts, or they were closed."""
        self._stopping = threading.Event()
        self._throttle = Throttle(THREADS, _REPORT)
        self._begin()
        after_fork_in_child(self._begin_in_child)

    def _begin(self) -> None:
        self._number = -1 - int.from_bytes(os.urandom(7), "big")
        self._is_known = threading.Event()  # to the cluster
        self._has_quit = threading.Event()
        self._looking = threading.Lock()  # one thread at a time waits for a run
        self._changed = threading.Condition()  # guards the next
        self._busy: dict[int, int] = {}  # threads with their runs; 0 while one asks for a run
        _log.info(
            "this process runs durable functions threads=%d functions=%s",
            *(self._threads, ",".join(self.functions)),
        )
        start_thread("raft-worker-lives", self._live)
        start_thread("raft-worker-clock", partial(self._follow_clock, calendar_time()))
        for number in range(self._threads):
            start_thread(f"raft-worker-{number}", self._work)

    def _begin_in_child(self) -> None:
        """Go on after a fork, unless the child is there for a step, or is of `multiprocessing`."""
        callers = [each.frame.f_globals.get("__name__", "") for each in inspect.stack(0)]
        is_helper = any(name.startswith(("multiprocessing.", "subprocess")) for name in callers)
        goes_on = not (is_helper or Attempt.__module__ in callers or self._stopping.is_set())
        self._stopping = threading.Event()
        if goes_on:
            self._begin()
        else:  # so that `stop` waits for nothing
            self._changed, self._busy, self._has_quit = threading.Condition(), {}, self._stopping

    def stop(self, timeout: float | None = 25.0) -> bool:
        """Begin no further step; tell whether those under way have ended within `timeout` seconds.

        Other workers go on with the runs.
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
        """Say why the cluster does not answer; stop if it never will."""
        if self._parts.has_ended(error):
            if not self._stopping.is_set():
                self.failure = error
                _log.error("a worker ends cause=%s", error)
            self._stopping.set()
        elif self._throttle.admits():
            _log.warning("a worker waits for the cluster cause=%s", error)
        self._has_quit.wait(_PAUSE)  # not `_stopping`: steps under way go on asking after that

    # ---- the lease ----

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
        """Say that this worker lives, until it has stopped and its last step has ended."""
        while not self._has_stopped():
            try:
                # A module may be imported later.
                self.functions = self.functions | functions_at(self._parts)
                self._greet()
                with self._changed:
                    self._changed.wait_for(self._has_stopped, _TTL / 3)
            except (RaftError, TimeoutError) as error:
                self._complain(error)
        with suppress(RaftError, TimeoutError):  # then its time ends it
            self._parts.do_runs(RemoveWorker(self._number), within=_LAST_WORD)
        self._has_quit.set()

    # ---- schedules ----

    def _follow_clock(self, started_at: float) -> None:
        """Tell the cluster of each due time. All workers do, and the first one counts.

        The first report only registers a new schedule, so it is for `started_at`. Otherwise a due
        time that passes before this thread runs would start no run.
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
        """Tell the latest due time, unless that is done; return the seconds until the next look."""
        if (schedule := function.schedule) is None:
            return inf
        due, following = schedule.around(now)
        if told.get(function.name) != due:
            key, data = datetime.fromtimestamp(due, UTC).isoformat(), dump_value([[], {}, due])
            command = StartScheduledRun(
                function.name, schedule.text, key, data, scheduled_at=nanoseconds(due)
            )
            if early := self._parts.do_runs(command):  # by the leader's clock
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
        """Return a run as soon as there is one; this thread counts as busy then."""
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
        """Do runs for as long as the report of one brings the next."""
        try:
            while attempt is not None:
                _between_runs()
                report = attempt.make()
                _between_runs()
                attempt = self._report(report)
        finally:
            self._rest()

    def _report(self, report: ReportRun | None) -> Attempt | None:
        """Say what has become of a run until that is answered; return the next run, if any."""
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
        # Without a timeout: a run whose answer is lost has used a try.
        found = self._parts.do_runs(ClaimRun(self._number, report), within=inf)
        if found is False:  # it was silent for too long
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
        except Exception:  # noqa: BLE001 - foreign code
            _log.exception("%r has failed between two runs", call)
