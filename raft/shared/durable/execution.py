"""Executes a run on a worker thread: replays its recorded steps, then runs and records new ones."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable
from types import CodeType
from typing import Any, NoReturn, Protocol

from raft.encoding.values import dump_value
from raft.errors import RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, reraise_if_thread_exit
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import nanoseconds
from raft.shared.durable.context import ExecutionContext, pack_step, use_context
from raft.shared.durable.results import StepError, describe_failure, pack_error, unpack_result
from raft.shared.fsm.commands import RecordStep, ReportRun
from raft.shared.fsm.run_commands import MAX_RUN_BYTES, MAX_STEPS, MIN_OWNERSHIP_NS
from raft.shared.fsm.run_store import DONE, FAILED, READY, WAITING, RunRecord

_log = get_logger(__name__)

FAILED_RUN_RETENTION = 30 * 86400.0  # seconds for which a failed run is retained
# Seconds for which a worker can rely on owning a run after sending an accepted command. The margin
# allows clock rates to differ by 2%.
_SAFE_OWNERSHIP_SECONDS = 0.98 * MIN_OWNERSHIP_NS / 1e9
_MAX_RETRY_DELAY = 3600.0  # maximum seconds between two tries of a step
_MAX_MISMATCH_DELAY = 60.0  # maximum seconds until a run is offered again after a replay mismatch


class ExecutableFunction(Protocol):
    """The part of a durable function's interface that `Attempt` uses."""

    tries: int
    pause: float
    keep: float

    def prepare(self, data: bytes) -> Callable[[], Any]:
        """Bind a run's encoded arguments to the function. Raise `TypeError` on a mismatch."""

    def _check_wait(self, until: CodeType) -> None:
        """Raise `StepError` if waiting here would trigger a `finally` block.

        The call stack is checked up to the frame that executes `until`.
        """


class _AttemptEnded(BaseException):
    """Unwinds the durable function when an attempt ends.

    It derives from `BaseException` so that `except Exception` in user code does not catch it.
    """


def _step_key_prefix(run: RunRecord) -> str:
    """Return the prefix of the idempotency keys of a run's steps.

    The prefix is derived from the run's id if it has one. A run that is started again after a
    restore gets a new number, but must keep its step keys.
    """
    if not run.id:
        return str(run.number)
    return hashlib.sha256(dump_value([run.function, run.id])).hexdigest()[:32]


