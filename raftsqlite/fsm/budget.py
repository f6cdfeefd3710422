"""Limits the steps of SQLite's virtual machine that a command may take.

SQLite counts the steps of each prepared statement across its executions, and calls the progress
handler at multiples of an interval. So a count depends on the statements that the connection has
cached, by up to one interval for each. A command that comes near its budget therefore runs again on
a new connection, where all servers count alike.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable

from raft.errors import InvalidConfigError
from raft.runtime import THREADS
from raft.types import NO_INDEX
from raftsqlite.fsm.connection import Connection, Mode, Trace, mark_as_command_error
from raftsqlite.fsm.handles import CACHED_STATEMENTS

_MIN_STEPS, _MAX_STEPS = 100_000, 2**63 - 1
_MAX_INTERVAL = 1_000_000  # steps between two calls of the handler, each of which needs the GIL
# A command that has run for this many seconds looks for an entry that aborts it, at this interval.
_ABORT_CHECK_INTERVAL = 0.1
_STUCK_SECONDS = 2.0  # long enough that a server which replays the command finds that entry in time


def check_max_steps(max_steps: object) -> None:
    """Raise `InvalidConfigError` unless `max_steps` is a usable budget."""
    if type(max_steps) is not int or not (max_steps == 0 or _MIN_STEPS <= max_steps <= _MAX_STEPS):
        raise InvalidConfigError(
            f"max_steps must be 0 or an int of at least {_MIN_STEPS:,}, not {max_steps!r:.80}"
        )


class Budget:
    """The progress handler of the writer's connection."""

    def __init__(self, wanted: int, is_aborted: Callable[[int, bool], bool]) -> None:
        self.wanted = wanted  # the program's budget, which is in use once the log says so
        self.in_use = 0
        self.stuck = NO_INDEX  # the running command, if it has long exceeded `wanted`
        self._is_aborted = is_aborted
        self._started_at = self._check_at = 0.0

    def watch(self, connection: Connection, max_steps: int) -> None:
        """Count the steps of the commands on a new connection, whose state has that budget."""
        self.in_use = max_steps
        interval = min(self.in_use // (4 * CACHED_STATEMENTS) or _MAX_INTERVAL, _MAX_INTERVAL)
        sqlite3.Connection.set_progress_handler(
            connection, lambda: self._must_stop(connection.trace, interval), interval
        )

    def _must_stop(self, trace: Trace, steps: int) -> bool:
        if not trace.is_running or Mode.MIGRATION in trace.mode:
            return False
        if not trace.steps:
            self._started_at = THREADS.monotonic()
            self._check_at = self._started_at + _ABORT_CHECK_INTERVAL
        trace.steps += steps
        is_near = 0 < self.in_use < 2 * trace.steps
        if is_near and not trace.mode:
            trace.required_mode |= Mode.NEW_CONNECTION
        elif not (is_near and trace.steps > self.in_use) and not self._has_abort_entry(trace):
            return trace.interruption is not None
        trace.interruption = sqlite3.OperationalError(
            "the command was rolled back, because its SQL took more steps than max_steps allows."
            " End any recursion, add an index, or split the work into several commands"
        )
        mark_as_command_error(trace.interruption)
        return True

    def _has_abort_entry(self, trace: Trace) -> bool:
        now = THREADS.monotonic()
        if now < self._check_at:
            return False
        self._check_at = now + _ABORT_CHECK_INTERVAL
        if 0 < self.wanted < trace.steps and now > self._started_at + _STUCK_SECONDS:
            self.stuck = trace.index
        return self._is_aborted(trace.index, self.stuck == trace.index)
