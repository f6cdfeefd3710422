"""A worker's side of a run that it has claimed: it sends records, counts tries and builds reports.

`Attempt` decides what happens to the run. This module turns those decisions into commands.

A run is reassigned only if its worker has ended, or has sent no `ClaimRun` or `RecordStep` for it
for two seconds of the log clock, which never runs fast. So a worker relies on an accepted command
for that long after sending it, and then asks again before it begins a step.
"""

from collections.abc import Callable
from typing import Any, Protocol

from raft.errors import RaftError
from raft.runtime import THREADS
from raft.shared.client.validation import nanoseconds
from raft.shared.durable.replay.findings import with_failing_step
from raft.shared.durable.replay.records import add_mark, pack_failure
from raft.shared.durable.replay.retries import FailedTry
from raft.shared.durable.results import describe_failure, pack_error
from raft.shared.fsm.commands import RecordStep, ReportRun
from raft.shared.fsm.run_store import CANCELLED_MESSAGE, DONE, FAILED, READY, WAITING, RunRecord

FAILED_RUN_RETENTION = 30 * 86400.0  # seconds for which a failed run is retained
_MAX_MISMATCH_DELAY = 60.0  # maximum seconds until a run is offered again after a replay mismatch


class StepRecorder(Protocol):
    """The way to the cluster for a run's steps: a `SharedConnection`, or a worker's `Courier`."""

    def apply_run_command(self, command: RecordStep, /) -> bool: ...
    def is_permanent_error(self, error: Exception, /) -> bool: ...


class Claim:
    """A run, for as long as one worker owns it."""

    def __init__(
        self,
        run: RunRecord,
        claimed_at: float,
        connection: StepRecorder,
        on_error: Callable[[Exception], None],
    ) -> None:
        self.confirmed_at = claimed_at
        """The `THREADS.elapsed` time at which the latest accepted command was sent."""
        self._connection = connection
        self._on_error = on_error
        self.take(run)

    def take(self, run: RunRecord) -> None:
        """Start from the record that the cluster has returned for a claim."""
        self.run = run
        """The run as it was claimed, without the records that were added since."""
        self.tries = run.tries
        """The number of this try at the current step."""
        self.last_try = FailedTry.of_run(run)
        self.size = run.estimated_size()
        self.has_recorded = False

    # ---- commands during the attempt ----

    def record(self, position: int, name: str, packed: bytes) -> bool:
        """Record a step, which begins a new count of tries. Return False if the run is lost."""
        if not self._send(position, name, packed):
            return False
        self.tries, self.last_try, self.has_recorded = 1, FailedTry(), True
        self.size += len(packed)
        return True

    def confirm(self, position: int) -> bool:
        """Ask whether this worker still owns the run."""
        return self._send(position, "", b"")

    def _send(self, position: int, name: str, packed: bytes) -> bool:
        """Retry the command until it is applied, because a finished step must not run again."""
        command = RecordStep(self.run.number, self.run.version, position, name, packed)
        while True:
            sent_at = THREADS.elapsed()
            try:
                if is_owner := self._connection.apply_run_command(command):
                    self.confirmed_at = sent_at
                return is_owner
            except (RaftError, TimeoutError) as error:
                if self._connection.is_permanent_error(error):
                    return False
                self._on_error(error)

    # ---- reports, one of which ends the attempt ----

    def done(self, result: bytes, keep: float) -> ReportRun:
        """Return the report of a function that has returned."""
        return self._report(DONE, keep, self.tries, result=result)

    def waiting(self, seconds: float | None, awaits: str, alarm: str) -> ReportRun:
        """Return the report of a function that waits for a signal or a timer."""
        return self._report(WAITING, seconds, 0, awaits=awaits, alarm=alarm)

    def failed(self, error: BaseException, step: str) -> ReportRun:
        """Return the report of a permanent failure. `step` names the failing step, if any."""
        result, text = pack_failure(error), with_failing_step(describe_failure(error), step)
        return self._report(FAILED, FAILED_RUN_RETENTION, self.tries, result=result, error=text)

    def retrying(
        self, error: BaseException, step: str, delay: float, this_try: FailedTry
    ) -> ReportRun:
        """Return the report of a failed try, after which the run waits for `delay` seconds."""
        result = add_mark(pack_error(error), this_try.to_mark())
        text = with_failing_step(describe_failure(error), step)
        return self._report(WAITING, delay, self.tries, result=result, error=text)

    def cancelled(self) -> ReportRun:
        """Return the report of a cancelled function that has finished its cleanup."""
        result, text = pack_error(RaftError(CANCELLED_MESSAGE)), CANCELLED_MESSAGE
        return self._report(FAILED, FAILED_RUN_RETENTION, self.tries, result=result, error=text)

    def mismatched(self, reason: str) -> ReportRun:
        """Return the report that offers the run again after a backoff, and uses no try."""
        delay = min(2.0 ** min(self.run.offers - self.run.tries, 10), _MAX_MISMATCH_DELAY)
        # This report replaces the error whose mark exempts the tries of `step.using`.
        tries = self.tries - 1 - self.last_try.step_failures
        return self._report(WAITING, delay, tries, error=reason)

    def handed_back(self) -> ReportRun:
        """Return the report that makes the run ready for any worker, and uses no try."""
        if self.has_recorded or not self.run.error:  # a record makes the last error obsolete
            return self._report(READY, None, self.tries - 1)
        return self._report(
            READY, None, self.tries - 1, result=self.run.result, error=self.run.error
        )

    def _report(self, state: str, seconds: float | None, tries: int, **fields: Any) -> ReportRun:
        run, delay = self.run, None if seconds is None else nanoseconds(seconds)
        fields = {"awaits": "", "alarm": "", "result": b"", "error": "", **fields}
        return ReportRun(run.number, run.version, state, delay, tries, **fields)
