"""The worker threads that execute durable functions in this process.

Besides the threads that claim and execute runs, a worker has one thread that renews its lease and
one that starts scheduled runs.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any

from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.node import Raft
from raft.runtime import (
    THREADS,
    Throttle,
    after_fork_in_child,
    start_thread,
)
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import check_count, nanoseconds
from raft.shared.durable.blocking import process_wait_handlers, wait_handler
from raft.shared.durable.execution import Attempt
from raft.shared.durable.functions import Function, functions_for_node
from raft.shared.durable.results import StepError
from raft.shared.durable.scheduler import Scheduler
from raft.shared.durable.source import is_called_from
from raft.shared.durable.suspects import SuspectSlot, give_back, is_suspect
from raft.shared.fsm.commands import (
    ClaimRun,
    RemoveWorker,
    RenewWorker,
    ReportRun,
)
from raft.shared.fsm.run_store import FAILED, RunRecord

_log = get_logger(__name__)

_WORKER_LEASE_TTL = (
    15.0  # seconds without a heartbeat after which the cluster considers a worker dead
)
# Seconds after which an idle worker polls for runs again. The cluster wakes only one worker per
# run, and that worker may be paused.
_RUN_POLL_TIMEOUT = 5.0
_RETRY_DELAY = 0.2  # seconds to wait before retrying a failed request to the node
_DEREGISTER_TIMEOUT = 2.0  # seconds that a stopping worker spends trying to deregister
_WARNING_INTERVAL = 10.0  # minimum seconds between warnings that the cluster is unavailable
# Seconds before a suspect begins, in which the other threads give their suspects back.
_SUSPECT_DELAY = 0.2
_MAX_SPARE_THREADS = 256  # threads that replace those whose steps wait in `Run.result`
# A random id that distinguishes this process from earlier processes that ran the same node.
_PROCESS_NONCE = 1 + int.from_bytes(os.urandom(7), "big")

BETWEEN_RUN_HOOKS: list[Callable[[], object]] = []
"""Hooks called on a run's thread before and after the run, like Django's request signals."""


class Worker:
    """Executes the durable functions defined in this process. `Shared.work` creates one."""

    def __init__(
        self, parts: SharedConnection, threads: int, *, is_whole_process: bool = False
    ) -> None:
        self._parts = parts
        self._threads = check_count("threads", threads, 1)
        self.functions = functions_for_node(parts)
        if not self.functions:
            raise InvalidConfigError(
                "this process has no durable function yet: first import the modules that define"
                " your @shared.durable functions"
            )
        self.failure: Exception | None = None
        """The permanent error that stopped the worker, if any, such as a closed connection."""
        self._stopping = threading.Event()
        self._throttle = Throttle(THREADS, _WARNING_INTERVAL)
        self._reset_state()
        if is_whole_process:
            process_wait_handlers[:] = [partial(self._replace_blocked_thread, None)]
        self._start_threads()
        after_fork_in_child(self._after_fork)

    def _reset_state(self) -> None:
        self._worker_id = -1 - int.from_bytes(os.urandom(7), "big")
        self._registered = threading.Event()  # set once the cluster has registered the worker
        self._deregistered = threading.Event()
        self._poll_lock = threading.Lock()  # only one thread at a time polls for a run
        self._state_changed = threading.Condition()  # guards the next three attributes
        # Thread id -> run number, or 0 while the thread is claiming a run.
        self._active_runs: dict[int, int] = {}
        # Waiting calls of `Run.result` by attempt, or by thread if the attempt is unknown.
        self._blocked: Counter[object] = Counter()
        self._spare_threads = 0
        self._suspect_slot = SuspectSlot()

    def _start_threads(self) -> None:
        _log.info(
            "started worker for durable functions threads=%d functions=%s",
            *(self._threads, ",".join(self.functions)),
        )
        start_thread("raft-worker-lives", self._heartbeat_loop)
        scheduler = Scheduler(
            self._parts,
            self._worker_id,
            lambda: self.functions,
            self._registered,
            self._stopping,
            self._handle_cluster_error,
        )
        start_thread("raft-worker-clock", scheduler.run)
        for number in range(self._threads):
            start_thread(f"raft-worker-{number}", self._run_loop)

    def _after_fork(self) -> None:
        """Restart the worker's threads in a forked child.

        Stay stopped if the worker was stopping, or if the fork came from a durable function,
        `multiprocessing` or `subprocess`.
        """
        is_helper = is_called_from("multiprocessing.", "subprocess")
        is_in_attempt = wait_handler.get() is not None
        should_restart = not (is_helper or is_in_attempt or self._stopping.is_set())
        if is_in_attempt:
            # A server's handler only notes the signal, so `Pool.terminate` would wait forever.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            wait_handler.set(None)
        process_wait_handlers.clear()
        self._stopping = threading.Event()
        self._reset_state()
        if should_restart:
            self._start_threads()
        else:  # mark the worker as stopped, so that `stop` returns at once in the child
            self._deregistered = self._stopping

    def stop(self, timeout: float | None = 25.0) -> bool:
        """Stop starting new steps, and wait up to `timeout` seconds for running steps to finish.

        Return True if they finished in time. Other workers resume the unfinished runs.
        """
        with self._state_changed:
            self._stopping.set()
            self._state_changed.notify_all()
            has_ended = self._state_changed.wait_for(self._has_stopped, timeout)
        if has_ended:
            self._deregistered.wait(_DEREGISTER_TIMEOUT)
        return has_ended

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _handle_cluster_error(self, error: Exception) -> None:
        """Log a failed request, and pause before the retry. A permanent error stops the worker."""
        if self._parts.is_permanent_error(error):
            if not self._stopping.is_set():
                self.failure = error
                _log.error("worker stopped after a permanent error cause=%s", error)
            self._stopping.set()
        elif self._throttle.allow():
            _log.warning("worker request to the cluster failed, retrying cause=%s", error)
        # Do not wait on `_stopping`: steps in progress keep retrying after it is set, and would
        # spin.
        self._deregistered.wait(_RETRY_DELAY)

    # ---- worker lease ----

    def _renew_lease(self) -> None:
        description = f"{socket.gethostname()} process {os.getpid()}"
        node_process = _PROCESS_NONCE if isinstance(self._parts.node, Raft) else 0
        concurrency_limits = {name: each.most for name, each in self.functions.items()}
        active_runs = list(self._active_runs.values())
        command = RenewWorker(
            self._worker_id,
            description,
            concurrency_limits,
            nanoseconds(_WORKER_LEASE_TTL),
            node_process=node_process,
            active_runs=active_runs,
        )
        self._parts.apply_run_command(command)
        self._registered.set()

    def _has_stopped(self) -> bool:
        return self._stopping.is_set() and not self._active_runs

    def _heartbeat_loop(self) -> None:
        """Renew the worker's lease until it stops and its last step is done, then deregister."""
        while not self._has_stopped():
            try:
                # Pick up durable functions from modules that were imported after the worker
                # started.
                self.functions = self.functions | functions_for_node(self._parts)
                self._renew_lease()
                self._wait_for_next_heartbeat()
            except (RaftError, TimeoutError) as error:
                self._handle_cluster_error(error)
        with suppress(RaftError, TimeoutError):  # on failure, the lease simply expires
            self._parts.apply_run_command(RemoveWorker(self._worker_id), within=_DEREGISTER_TIMEOUT)
        self._deregistered.set()

    def _wait_for_next_heartbeat(self) -> None:
        began = THREADS.elapsed()
        with self._state_changed:
            self._state_changed.wait_for(self._has_stopped, _WORKER_LEASE_TTL / 3)
        if (seconds := THREADS.elapsed() - began) > _WORKER_LEASE_TTL:
            _log.warning(
                "worker missed its heartbeats, so other workers may have taken its runs. The"
                " process was paused, or a call held the interpreter lock (GIL): run such a call in"
                " a process pool seconds=%.0f",
                seconds,
            )

    # ---- runs ----

    def _run_loop(self) -> None:
        while not self._stopping.is_set():
            try:
                with self._poll_lock:
                    if self._retire_surplus_thread():
                        return
                    attempt = self._wait_for_run()
                if attempt is not None:
                    self._execute_runs(attempt)
            except (RaftError, TimeoutError) as error:
                self._handle_cluster_error(error)

    def _wait_for_run(self) -> Attempt | None:
        """Poll for a run, claim it and mark this thread busy. Return None if there is no run."""
        if self._stopping.is_set() or not self._registered.wait(_RETRY_DELAY):
            return None
        if not self._parts.long_poll(
            _RUN_POLL_TIMEOUT, "look", self._worker_id, is_consistent=False
        ):
            return None
        with self._state_changed:
            if not self._may_claim():
                return None
            self._active_runs[threading.get_ident()] = 0
        attempt = None
        try:
            attempt = self._claim_run(None)
        finally:
            if attempt is None:
                self._mark_idle()
        return attempt

    def _may_claim(self) -> bool:
        """Return False if the worker is stopping, or has more threads than it now needs."""
        return not self._stopping.is_set() and self._spare_threads <= len(self._blocked)

    def _mark_idle(self) -> None:
        with self._state_changed:
            del self._active_runs[threading.get_ident()]
            self._state_changed.notify_all()

    def _execute_runs(self, attempt: Attempt | None) -> None:
        """Execute runs back to back, for as long as reporting one outcome claims another run."""
        try:
            while attempt is not None:
                _call_between_run_hooks()
                # A copy of the context keeps one run's context variables from the next run.
                report = copy_context().run(self._execute, attempt)
                _call_between_run_hooks()
                attempt = self._report_outcome(report)
        finally:
            self._mark_idle()

    def _execute(self, attempt: Attempt) -> ReportRun | None:
        wait_handler.set(partial(self._replace_blocked_thread, attempt))
        if not is_suspect(attempt):
            report = attempt.execute()
        elif self._suspect_slot.acquire(attempt):
            report = self._execute_suspect(attempt)
        else:
            return give_back(attempt)
        if (hook := self.functions[attempt.run.function]._after_attempt) is not None:
            _call_hook(partial(hook, attempt, report))
        return report

    def _execute_suspect(self, attempt: Attempt) -> ReportRun | None:
        _log.warning(
            "run may have crashed its workers, so no other such run executes beside it"
            " function=%s run=%d lost_workers=%d",
            *(attempt.run.function, attempt.run.number, attempt.lost_tries),
        )
        try:
            self._stopping.wait(_SUSPECT_DELAY)
            return attempt.execute()
        finally:
            self._suspect_slot.release(attempt)

    def _report_outcome(self, report: ReportRun | None) -> Attempt | None:
        """Report a run's outcome, with retries. Return the next claimed run, if any."""
        if report is not None and report.state == FAILED:
            self._parts.try_version_4()  # version 3 drops a function's oldest failed runs
        while True:
            try:
                if self._may_claim():
                    return self._claim_run(report)
                if report is not None:
                    self._parts.apply_run_command(report)
                return None
            except (RaftError, TimeoutError) as error:
                if self._parts.is_permanent_error(error):
                    raise
                self._handle_cluster_error(error)

    def _claim_run(self, report: ReportRun | None) -> Attempt | None:
        requested_at = THREADS.elapsed()
        # Wait without a timeout: a claim whose response is abandoned would still use up one of the
        # run's attempts.
        result = self._parts.apply_run_command(ClaimRun(self._worker_id, report), within=inf)
        if result is False:  # the worker's lease has expired, so register again
            self._renew_lease()
        if isinstance(result, bool):
            return None
        run = RunRecord(*result)
        self._active_runs[threading.get_ident()] = run.number
        return self._make_attempt(run, self.functions[run.function], requested_at)

    def _make_attempt(
        self, run: RunRecord, function: Function[..., Any], requested_at: float
    ) -> Attempt:
        return Attempt(
            run,
            function,
            requested_at,
            self._parts,
            self._handle_cluster_error,
            self._stopping.is_set,
        )

    # ---- spare threads ----

    @contextmanager
    def _replace_blocked_thread(self, attempt: Attempt | None, awaited: int) -> Iterator[None]:
        """Let a spare thread execute runs while a step of `attempt` waits for the run `awaited`."""
        waiter = attempt or threading.current_thread()
        if attempt is not None:
            self._suspect_slot.release(attempt)  # the awaited run may be a suspect, too
        with self._state_changed:
            self._blocked[waiter] += 1
            wanted = 0 if self._stopping.is_set() else min(len(self._blocked), _MAX_SPARE_THREADS)
            needs_spare = self._spare_threads < wanted
            self._spare_threads += needs_spare
            blocked_attempts = sum(isinstance(each, Attempt) for each in self._blocked)
            is_starved = blocked_attempts >= self._threads + _MAX_SPARE_THREADS
        try:
            if needs_spare:
                start_thread("raft-worker-spare", self._run_loop)
            if is_starved:
                self._check_served_elsewhere(awaited)
            yield
        finally:
            with self._state_changed:
                self._blocked -= Counter([waiter])

    def _check_served_elsewhere(self, number: int) -> None:
        """Raise `StepError` if a run may need one of this worker's threads, which all wait."""
        row = self._parts.query_runs("run", number)
        if row is not None and RunRecord(*row).function in self.functions:
            raise StepError(
                f"more than {_MAX_SPARE_THREADS} steps of this worker are waiting in result(), so"
                f" no thread is left for run {number}. Call start() and result() in the durable"
                " function itself, where waiting needs no thread"
            )

    def _retire_surplus_thread(self) -> bool:
        """Return True if the calling thread must end, because a blocked step has resumed."""
        with self._state_changed:
            is_surplus = self._spare_threads > len(self._blocked)
            self._spare_threads -= is_surplus
        return is_surplus


def _call_between_run_hooks() -> None:
    for call in BETWEEN_RUN_HOOKS:
        _call_hook(call)


def _call_hook(call: Callable[[], object]) -> None:
    try:
        call()
    except (Exception, SystemExit):  # noqa: BLE001 - hooks are user code
        _log.exception("hook between runs raised an exception hook=%r", call)
