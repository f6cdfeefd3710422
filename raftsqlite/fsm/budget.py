"""Limits the steps of SQLite's virtual machine that a command may take.

SQLite counts the steps of each prepared statement across its executions, and calls the progress
handler at multiples of an interval. So a count depends on the statements that the connection has
cached, by up to one interval for each. A command that comes near its budget therefore runs again on
a new connection, where all servers with one version of SQLite count alike.

Since `PAUSING_RULES`, the count only pauses a command, and the leader decides on its outcome.

Versions of SQLite count steps differently. If any server has completed the command, all servers
complete it. Otherwise it is aborted, and fails on all servers. A server that replays its log may
complete a command before it learns that the command was aborted. The leader then repairs that
server's state with a snapshot.

A recovery and `raft backup --before` have no leader. They follow the decisions that are in the log,
and complete every command that this server is known to have completed. Any other command may be
endless, so they roll it back if it exceeds the budget.
"""

import sqlite3

from raft.encoding.sql_control import PAUSING_RULES, Action, SQLControl
from raft.errors import InvalidConfigError
from raft.runtime import THREADS
from raft.types import NO_INDEX
from raftsqlite.fsm.connection import USUAL_MODE, Connection, Mode, Trace, mark_as_command_error
from raftsqlite.fsm.handles import CACHED_STATEMENTS

# A smaller budget would refuse ordinary commands. The maximum is SQLite's largest integer.
_MIN_STEPS, _MAX_STEPS = 100_000, 2**63 - 1
# Steps between two calls of the handler. Each call needs the GIL, but a single step may be slow.
_MAX_INTERVAL = 50_000
_MAX_INTERVAL_OF_RULES_1 = 1_000_000  # where it decides the outcome of commands
# A command that has run for this many seconds looks for an entry that aborts it, at this interval.
_ABORT_CHECK_INTERVAL = 0.1
_STUCK_SECONDS = 2.0  # long enough that a server which replays the command finds that entry in time
_BY_OPERATOR = "an operator has aborted it"
_BY_BUDGET = (
    "its SQL took more steps than max_steps allows. End any recursion, add an index, or split the"
    " work into several commands"
)


def check_max_steps(max_steps: object) -> None:
    """Raise `InvalidConfigError` unless `max_steps` is a usable budget."""
    if type(max_steps) is not int or not (max_steps == 0 or _MIN_STEPS <= max_steps <= _MAX_STEPS):
        raise InvalidConfigError(
            f"max_steps must be 0 or an int of at least {_MIN_STEPS:,}, not {max_steps!r:.80}"
        )


class Budget:
    """The progress handler of the writer's connection."""

    def __init__(self, wanted: int, control: SQLControl) -> None:
        self.wanted = wanted  # the program's budget, which is in use once the log says so
        self.in_use = 0
        self.running = self.stuck = NO_INDEX  # the command, and again if it awaits a decision
        self.resumed = NO_INDEX  # the latest command that had to run to its end
        self._control, self._pauses = control, False
        self._started_at = self._check_at = 0.0

    def watch(self, connection: Connection, max_steps: int) -> None:
        """Count the steps of the commands on a new connection, whose state has that budget."""
        self.in_use, self._pauses = max_steps, connection.rules >= PAUSING_RULES
        limit = _MAX_INTERVAL_OF_RULES_1 if max_steps and not self._pauses else _MAX_INTERVAL
        interval = min(self.in_use // (4 * CACHED_STATEMENTS) or limit, limit)
        sqlite3.Connection.set_progress_handler(
            connection, lambda: self._must_stop(connection.trace, interval), interval
        )

    def begin(self, trace: Trace) -> None:
        """Raise if the log aborts a command, which this version of SQLite might complete."""
        if trace.mode is USUAL_MODE or Mode.MIGRATION not in trace.mode:
            self.running = trace.index
            self._consult_log(trace, is_over=False)
        if trace.interruption is not None:
            raise trace.interruption

    def _must_stop(self, trace: Trace, steps: int) -> bool:
        if not trace.is_running or Mode.MIGRATION in trace.mode:
            return False
        now = THREADS.monotonic()
        if not trace.steps:
            self._started_at, self._check_at = now, now + _ABORT_CHECK_INTERVAL
        trace.steps += steps
        is_over = 0 < self.in_use < trace.steps
        if 0 < self.in_use < 2 * trace.steps and not trace.mode:
            trace.required_mode |= Mode.NEW_CONNECTION
            _interrupt(trace, _BY_BUDGET)
        elif is_over and not self._pauses:
            _interrupt(trace, _BY_BUDGET)
        elif now >= self._check_at or (is_over and trace.steps - steps <= self.in_use):
            self._check_at = now + _ABORT_CHECK_INTERVAL
            is_old = now > self._started_at + _STUCK_SECONDS
            self._consult_log(trace, is_over=is_over or (is_old and 0 < self.wanted < trace.steps))
        return trace.interruption is not None

    def _consult_log(self, trace: Trace, *, is_over: bool) -> None:
        control, index = self._control, trace.index
        try:
            found = control.find_decision(index)
            if (is_over or found) and found <= {Action.PAUSE}:
                control.is_over_budget, self.stuck = is_over, index
                if control.await_decision is None:  # a recovery or a test, where nobody else counts
                    if is_over:
                        found = {Action.ABORT}
                        control.undecided.add(index)
                elif self._pauses or found:
                    control.await_decision(index)
                    found, self.stuck = control.find_decision(index), NO_INDEX
        except Exception as error:  # noqa: BLE001 - SQLite would discard it
            trace.fault = trace.interruption = error
            return
        if Action.RESUME in found:
            self.resumed = index
        elif Action.ABORT in found:
            _interrupt(trace, _BY_OPERATOR if Action.PAUSE in found else _BY_BUDGET)


def _interrupt(trace: Trace, cause: str) -> None:
    trace.interruption = sqlite3.OperationalError(f"the command was rolled back, because {cause}")
    mark_as_command_error(trace.interruption)
