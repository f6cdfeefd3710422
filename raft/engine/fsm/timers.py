"""Timestamps the leader's entries, and appends the timer commands that state machines request."""

import math
from collections.abc import Callable
from itertools import product

from raft.consensus.inbox_messages import Apply
from raft.engine.services import Services
from raft.futures import IndexFuture
from raft.interfaces import FarewellFSM, TimedFSM, Wake
from raft.sessions import CLOCK_ENTRY, name_in_log
from raft.types import LogType, check_type

_MIN_POLL_INTERVAL = 0.01  # minimum seconds between two polls of the FSM's timers
# A peer that has not responded for this many seconds is reported to the FSM as unreachable, because
# the clients on that peer may have exited.
_PEER_UNREACHABLE_TIMEOUT = 2.0


class LeaderTimers:
    """Provides entry timestamps for one term, and appends FSM timer commands when they are due.

    Timestamps start at the wall clock and then advance monotonically, even if the clock is set.
    """

    def __init__(self, core: Services, term: int, dispatch: Callable[[Apply], int]) -> None:
        self._core = core
        self._term = term
        self._dispatch = dispatch
        self._wall_clock_offset = core.runtime.wall_time_ns() - self._elapsed_ns()
        self.frozen_at: int | None = None  # the time frozen by a test; set by `FrozenClock`
        # The future of the most recently appended timer command.
        self._pending_command: IndexFuture[object] | None = None
        self._timed_fsms = [each for each in core.fsm_layers if isinstance(each, TimedFSM)]
        self._farewell_fsms = [each for each in core.fsm_layers if isinstance(each, FarewellFSM)]

    def _elapsed_ns(self) -> int:
        return round(self._core.runtime.elapsed() * 1e9)

    def now(self) -> int:
        """Return the timestamp for a new entry, in nanoseconds since the Unix epoch."""
        return self.real_now() if self.frozen_at is None else self.frozen_at

    def real_now(self) -> int:
        """Return the timestamp for a new entry, ignoring any time that a test has frozen."""
        return self._wall_clock_offset + self._elapsed_ns()

    def next_wake(self) -> Wake | None:
        """Return the earliest wake-up that any state machine requests, or None."""
        wakes = []
        for machine in list(self._timed_fsms):
            try:
                if (wanted := machine.wake()) is not None:
                    check_type("what wake() returns", wanted, Wake)
                    wakes.append(wanted)
            except Exception:
                self._timed_fsms.remove(machine)
                self._core.logger.exception(
                    "%s.wake failed, its timers are disabled until the next term",
                    type(machine).__name__,
                )
        return min(wakes, key=lambda wanted: wanted.at, default=None)

    def _seconds_until(self, wanted: Wake) -> float:
        return (wanted.at - self.now()) / 1e9 if wanted.term == self._term else 0.0

    def deadline(self) -> float:
        """Return the monotonic time of the next timer check, or infinity if there is none."""
        if not self._timed_fsms or (wanted := self.next_wake()) is None:
            return math.inf
        return self._core.runtime.monotonic() + max(self._seconds_until(wanted), _MIN_POLL_INTERVAL)

    def on_tick(self, *, is_refused: bool) -> None:
        """Append the command that an FSM needs for a timer, an unreachable peer or its sessions.

        Do nothing if `is_refused` is set, which means that the leader is rejecting new entries.
        Also do nothing until the previous such command has completed.
        """
        wanted = self.next_wake()
        if is_refused or not (self._pending_command is None or self._pending_command.done()):
            return
        if wanted is not None and self._seconds_until(wanted) <= 0.0:
            self._append_command(wanted.command)
        elif self._farewell_fsms and (command := self._unreachable_peer_command()):
            self._append_command(command)
        elif self._is_session_clock_due():
            self._append_command(*CLOCK_ENTRY)

    def _is_session_clock_due(self) -> bool:
        sessions = self._core.features.sessions
        if sessions is None or self.frozen_at is not None:
            return False
        return sessions._needs_clock_entry(self.now())

    def _append_command(self, command: bytes, extensions: bytes = b"") -> None:
        self._pending_command = IndexFuture()
        self._dispatch(Apply(LogType.COMMAND, command, extensions, self._pending_command))

    def _unreachable_peer_command(self) -> bytes:
        """Return the command that a state machine requests for an unreachable peer, or b""."""
        silent = [
            peer.id
            for peer in self._core.peers()
            if (peer.last_contact or 0.0) > _PEER_UNREACHABLE_TIMEOUT
        ]
        for machine, server_id in product(list(self._farewell_fsms), silent):
            try:
                command = machine.absence(name_in_log(server_id))
                check_type("what absence() returns", command, bytes)
            except Exception:
                self._farewell_fsms.remove(machine)
                self._core.logger.exception(
                    "%s.absence() raised an exception", type(machine).__name__
                )
                break
            if command:
                return command
        return b""