class Attempt(ExecutionContext):
    """One execution of a run on a worker thread.

    The attempt lasts until the function returns, raises or waits, or the worker loses the run.
    """

    def __init__(
        self,
        run: RunRecord,
        function: ExecutableFunction,
        claimed_at: float,
        parts: SharedConnection,
        on_error: Callable[[Exception], None],
        is_stopping: Callable[[], bool],
    ) -> None:
        """Prepare to execute a claimed run.

        `claimed_at` is the `THREADS.elapsed` time at which the claim was sent. `on_error` is called
        each time a command fails, before the command is retried.
        """
        super().__init__(_step_key_prefix(run))
        self.run = run
        self._function = function
        self.tries = run.tries
        self._confirmed_at = claimed_at
        self._parts = parts
        self._on_error = on_error
        self._is_stopping = is_stopping
        self._step_index = 0  # index of the next step
        self._bytes = run.estimated_size()
        # The name and error of a step that has just failed. If the function catches the error and
        # continues, the error is recorded as the step's result.
        self._pending_step_error: tuple[str, Exception] | None = None
        self._has_ended = False
        self._report: ReportRun | None = None

    def execute(self) -> ReportRun | None:
        """Execute the function and return the report to send, or None if the run was lost."""
        try:
            with use_context(self):
                value = self._prepare()()
            self._replay_step("the end of the function")
            self._end_attempt(DONE, self._function.keep, result=pack_step(self.run.function, value))
        except BaseException as error:  # noqa: BLE001 - user code, which may call sys.exit
            reraise_if_thread_exit(error)
            if not self._has_ended:
                self._fail(error)
        return self._report

    def _prepare(self) -> Callable[[], Any]:
        try:
            call = self._function.prepare(self.run.data)
        except TypeError as error:
            self.report_mismatch(f"the arguments of the run do not fit this code: {error}")
        if self.tries > self._function.tries:
            self.tries -= 1
            raise StepError(
                f"the worker process ended during attempt {self.tries} of {self._function.tries}"
            )
        self._confirm_ownership()
        return call

    def is_final(self, error: BaseException) -> bool:
        """Return True if `error` fails the run permanently, without a retry."""
        return self.tries >= self._function.tries or isinstance(error, StepError)

    def _fail(self, error: BaseException) -> None:
        run, is_final = self.run, self.is_final(error)
        (_log.error if is_final else _log.warning)(
            "run failed%s function=%s run=%d try=%d",
            " permanently" if is_final else ", will retry",
            *(run.function, run.number, self.tries),
            exc_info=error,
        )
        backoff = self._function.pause * 2.0 ** min(self.tries - 1, 40) * random.uniform(0.8, 1.2)
        state, seconds = (
            (FAILED, FAILED_RUN_RETENTION)
            if is_final
            else (WAITING, min(backoff, _MAX_RETRY_DELAY))
        )
        self._set_report(state, seconds, result=pack_error(error), error=describe_failure(error))

    # ---- operations called by the durable function ----

    def step(self, name: str, work: Callable[[], Any]) -> Any:
        """Return a step's recorded result, or execute the step and record its result."""
        key = self.next_step_key(name)
        if (packed := self._replay_step(name)) is None:
            self._check_run_limits()
            self._confirm_ownership()
            try:
                with use_context(ExecutionContext(key, is_step=True)):
                    packed = pack_step(name, work())
            except Exception as error:
                self._pending_step_error = name, error
                raise
            self._record(name, packed)
        return unpack_result(packed)

    def wait(self, alarm: str, seconds: float | None, awaits: str = "") -> bytes | None:
        """Return the value of the signal `awaits`, or None if the wait has timed out.

        A timeout is recorded as a step named `alarm`. If neither has happened yet, suspend the run
        by raising `_AttemptEnded`.
        """
        self._record_caught_error()
        timed_out = [name for name, *_ in self.run.steps[self._step_index :][:1]] == [alarm]
        if awaits and awaits in self.run.answers and not timed_out:
            return self.run.answers[awaits]
        if self._replay_step(alarm) is None:
            self._check_run_limits()
            self._function._check_wait(until=Attempt.execute.__code__)
            self.tries = 0
            self._end_attempt(WAITING, seconds, awaits=awaits, alarm=alarm)
        return None

    def _record_caught_error(self) -> None:
        """Record a step error that the function has caught, or raise if the attempt has ended."""
        if self._has_ended:
            raise _AttemptEnded
        if (
            self._pending_step_error is not None
        ):  # the function continued, so the error is the step's result
            (name, error), self._pending_step_error = self._pending_step_error, None
            self._record(name, pack_error(error))

    def _replay_step(self, name: str) -> bytes | None:
        """Return the next step's recorded result, or None if the step has not been recorded.

        If the recorded step has a different name, end the attempt with a replay mismatch.
        """
        self._record_caught_error()
        if self._step_index >= len(self.run.steps):
            return None
        recorded, _, packed = self.run.steps[self._step_index]
        self._step_index += 1
        if recorded != name:
            self.report_mismatch(
                f"step '{self._step_index} {recorded}' of the run is {name!r} in this code"
            )
        return packed

    def _check_run_limits(self) -> None:
        if self._step_index >= MAX_STEPS or self._bytes > MAX_RUN_BYTES:
            raise StepError(
                f"this run is too large: a run may have at most {MAX_STEPS:,} steps and"
                f" {MAX_RUN_BYTES >> 20} MiB of results. Start another run for the remaining work"
            )

    # ---- ownership, recording and reporting ----

    def _confirm_ownership(self) -> None:
        """Block until this worker is certain to own the run, so that a step may safely begin.

        If the worker is stopping, return the run to the cluster without using up a try.
        """
        while not self._is_stopping():
            if THREADS.elapsed() - self._confirmed_at < _SAFE_OWNERSHIP_SECONDS:
                return
            self._send_step("", b"")
        self.tries -= 1
        self._end_attempt(READY, None, error=self.run.error)

    def _record(self, name: str, packed: bytes) -> None:
        self._send_step(name, packed)
        self._step_index, self._bytes, self.tries = (
            self._step_index + 1,
            self._bytes + len(packed),
            1,
        )

    def _send_step(self, name: str, packed: bytes) -> None:
        run = self.run
        command = RecordStep(run.number, run.version, self._step_index, name, packed)
        if (sent_at := self._send(command)) is None:
            _log.warning(
                "run was cancelled or reassigned to another worker function=%s run=%d",
                *(run.function, run.number),
            )
            self._has_ended = True
            raise _AttemptEnded
        self._confirmed_at = sent_at

    def _send(self, command: RecordStep) -> float | None:
        """Retry a command until it is applied, because a finished step must not run again.

        Return the time at which the successful request was sent, or None if this worker has lost
        the run.
        """
        while True:
            sent_at = THREADS.elapsed()
            try:
                return sent_at if self._parts.apply_run_command(command) else None
            except (RaftError, TimeoutError) as error:
                if self._parts.is_permanent_error(error):
                    return None
                self._on_error(error)

    def report_mismatch(self, reason: str) -> NoReturn:
        """End the attempt because this worker's code does not match the recorded run.

        The run is offered again after a backoff, and the attempt does not count as a try.
        """
        run = self.run
        _log.warning(
            "run is waiting for a worker with matching code function=%s run=%d: %s",
            run.function,
            run.number,
            reason,
        )
        self.tries -= 1
        self._end_attempt(
            WAITING, min(2.0 ** min(run.offers - run.tries, 10), _MAX_MISMATCH_DELAY), error=reason
        )

    def _end_attempt(self, state: str, seconds: float | None, **fields: Any) -> NoReturn:
        self._set_report(state, seconds, **fields)
        self._has_ended = True
        raise _AttemptEnded

    def _set_report(
        self,
        state: str,
        seconds: float | None,
        *,
        awaits: str = "",
        alarm: str = "",
        result: bytes = b"",
        error: str = "",
    ) -> None:
        run, delay = self.run, None if seconds is None else nanoseconds(seconds)
        self._report = ReportRun(
            run.number, run.version, state, delay, self.tries, awaits, alarm, result, error
        )
