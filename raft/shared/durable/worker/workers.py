"""The worker threads that execute durable functions in this process.

Besides the threads of its `RunPool` and its `Courier`, a worker has one thread that renews its
lease and one that starts scheduled runs.

A crash costs every run in the process a try. So that one bad run cannot use up the tries of its
neighbors, a worker executes only one *suspect* at a time: a run that may have caused a crash.

A worker's lease lasts 15 s. It shrinks to two seconds if the worker's host is unreachable for two
seconds, its connection closed and its process cannot be observed, or the node that embedded it
restarted. Locks are never shortened this way, because their owners rely on the full TTL. A node
that stops cleanly announces it, so that its silence shortens no lease (`SharedFSM.stop_notice`).
"""

import decimal
import os
import random
import signal
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, Deadline, Throttle, after_fork_in_child, start_thread
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import check_count, nanoseconds
from raft.shared.durable.blocking import process_wait_handlers, wait_handler
from raft.shared.durable.checks.lint import remarks_on
from raft.shared.durable.checks.source import read_application
from raft.shared.durable.functions import Function, functions_for_node
from raft.shared.durable.replay.execution import Attempt
from raft.shared.durable.replay.frames import is_called_from
from raft.shared.durable.results import StepError
from raft.shared.durable.worker.courier import Courier
from raft.shared.durable.worker.run_pool import RunPool
from raft.shared.durable.worker.scheduler import Scheduler
from raft.shared.fsm.commands import RemoveWorker, RenewWorker, ReportRun
from raft.shared.fsm.run_store import WAITING, RunRecord

_log = get_logger(__name__)

_WORKER_LEASE_TTL = 15.0  # seconds without a heartbeat after which a worker counts as dead
# Seconds after which an idle worker polls for runs again. The cluster wakes only one worker per
# run, and that worker may be paused.
_RUN_POLL_TIMEOUT = 5.0
_RETRY_DELAY = 0.2  # seconds to wait before retrying a failed request to the node
# Seconds to wait for version 4. The leader holds that command while a voter objects, and the next
# heartbeat must still be in time.
_ACTIVATION_TIMEOUT = 2.0
_DEREGISTER_TIMEOUT = 2.0  # seconds that a stopping worker spends trying to deregister
_WARNING_INTERVAL = 10.0  # minimum seconds between warnings that the cluster is unavailable
# Seconds before a suspect begins, in which the other threads give their suspects back.
_SUSPECT_DELAY = 0.2
# Seconds until a suspect that was given back is offered again. The delay varies, so that claims do
# not keep coinciding with the crash.
_GIVE_BACK_DELAYS = 0.5, 1.5
_MAX_SPARE_THREADS = 256  # threads that replace those whose steps wait in `Run.result`
_IMPORT_NONCE = int.from_bytes(os.urandom(7), "big")

BETWEEN_RUN_HOOKS: list[Callable[[], object]] = []
"""Hooks called on a run's thread before and after the run, like Django's request signals."""


def _process_id() -> int:
    """Return a number that tells this process from earlier ones that ran the same node.

    Containers reuse process ids, and the workers of `gunicorn --preload` share one import.
    """
    return _IMPORT_NONCE + os.getpid()


def _is_suspect(attempt: Attempt) -> bool:
    """Return True if the run has lost two workers at its current step, or one before its last try.

    A run without any try left is no suspect, because it fails without executing.
    """
    lost, tries_left = attempt.lost_tries, attempt.max_tries - attempt.run.tries
    return tries_left >= 0 and lost >= (2 if tries_left else 1)


def _give_back(attempt: Attempt) -> ReportRun:
    """Return the report that postpones a claimed run without using up a try."""
    run, delay = attempt.run, nanoseconds(random.uniform(*_GIVE_BACK_DELAYS))
    error = run.error if run.result else ""  # an error without a result means a replay mismatch
    return ReportRun(
        run.number, run.version, WAITING, delay, run.tries - 1, "", "", run.result, error
    )


