"""Delivers the results of the state machine: to callers of commands, and to callers of queries."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

from raft.encoding.results import Raised
from raft.engine.context import World
from raft.engine.fsm.faults import shown
from raft.engine.fsm.state_machine import StateMachine
from raft.engine.inbox_messages import Apply
from raft.errors import RaftError, origin
from raft.futures import Future
from raft.observer import FailedCommandObservation
from raft.runtime import Gate, Throttle
from raft.types import Log
from raft.util.lockfree import take_out

_PERIOD = 10.0  # seconds between two log records about failing commands


class Answers:
    """Delivers what the FSM answered. The constructing thread, then the FSM thread only."""

    def __init__(self, world: World) -> None:
        self._emit, self._logger = world.emit, world.logger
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


class Questions:
    """Those who wait for an answer of `FSM.query`. `news` wakes the FSM thread."""

    def __init__(self, news: Gate, machine: StateMachine) -> None:
        self._news = news
        self._machine = machine
        self._waiting: deque[tuple[bytes, Future[Any]]] = deque()
        self._later: dict[Future[Any], None] = {}  # those that the state machine answers later
        self._end: RaftError | None = None  # why nobody answers any more

    def ask(self, question: bytes, future: Future[Any]) -> None:
        """Have the state machine answer a question; any thread, a signal handler's included."""
        self._waiting.append((question, future))
        if self._end is not None:
            self.fail(self._end)
        self._news.open()

    def are_there(self) -> bool:
        """Tell whether somebody waits."""
        return bool(self._waiting)

    def answer(self) -> None:
        """Answer all who wait; the FSM thread."""
        waiting = take_out(self._waiting)[::-1]
        while waiting:  # one by one: a list would keep the answers of all until its end
            question, future = waiting.pop()
            if future.done():
                continue  # nobody waits any more
            answer = self._machine.query(question)
            if isinstance(answer, Raised):
                future.fail(answer.error)
            elif isinstance(answer, Future):
                self._follow(future, answer)
            else:
                future.respond(answer)

    def _follow(self, future: Future[Any], later: Future[Any]) -> None:
        """Answer as soon as the state machine has; end what it keeps when nobody waits any more."""

        def answer(_: object) -> None:
            error = later.exception(0)
            if error is None:
                future.respond(later.result(0))
            else:
                future.fail(error)

        def forget(_: object) -> None:
            self._later.pop(future, None)
            later.respond(None)

        self._later[future] = None
        later.add_done_callback(answer)
        future.add_done_callback(forget)

    def fail(self, error: RaftError) -> None:
        """Answer all who wait with an error."""
        for _, future in take_out(self._waiting):
            future.fail(error)

    def close(self, error: RaftError) -> None:
        """Answer all with an error from now on."""
        self._end = error
        self.fail(error)
        for future in list(self._later):
            future.fail(error)
