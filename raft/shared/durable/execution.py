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
from raft.runtime import THREADS, let_pass
from raft.shared.client.connection import Parts
from raft.shared.client.validation import nanoseconds
from raft.shared.durable.context import Place, entered, pack_step
from raft.shared.durable.results import StepError, describe_failure, open_result, pack_error
from raft.shared.fsm.commands import RecordStep, ReportRun
from raft.shared.fsm.run_commands import MOST_BYTES, MOST_STEPS, SILENCE
from raft.shared.fsm.run_store import DONE, FAILED, READY, WAITING, RunRecord

_log = get_logger(__name__)

FAILED_STAYS = 30 * 86400.0  # seconds for which a failed run is retained
# Seconds for which a worker can rely on owning a run after sending an accepted command. The margin
# allows clock rates to differ by 2%.
_SURE = 0.98 * SILENCE / 1e9
_LONGEST_PAUSE = 3600.0  # maximum seconds between two tries of a step
_LONGEST_LOOK = 60.0  # maximum seconds until a run is offered again after a replay mismatch


class Code(Protocol):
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


class _Left(BaseException):
    """Unwinds the durable function when an attempt ends.

    It derives from `BaseException` so that `except Exception` in user code does not catch it.
    """


def _prefix_of_keys(run: RunRecord) -> str:
    """Return the prefix of the idempotency keys of a run's steps.

    The prefix is derived from the run's id if it has one. A run that is started again after a
    restore gets a new number, but must keep its step keys.
    """
    if not run.id:
        return str(run.number)
    return hashlib.sha256(dump_value([run.function, run.id])).hexdigest()[:32]