class _SuspectSlot:
    """The place of the one suspect that a worker is executing. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: Attempt | None = None

    def acquire(self, attempt: Attempt) -> bool:
        """Take the slot, unless another suspect has it. A recorded step clears that suspect."""
        with self._lock:
            if self._holder is None or not _is_suspect(self._holder):
                self._holder = attempt
            return self._holder is attempt

    def release(self, attempt: Attempt) -> None:
        """Free the slot if `attempt` has it."""
        with self._lock:
            if self._holder is attempt:
                self._holder = None


class Worker:
    """Executes the durable functions defined in this process. `Shared.work` creates one.

    Another worker continues this one's runs:

    - Immediately if its process dies. That takes two seconds if the node cannot see the process
      end: over TCP, on macOS or on an old Linux kernel.
    - After two seconds, plus any election, if its host is lost or its node does not answer.
    - After 10 to 15 seconds if its node stops cleanly and does not return, or if its host is lost
      within seconds of any node's clean stop.
    - After 15 seconds if it is paused, or a call holds the GIL. It may then finish its step, but
      records nothing.

    A run that keeps crashing its worker becomes a suspect: after two crashes at its current step,
    or after one if it has only one try left. A worker executes only one suspect at a time.

    A worker stops a run only if something is certainly wrong. Code that is probably wrong, such as
    a loop around `wait_for`, or cleanup that acts at each wait, gets a *remark*. A worker logs
    remarks when it starts, and `check_replay` fails on them.
    """

    def __init__(
        self, parts: SharedConnection, threads: int, *, is_whole_process: bool = False
    ) -> None:
        self._connection = parts
        self._threads = check_count("threads", threads, 1)
        self.functions = functions_for_node(parts)
        if not self.functions:
            raise InvalidConfigError(
                "this process has no durable function yet: first import the modules that define"
                " your @shared.durable functions"
            )
        self.failure: Exception | None = None
        """The permanent error that stopped the worker, if any, such as a closed connection."""
        # An application sets its rounding at import, but a new thread would get the default.
        self._decimal_context = decimal.getcontext().copy()
        self._stopping = threading.Event()
        self._throttle = Throttle(THREADS, _WARNING_INTERVAL)
        self._reset_state()
        if is_whole_process:
            process_wait_handlers[:] = [partial(self._replace_blocked_thread, None)]
        self._examine(self.functions)
        self._start_threads()
        after_fork_in_child(self._after_fork)

    def _examine(self, functions: dict[str, Function[..., Any]]) -> None:
        """Read the source that runs of these functions will need, and log the remarks on it."""
        read_application(functions.values())
        for name, function in functions.items():
            for remark in dict.fromkeys(remarks_on(function._body) if function._body else ()):
                _log.warning(
                    "function may not replay correctly function=%s at=%s: %s",
                    *(name, remark.location, remark.message),
                )

    def _reset_state(self) -> None:
        self._worker_id = -1 - int.from_bytes(os.urandom(7), "big")
        self._registered = threading.Event()  # set once the cluster has registered the worker
        self._deregistered = threading.Event()
        self._pool = RunPool(self._execute_and_report)
        self._courier = Courier(self._connection, self._worker_id, self._pool, self)
        self._blocked_lock = threading.Lock()
        # Waiting calls of `Run.result` by attempt, or by thread if the attempt is unknown.
        self._blocked: Counter[object] = Counter()
        self._suspect_slot = _SuspectSlot()

    def _start_threads(self) -> None:
        _log.info(
            "started worker for durable functions threads=%d functions=%s",
            *(self._threads, ",".join(self.functions)),
        )
        start_thread("raft-worker-lives", self._heartbeat_loop)
        scheduler = Scheduler(
            self._connection,
            self._worker_id,
            lambda: self.functions,
            self._registered,
            self._stopping,
            self._handle_cluster_error,
        )
        start_thread("raft-worker-clock", scheduler.run)
        self._pool.resize(self._threads)
        start_thread("raft-worker-courier", self._courier.run)
        start_thread("raft-worker-poll", partial(self._courier.poll, self._wait_for_run))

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
        self._begin_stopping()
        has_ended = self._pool.is_drained.wait(timeout)
        if has_ended:
            self._deregistered.wait(_DEREGISTER_TIMEOUT)
        return has_ended

    def _begin_stopping(self) -> None:
        self._stopping.set()
        self._pool.close()
        self._courier.wake()

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _handle_cluster_error(self, error: Exception) -> None:
        """Log a failed request, and pause before the retry. A permanent error stops the worker."""
        if self._connection.is_permanent_error(error):
            if not self._stopping.is_set():
                self.failure = error
                _log.error("worker stopped after a permanent error cause=%s", error)
            self._begin_stopping()
        elif self._throttle.allow():
            _log.warning("worker request to the cluster failed, retrying cause=%s", error)
        # Do not wait on `_stopping`: steps in progress keep retrying after it is set, and would
        # spin.
        self._deregistered.wait(_RETRY_DELAY)

    # ---- worker lease ----

    def _renew_lease(self) -> None:
        description = f"{socket.gethostname()} process {os.getpid()}"
        node_process = _process_id() if self._connection.is_local else 0
        concurrency_limits = {name: each.most for name, each in self.functions.items()}
        command = RenewWorker(
            self._worker_id,
            description,
            concurrency_limits,
            nanoseconds(_WORKER_LEASE_TTL),
            node_process=node_process,
            active_runs=self._pool.run_numbers(),
        )
        self._connection.apply_run_command(command)

    def _heartbeat_loop(self) -> None:
        """Renew the worker's lease until it stops and its last step is done, then deregister."""
        while not self._pool.is_drained.is_set():
            try:
                found = functions_for_node(self._connection)  # more modules may have been imported
                if new := {name: found[name] for name in found.keys() - self.functions.keys()}:
                    self._examine(new)
                self.functions = self.functions | found
                self._wait_for_claims()
                self._renew_lease()
                self._check_version()
                self._registered.set()
                self._wait_for_next_heartbeat()
            except (RaftError, TimeoutError) as error:
                self._handle_cluster_error(error)
        with suppress(RaftError, TimeoutError):  # on failure, the lease simply expires
            self._connection.apply_run_command(
                RemoveWorker(self._worker_id), within=_DEREGISTER_TIMEOUT
            )
        self._deregistered.set()

    def _wait_for_claims(self) -> None:
        """Wait for the claims in flight, whose responses a restart of the node may have delayed.

        A heartbeat that overtook such a response would give the claimed run up.
        """
        began, deadline = THREADS.elapsed(), Deadline(THREADS, _WORKER_LEASE_TTL)
        while self._pool.has_reservation_before(began) and not deadline.is_over():
            self._deregistered.wait(_RETRY_DELAY)

    def _check_version(self) -> None:
        """Enable version 4, and let the courier send batches again after one has failed."""
        with suppress(RaftError, TimeoutError):  # single commands serve until the next heartbeat
            self._connection.require_version_4(within=_ACTIVATION_TIMEOUT)
            self._courier.may_batch = True

    def _wait_for_next_heartbeat(self) -> None:
        began = THREADS.elapsed()
        self._pool.is_drained.wait(_WORKER_LEASE_TTL / 3)
        if (seconds := THREADS.elapsed() - began) > _WORKER_LEASE_TTL:
            _log.warning(
                "worker missed its heartbeats, so other workers may have taken its runs. The"
                " process was paused, or a call held the interpreter lock (GIL): run such a call in"
                " a process pool seconds=%.0f",
                seconds,
            )

    # ---- runs ----

    def _wait_for_run(self) -> bool:
        """Return True when a run is ready, or False if the caller should ask again."""
        try:
            return self._registered.wait(_RETRY_DELAY) and bool(
                self._connection.long_poll(
                    _RUN_POLL_TIMEOUT, "look", self._worker_id, is_consistent=False
                )
            )
        except (RaftError, TimeoutError) as error:
            self._handle_cluster_error(error)
            return False

    def _execute_and_report(self, attempt: Attempt) -> None:
        report = None
        try:
            _call_between_run_hooks()
            # A copy of the context keeps one run's context variables from the next run.
            report = copy_context().run(self._execute, attempt)
            _call_between_run_hooks()
        except Exception:  # noqa: BLE001 - the pool counts on this thread
            _log.exception("worker failed to execute a run run=%d", attempt.run.number)
        self._courier.report(attempt, report)

    def _execute(self, attempt: Attempt) -> ReportRun | None:
        wait_handler.set(partial(self._replace_blocked_thread, attempt))
        decimal.setcontext(self._decimal_context)
        if not _is_suspect(attempt):
            report = attempt.execute()
        elif self._suspect_slot.acquire(attempt):
            report = self._execute_suspect(attempt)
        else:
            return _give_back(attempt)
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

    def _make_attempt(self, run: RunRecord, claimed_at: float) -> Attempt:
        return Attempt(
            run,
            self.functions[run.function],
            claimed_at,
            self._courier,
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
        try:
            with self._blocked_lock:
                self._blocked[waiter] += 1
                blocked_attempts = sum(isinstance(each, Attempt) for each in self._blocked)
                self._resize_pool()
            if blocked_attempts >= self._threads + _MAX_SPARE_THREADS:
                self._check_served_elsewhere(awaited)
            yield
        finally:
            with self._blocked_lock:
                self._blocked -= Counter([waiter])
                self._resize_pool()

    def _resize_pool(self) -> None:
        spares = min(len(self._blocked), _MAX_SPARE_THREADS)
        self._pool.resize(self._threads + spares, is_spare=True)
        self._courier.wake()

    def _check_served_elsewhere(self, number: int) -> None:
        """Raise `StepError` if a run may need one of this worker's threads, which all wait."""
        row = self._connection.query_runs("run", number)
        if row is not None and RunRecord(*row).function in self.functions:
            raise StepError(
                f"more than {_MAX_SPARE_THREADS} steps of this worker are waiting in result(), so"
                f" no thread is left for run {number}. Call start() and result() in the durable"
                " function itself, where waiting needs no thread"
            )


def _call_between_run_hooks() -> None:
    for call in BETWEEN_RUN_HOOKS:
        _call_hook(call)


def _call_hook(call: Callable[[], object]) -> None:
    try:
        call()
    except Exception, SystemExit:  # noqa: BLE001 - hooks are user code
        _log.exception("hook between runs raised an exception hook=%r", call)
