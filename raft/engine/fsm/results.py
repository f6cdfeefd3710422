"""What becomes of the FSM's answers: callers get them, and exceptions are never lost in silence."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft.encoding.results import Raised
from raft.engine.context import World
from raft.engine.fsm.faults import shown
from raft.engine.inbox_messages import Apply
from raft.errors import origin
from raft.observer import FailedCommandObservation
from raft.runtime import Throttle
from raft.types import Log

_PERIOD = 10.0  # seconds between two log records about failing commands


class Answers:
    """Delivers what the FSM answered. The constructing thread, then the FSM thread only."""

    def __init__(self, world: World) -> None:
        self._emit, self._logger = world.emit, world.log
        self._throttle = Throttle(world.runtime, _PERIOD)

    def deliver(
        self, logs: Sequence[Log], answers: Sequence[Any], callers: Sequence[Apply | None]
    ) -> None:
        """Give each caller the answer to its command; an exception is reported besides."""
        for log, answer, caller in zip(logs, answers, callers, strict=True):
            if isinstance(answer, Raised):
                self._report(log, answer.error, is_answered=caller is not None)
                if caller is not None:
                    caller.fail(answer.error)
            elif caller is not None:
                caller.succeed(answer)

    def _report(self, log: Log, error: BaseException, *, is_answered: bool) -> None:
        """Make an exception visible, also where no caller gets it.

        A replica that alone raises goes another way than the others, at the same index.
        """
        self._emit(FailedCommandObservation(log.index, log.term, error, is_answered))
        if not is_answered and self._throttle.admits():
            self._logger.warning(
                "command raised an exception, which is harmless if every server does the same"
                " index=%d error=%s at=%s not_logged_before=%d",
                log.index,
                shown(error),
                origin(error),
                self._throttle.taken(),
            )