class Attempt(Place):
    """One execution of a run on a worker thread.

    The attempt lasts until the function returns, raises or waits, or the worker loses the run.
    """

    def __init__(
        self,
        run: RunRecord,
        code: Code,
        asked_at: float,
        parts: Parts,
        on_error: Callable[[Exception], None],
        is_stopping: Callable[[], bool],
    ) -> None:
        """Prepare to execute a claimed run.

        `asked_at` is the `THREADS.elapsed` time at which the claim was sent. `on_error` is called
        each time a command fails, before the command is retried.
        """
        super().__init__(_prefix_of_keys(run))
        self.run = run
        self._code = code
        self.tries = run.tries
        self._asked_at = asked_at
        self._parts = parts
        self._on_error = on_error
        self._is_stopping = is_stopping
        self._at = 0  # index of the next step
        self._bytes = run.weight()
        # The name and error of a step that has just failed. If the function catches the error and
        # continues, the error is recorded as the step's result.
        self._caught: tuple[str, Exception] | None = None
        self._has_left = False
        self._report: ReportRun | None = None

    def make(self) -> ReportRun | None:
        """Execute the function and return the report to send, or None if the run was lost."""
        try:
            with entered(self):
                value = self._prepare()()
            self._come_to("the end of the function")
            self._leave(DONE, self._code.keep, result=pack_step(self.run.function, value))
        except BaseException as error:  # noqa: BLE001 - user code, which may call sys.exit
            let_pass(error)
            if not self._has_left:
                self._fail(error)
        return self._report

    def _prepare(self) -> Callable[[], Any]:
        try:
            call = self._code.prepare(self.run.data)
        except TypeError as error:
            self.misfit(f"the arguments of the run do not fit this code: {error}")
        if self.tries > self._code.tries:
            self.tries -= 1
            raise StepError(f"the process ended during try {self.tries} of {self._code.tries}")
        self._make_sure()
        return call

    def is_final(self, error: BaseException) -> bool:
        """Return True if `error` fails the run permanently, without a retry."""
        return self.tries >= self._code.tries or isinstance(error, StepError)

    def _fail(self, error: BaseException) -> None:
        run, is_final = self.run, self.is_final(error)
        (_log.error if is_final else _log.warning)(
            "run failed%s function=%s run=%d try=%d",
            " permanently" if is_final else ", will retry",
            *(run.function, run.number, self.tries),
            exc_info=error,
        )
        pause = self._code.pause * 2.0 ** min(self.tries - 1, 40) * random.uniform(0.8, 1.2)
        state, seconds = (
            (FAILED, FAILED_STAYS) if is_final else (WAITING, min(pause, _LONGEST_PAUSE))
        )
        self._set_report(state, seconds, result=pack_error(error), error=describe_failure(error))

    # ---- operations called by the durable function ----

    def step(self, name: str, work: Callable[[], Any]) -> Any:
        """Return a step's recorded result, or execute the step and record its result."""
        key = self.next_key(name)
        if (packed := self._come_to(name)) is None:
            self._check_room()
            self._make_sure()
            try:
                with entered(Place(key, is_step=True)):
                    packed = pack_step(name, work())
            except Exception as error:
                self._caught = name, error
                raise
            self._record(name, packed)
        return open_result(packed)

    def wait(self, alarm: str, seconds: float | None, awaits: str = "") -> bytes | None:
        """Return the value of the signal `awaits`, or None if the wait has timed out.

        A timeout is recorded as a step named `alarm`. If neither has happened yet, suspend the run
        by raising `_Left`.
        """
        self._go_on()
        is_over = [name for name, *_ in self.run.steps[self._at :][:1]] == [alarm]
        if awaits and awaits in self.run.answers and not is_over:
            return self.run.answers[awaits]
        if self._come_to(alarm) is None:
            self._check_room()
            self._code._check_wait(until=Attempt.make.__code__)
            self.tries = 0
            self._leave(WAITING, seconds, awaits=awaits, alarm=alarm)
        return None

    def _go_on(self) -> None:
        """Record a step error that the function has caught, or raise if the attempt has ended."""
        if self._has_left:
            raise _Left
        if self._caught is not None:  # the function continued, so the error is the step's result
            (name, error), self._caught = self._caught, None
            self._record(name, pack_error(error))

    def _come_to(self, name: str) -> bytes | None:
        """Return the next step's recorded result, or None if the step has not been recorded.

        If the recorded step has a different name, end the attempt with a replay mismatch.
        """
        self._go_on()
        if self._at >= len(self.run.steps):
            return None
        recorded, _, packed = self.run.steps[self._at]
        self._at += 1
        if recorded != name:
            self.misfit(f"step '{self._at} {recorded}' of the run is {name!r} in this code")
        return packed

    def _check_room(self) -> None:
        if self._at >= MOST_STEPS or self._bytes > MOST_BYTES:
            raise StepError(
                f"a run has at most {MOST_STEPS:,} steps, and {MOST_BYTES >> 20} MiB of results:"
                " start another run for the remaining work"
            )

    # ---- ownership, recording and reporting ----

    def _make_sure(self) -> None:
        """Block until this worker is certain to own the run, so that a step may safely begin.

        If the worker is stopping, return the run to the cluster without using up a try.
        """
        while not self._is_stopping():
            if THREADS.elapsed() - self._asked_at < _SURE:
                return
            self._send_step("", b"")
        self.tries -= 1
        self._leave(READY, None, error=self.run.error)

    def _record(self, name: str, packed: bytes) -> None:
        self._send_step(name, packed)
        self._at, self._bytes, self.tries = self._at + 1, self._bytes + len(packed), 1

    def _send_step(self, name: str, packed: bytes) -> None:
        run = self.run
        command = RecordStep(run.number, run.version, self._at, name, packed)
        if (asked_at := self._send(command)) is None:
            _log.warning(
                "run was cancelled or reassigned to another worker function=%s run=%d",
                *(run.function, run.number),
            )
            self._has_left = True
            raise _Left
        self._asked_at = asked_at

    def _send(self, command: RecordStep) -> float | None:
        """Retry a command until it is applied, because a finished step must not run again.

        Return the time at which the successful request was sent, or None if this worker has lost
        the run.
        """
        while True:
            asked_at = THREADS.elapsed()
            try:
                return asked_at if self._parts.do_runs(command) else None
            except (RaftError, TimeoutError) as error:
                if self._parts.has_ended(error):
                    return None
                self._on_error(error)

    def misfit(self, why: str) -> NoReturn:
        """End the attempt because this worker's code does not match the recorded run.

        The run is offered again after a backoff, and the attempt does not count as a try.
        """
        run = self.run
        _log.warning(
            "run is waiting for a worker with matching code function=%s run=%d: %s",
            run.function,
            run.number,
            why,
        )
        self.tries -= 1
        self._leave(WAITING, min(2.0 ** min(run.offers - run.tries, 10), _LONGEST_LOOK), error=why)

    def _leave(self, state: str, seconds: float | None, **more: Any) -> NoReturn:
        self._set_report(state, seconds, **more)
        self._has_left = True
        raise _Left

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
