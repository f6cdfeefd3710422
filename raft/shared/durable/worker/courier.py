"""Sends a worker's steps and reports to the cluster, and claims its runs.

One thread sends all that has arrived since its last command as one `ExchangeWork`. After a batch
has failed, each run's thread sends its own commands. So does a worker's only run, which has nothing
to share a write with, and saves thread switches. For the same reason, the polling thread claims the
first run of an idle worker.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, NamedTuple, Protocol

from raft.errors import RaftError
from raft.logs import get_logger
from raft.runtime import THREADS
from raft.shared.client.connection import SharedConnection
from raft.shared.durable.replay.execution import Attempt
from raft.shared.durable.worker.run_pool import RunPool
from raft.shared.fsm.commands import ClaimRun, RecordStep, ReportRun
from raft.shared.fsm.run_store import RunRecord
from raft.shared.fsm.work_exchange import ExchangeWork

_log = get_logger(__name__)

_MAX_BATCH_BYTES = 64 * 1024  # once a command has this size, nothing more is added to it
_ITEM_OVERHEAD_BYTES = 64  # estimated size of a step or report without its values
# After a response, the courier waits for the threads that it has just resumed, because short steps
# and runs can then share the next command. These are the seconds at most, and for each thread.
_MAX_BATCH_WAIT, _BATCH_WAIT_PER_THREAD = 0.005, 0.0005


class AttemptOwner(Protocol):
    """The part of a worker that its courier uses."""

    def _make_attempt(self, run: RunRecord, claimed_at: float) -> Attempt: ...
    def _renew_lease(self) -> None: ...
    def _handle_cluster_error(self, error: Exception) -> None: ...


class _Step:
    def __init__(self, command: RecordStep) -> None:
        self.command = command
        self.answered = THREADS.gate()
        self.is_owner: bool | None = None  # None tells the run's thread to send the command itself


class _Report(NamedTuple):
    command: ReportRun
    attempt: Attempt


class Courier:
    """A worker's link to the cluster. `run` and `poll` each need a thread; the rest is for any."""

    def __init__(
        self, connection: SharedConnection, number: int, pool: RunPool, worker: AttemptOwner
    ):
        self._connection, self._number, self._pool, self._worker = connection, number, pool, worker
        self.may_batch = False
        self._outbox: deque[_Step | _Report] = deque()
        self._answered: deque[_Step] = deque()  # steps whose threads have not been woken yet
        self._expected = 0  # the length of the outbox at which waiting for more is pointless
        self._is_run_ready = False
        self._is_polling = False
        self._wakeup, self._poll_wakeup = THREADS.gate(), THREADS.gate()

    # ---- on the threads of runs ----

    def apply_run_command(self, command: RecordStep) -> bool:
        """Record a step, and return True if the worker still owns its run."""
        if self._is_batching():
            self._post(step := _Step(command))
            step.answered.wait()
            self._wake_next_step()
            if step.is_owner is not None:
                return step.is_owner
        return self._connection.apply_run_command(command)

    def is_permanent_error(self, error: Exception) -> bool:
        """Return True if no retry of a failed command can succeed."""
        return self._connection.is_permanent_error(error)

    def report(self, attempt: Attempt, report: ReportRun | None) -> None:
        """Report the outcome of an attempt, if it has one, and free its thread for another run."""
        if report is not None and self._is_batching():
            self._post(_Report(report, attempt))
        else:
            self._claim_one(report, [attempt])
            if self._is_run_ready or self._pool.is_drained.is_set():
                self.wake()
            elif self._pool.has_free_thread():
                self._start_polling()

    def _start_polling(self) -> None:
        if not self._is_polling:  # a race with another thread only causes one more poll
            self._is_polling = True
            self._poll_wakeup.open()

    def _is_batching(self) -> bool:
        return self.may_batch and self._pool.has_several_runs()

    def _post(self, item: _Step | _Report) -> None:
        self._outbox.append(item)
        if len(self._outbox) >= self._expected:
            self._wakeup.open()

    def wake(self) -> None:
        """Make the courier check again whether it has a free thread, or has nothing left to do."""
        self._wakeup.open()

    # ---- on the polling thread ----

    def poll(self, wait_for_run: Callable[[], bool]) -> None:
        """Call `wait_for_run` whenever a thread is free and no run is known to be ready."""
        while self._poll_wakeup.wait() and not self._pool.is_drained.is_set():
            if (is_ready := wait_for_run()) and self._pool.is_idle():
                self._claim_one(None, [])
                is_ready = False
                if self._pool.has_free_thread():
                    self._poll_wakeup.open()
                    continue
            self._is_run_ready |= is_ready
            self._is_polling = False
            # Otherwise the courier has nothing to do until a report wakes it.
            if is_ready or self._pool.has_free_thread() or self._pool.is_drained.is_set():
                self._wakeup.open()

    # ---- on the courier's thread ----

    def run(self) -> None:
        """Send commands until the pool is drained."""
        while not self._pool.is_drained.is_set():
            has_room = self._pool.has_free_thread()
            if has_room and not self._is_run_ready:
                self._start_polling()
            self._wait_for_batch()
            if self._outbox or (has_room and self._is_run_ready and self.may_batch):
                self._exchange()
            elif has_room and self._is_run_ready:
                self._is_run_ready = False
                self._claim_one(None, [])
            elif has_room == self._pool.has_free_thread() and self._is_settled(has_room):
                self._wakeup.wait()
        self._poll_wakeup.open()

    def _is_settled(self, has_room: bool) -> bool:
        """Return False if `_wait_for_batch` may have consumed a wake-up that needs an action."""
        needs_poll = has_room and not self._is_polling
        return not (needs_poll or self._pool.is_drained.is_set())

    def _wait_for_batch(self) -> None:
        until = THREADS.elapsed() + min(_MAX_BATCH_WAIT, _BATCH_WAIT_PER_THREAD * self._expected)
        while len(self._outbox) < self._expected and (left := until - THREADS.elapsed()) > 0:
            if not self._wakeup.wait(left):
                break
        self._expected = 0

    def _take_batch(self) -> tuple[list[_Step], list[_Report]]:
        steps, reports, size = list[_Step](), list[_Report](), 0
        while self._outbox and size < _MAX_BATCH_BYTES:
            item = self._outbox.popleft()
            if isinstance(item, _Step):
                steps.append(item)
                size += _ITEM_OVERHEAD_BYTES + len(item.command.value)
            else:
                reports.append(item)
                size += _ITEM_OVERHEAD_BYTES + len(item.command.result) + len(item.command.error)
        return steps, reports

    def _exchange(self) -> None:
        steps, reports = self._take_batch()
        most, sent_at = self._pool.reserve(len(reports)), THREADS.elapsed()
        commands = [each.command for each in steps], [each.command for each in reports]
        try:
            # No timeout: a claim whose response is abandoned would still use up a try.
            are_owners, rows, is_ready = self._connection.apply_run_command(
                ExchangeWork(self._number, *commands, most), within=inf
            )
        except Exception as error:  # noqa: BLE001 - each item gets its own error, if it has one
            self._pool.cancel(most, len(reports))
            self._send_separately(steps, reports, error)
            return
        self._is_run_ready = is_ready
        claimed = self._make_attempts(rows or [], sent_at)
        self._expected = len(self._outbox) + len(steps) + len(claimed)
        self._pool.settle(most, [each.attempt for each in reports], claimed)
        for step, is_owner in zip(steps, are_owners, strict=True):
            step.is_owner = is_owner
        self._answer(steps)
        if rows is False and most:
            self._register_again()

    def _make_attempts(self, rows: list[Any], claimed_at: float) -> list[Attempt]:
        """Prepare the claimed runs. The next heartbeat gives back one that cannot be read."""
        attempts = []
        for row in rows:
            try:
                attempts.append(self._worker._make_attempt(RunRecord(*row), claimed_at))
            except Exception:  # noqa: BLE001 - all other runs of the worker wait for this thread
                _log.exception("worker failed to read a run run=%d", row[0])
        return attempts

    def _answer(self, steps: list[_Step]) -> None:
        """Wake the first thread. Each wakes the next, so that they do not compete for the GIL."""
        self._answered += steps
        self._wake_next_step()

    def _wake_next_step(self) -> None:
        with suppress(IndexError):
            self._answered.popleft().answered.open()

    def _send_separately(
        self, steps: list[_Step], reports: list[_Report], error: Exception
    ) -> None:
        """Send single commands until the next heartbeat, beginning with a batch that has failed."""
        _log.info("worker falls back to one command for each step and report cause=%r", error)
        self.may_batch = False
        self._answer(steps)
        for report in reports:
            self._claim_one(report.command, [report.attempt])

    # ---- single commands, on any of these threads ----

    def _claim_one(self, report: ReportRun | None, reported: list[Attempt]) -> None:
        """Send a report until it is applied, and claim one run with it if a thread is free."""
        while True:
            most, sent_at = self._pool.reserve(len(reported), most=1), THREADS.elapsed()
            row: Any = True
            try:
                if most:
                    row = self._connection.apply_run_command(
                        ClaimRun(self._number, report), within=inf
                    )
                elif report is not None:
                    self._connection.apply_run_command(report)
            except (RaftError, TimeoutError) as error:
                self._worker._handle_cluster_error(error)
                if report is not None and not self.is_permanent_error(error):
                    self._pool.cancel(most, len(reported))
                    continue
            except Exception:  # noqa: BLE001 - the next heartbeat gives the run back
                _log.exception("worker failed to report or claim a run")
            claimed = self._make_attempts([] if isinstance(row, bool) else [row], sent_at)
            self._pool.settle(most, reported, claimed)
            if row is False:
                self._register_again()
            return

    def _register_again(self) -> None:
        """Renew a lease that has expired."""
        try:
            self._worker._renew_lease()
        except (RaftError, TimeoutError) as error:
            self._worker._handle_cluster_error(error)
