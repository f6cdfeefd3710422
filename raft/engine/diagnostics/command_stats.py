"""Statistics about the application's own commands, for `Raft.stats` and the web page."""

import math
import re
from collections import deque
from collections.abc import Sequence
from typing import Any

from raft.encoding.results import Raised
from raft.engine.versions.tracker import LIBRARY_PREFIX, is_application_command
from raft.interfaces import FSM, PartsFSM, fsm_layers
from raft.sessions import opens_session
from raft.types import Log, LogType

_WINDOW_SECONDS = 5  # the rate is the average of this many whole seconds
_MAX_FAILURES = 10
_COMMAND = LogType.COMMAND  # looking up an enum's member costs as much as a call
# Only a command of `raft.state` has a name. Its arguments are user data, which statistics omit.
_NAME = re.compile(r"@(\w+) ")


def name_application(fsm: FSM) -> str:
    """Return the class name of the user's state machine, or "" if `raft.shared` runs alone."""
    layers = list(fsm_layers(fsm))
    if any(isinstance(each, PartsFSM) and not each.has_application for each in layers):
        return ""
    return type(layers[-1]).__name__


def count_application_commands(logs: Sequence[Log]) -> int:
    """Return how many of the entries are commands for the user's `apply`."""
    count = 0
    for log in logs:
        if log.type is _COMMAND and not log.data.startswith(LIBRARY_PREFIX):
            count += not (log.extensions and opens_session(log.extensions))
    return count


class CommandStats:
    """Counts the commands of the last seconds, and remembers the latest ones that raised.

    Only the FSM thread records. Any thread may read, because copying a deque is atomic.
    """

    def __init__(self, fsm: FSM) -> None:
        self.application = name_application(fsm)  # `raft serve` replaces it with MODULE:NAME
        self.total = 0  # since the start
        # The latest seconds in which a batch began, each with the total before it.
        self._totals = deque[tuple[int, int]](maxlen=_WINDOW_SECONDS + 1)
        self._next_second = -math.inf
        self._failures: deque[tuple[int, str, str]] = deque(maxlen=_MAX_FAILURES)

    def record(self, count: int, now: float) -> None:
        """Note that `count` commands of the application were applied at the monotonic `now`."""
        if now >= self._next_second:
            self._totals.append((int(now), self.total))
            self._next_second = int(now) + 1
        self.total += count

    def record_failures(self, logs: Sequence[Log], results: Sequence[Any]) -> None:
        """Remember the application's commands of a batch that have raised an exception."""
        for log, result in zip(logs, results, strict=True):
            if self.application and isinstance(result, Raised) and is_application_command(log):
                named = _NAME.match(log.data[:100].decode(errors="replace"))
                error = type(result.error).__name__
                self._failures.append((log.index, error, named[1] if named else ""))

    def per_second(self, now: float) -> float:
        """Return the number of commands a second, shortly before the monotonic time `now`."""
        total, totals = self.total, self._totals.copy()
        before, after = (
            next((each for second, each in totals if second >= start), total)
            for start in (int(now) - _WINDOW_SECONDS, int(now))
        )
        return max(0, after - before) / _WINDOW_SECONDS if self.application else 0.0

    def recent_failures(self) -> list[tuple[int, str, str]]:
        """Return the index, error class and name of the latest failed commands, newest first."""
        return list(reversed(self._failures.copy()))
