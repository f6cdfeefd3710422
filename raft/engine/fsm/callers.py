"""Finds the caller that waits for an entry, local or forwarded, and gives it the result."""

from collections.abc import Sequence
from typing import Any

from raft.consensus.context import NodeContext
from raft.consensus.inbox_messages import Apply
from raft.consensus.validation import MAX_INDEX
from raft.encoding.results import Raised
from raft.engine.forwarding.forwarded_calls import ForwardedCalls
from raft.engine.fsm.faults import safe_repr
from raft.errors import RaftError, error_location
from raft.futures import Future
from raft.observer import FailedCommandObservation
from raft.runtime import Throttle
from raft.types import Log

_LOG_INTERVAL = 10.0  # seconds between two log records about failing commands


class Callers:
    """The callers that wait for this server's state machine. FSM thread only, except for `fail`."""

    def __init__(self, context: NodeContext, forwarded: ForwardedCalls) -> None:
        self._emit, self._logger = context.emit, context.logger
        self._throttle = Throttle(context.runtime, _LOG_INTERVAL)
        self.forwarded = forwarded  # commands that this server has forwarded to the leader
        # Commands that it has appended as the leader, by log index. The thread that pops a caller
        # answers it, so no lock is needed.
        self.local: dict[int, Apply] = {}

    def future_of(self, log: Log) -> Future[Any] | None:
        """Return the future with which a caller of this server waits for an entry's result."""
        caller = self.forwarded.by_id.get(log.extensions) or self.local.get(log.index)
        return None if caller is None else caller.future

    def find_awaited(self, logs: Sequence[Log]) -> Sequence[object]:
        """Return a true value for each entry whose caller is on this server, or () for none."""
        calls, local = self.forwarded.by_id, self.local
        forwarded = [log.extensions in calls for log in logs] if calls else ()
        if not local:
            return forwarded
        own = [
            (i := local.get(log.index)) and (not i.origin or i.future._is_remote()) for log in logs
        ]
        return [a or b for a, b in zip(own, forwarded, strict=True)] if forwarded else own

    def fail(self, error: RaftError, upto: int = MAX_INDEX) -> None:
        """Fail the local callers whose committed entries will have no result here."""
        for index in self.local.copy():
            if index <= upto and (caller := self.local.pop(index, None)):
                caller.fail(error)

    def deliver(self, logs: Sequence[Log], results: Sequence[Any]) -> None:
        """Give the local callers their results, and report the commands that raised."""
        for log, result in zip(logs, results, strict=True):
            caller = self.local.pop(log.index, None)
            if isinstance(result, Raised):
                self._report_exception(log, result.error, is_answered=caller is not None)
                if caller is not None:
                    caller.fail(result.error)
            elif caller is not None:
                caller.succeed(result)

    def _report_exception(self, log: Log, error: BaseException, *, is_answered: bool) -> None:
        """Report a command's exception to observers, and log it if no local caller receives it.

        If only one replica raises the exception, that replica has diverged from the others.
        """
        self._emit(FailedCommandObservation(log.index, log.term, error, is_answered))
        if not is_answered and self._throttle.allow():
            self._logger.warning(
                "command raised an exception (a dataclass or SQLiteFSM undoes it, but other"
                " machines may keep half of it) index=%d error=%s at=%s not_logged_before=%d",
                log.index,
                safe_repr(error),
                error_location(error),
                self._throttle.pop_suppressed_count(),
            )
