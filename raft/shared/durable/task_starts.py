"""Starts the child runs of a Django task that has not called a step or a wait yet.

Such a task is ordinary code. A retry may query other rows and enqueue other work, so its starts
cannot be matched with records by position. Instead, each child gets an id that depends on its
arguments. The starts are recorded only if the task turns out to have steps or waits. The
messages of `Run.send` are treated like starts.
"""

import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple

from raft.logs import get_logger
from raft.shared.durable.replay.execution import Attempt

_log = get_logger(__name__)


class _Start(NamedTuple):
    name: str
    digest: bytes
    id: str
    outcome: int | Exception  # the child's number, or the error that the task got


class TaskStarts:
    """The starts of one attempt before its first step or wait. Thread-safe."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self.is_active = True
        """False from the first step or wait. Later starts are ordinary steps."""
        self._lock = threading.Lock()
        self._counts: Counter[tuple[str, bytes, str]] = Counter()
        self._unrecorded: list[_Start] = []
        self._has_warned = False
        attempt.before_first_step = self._record_all

    def start(
        self,
        name: str,
        digest: bytes,
        id: str,
        send: Callable[[str], int],
        *,
        may_replace: bool = False,
    ) -> int:
        """Start a child by calling `send` with its id, and return its number.

        `name` is the name of the step, and `digest` identifies the child's arguments. For a
        message, `send` stores the message and returns whether it has done so. With `may_replace`,
        each attempt makes a new call, because other arguments may have replaced its earlier ones.
        """
        with self._lock:
            self._counts[name, digest, id] += 1
            count = self._counts[name, digest, id]
            own_id = f"{self._attempt.key_prefix}-{name}-{digest.hex()}-{count}"
            if may_replace:
                own_id += f"-{self._attempt.run.taken}"
            work = partial(send, id or own_id)
            if self._attempt.run.steps:
                return self._replay(name, digest, id, work)
        try:
            number = work()
        except Exception as error:
            self._unrecorded.append(_Start(name, digest, id, error))
            raise
        self._unrecorded.append(_Start(name, digest, id, number))
        # A run's number is the version of its start. A message has no number.
        if not (id or may_replace) and type(number) is int and number < self._attempt.run.taken:
            self._warn_of_earlier_child(name, number)
        return number

    def _warn_of_earlier_child(self, name: str, number: int) -> None:
        has_warned, self._has_warned = self._has_warned, True
        if not has_warned:
            _log.warning(
                "'%s' has returned run %d of an earlier try, which has the same arguments. If this"
                " was meant as new work, add its id to the arguments function=%s run=%d",
                *(name, number, self._attempt.run.function, self._attempt.run.number),
            )

    def note_result_wait(self) -> None:
        """Warn if `Run.result` is the task's first wait, because it looks like a blocking call."""
        if self.is_active:
            _log.warning(
                "result() is a wait, after which the task executes again from its first line. Put"
                " the task's queries and side effects into steps function=%s run=%d",
                *(self._attempt.run.function, self._attempt.run.number),
            )

    def _replay(self, name: str, digest: bytes, id: str, work: Callable[[], int]) -> int:
        """Replay a start. If it was sent but not recorded, its id finds the child."""
        self._attempt.before_first_step = None
        try:
            return int(self._attempt.step(name, work, (digest, id)))
        finally:
            self._attempt.before_first_step = self._record_all

    def _record_all(self) -> None:
        self.is_active = False
        for name, digest, id, outcome in self._unrecorded:
            # The task has already handled a start's error. A verdict still ends the next step.
            with suppress(Exception):
                self._attempt.step(name, partial(_return_or_raise, outcome), (digest, id))


def _return_or_raise(outcome: int | Exception) -> int:
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


task_starts: ContextVar[TaskStarts | None] = ContextVar("raft.shared task starts", default=None)
"""Set by the Django back end while it executes a task."""
