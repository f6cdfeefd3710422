"""Timestamps the leader's entries, and appends the timer commands that state machines request."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

from raft.engine.core import Core
from raft.engine.inbox_messages import Apply
from raft.futures import IndexFuture
from raft.interfaces import FarewellFSM, TimedFSM, Wake
from raft.sessions import name_in_log
from raft.types import LogType, check_type

_LEAST_PAUSE = 0.01  # minimum seconds between two polls of the FSM's timers
# Seconds without a response after which a peer is reported to the FSM as unreachable, because its
# clients may have exited.
_SILENCE = 2.0


class Due:
    """Provides entry timestamps for one term, and appends FSM timer commands when they are due.

    Timestamps start at the wall clock and then advance monotonically, even if the clock is set.
    """

    def __init__(self, core: Core, term: int, dispatch: Callable[[Apply], int]) -> None:
        self._core = core
        self._term = term
        self._dispatch = dispatch
        self._begin = core.runtime.wall_time_ns() - self._elapsed()
        self.frozen_at: int | None = None  # the time frozen by a test; set by `FrozenClock`
        self._last: IndexFuture[object] | None = None  # future of the latest timer command
        self._machines = [each for each in core.machines if isinstance(each, TimedFSM)]
        self._giving = [each for each in core.machines if isinstance(each, FarewellFSM)]

    def _elapsed(self) -> int:
        return round(self._core.runtime.elapsed() * 1e9)

    def now(self) -> int:
        """Return the timestamp for a new entry, in nanoseconds since the Unix epoch."""
        return self.real_now() if self.frozen_at is None else self.frozen_at

    def real_now(self) -> int:
        """Return the time that an entry would get outside `freeze_time`."""
        return self._begin + self._elapsed()

    def wanted(self) -> Wake | None:
        """Return the earliest wake-up that any state machine requests, or None."""
        found = []
        for machine in list(self._machines):
            try:
                if (wanted := machine.wake()) is not None:
                    check_type("what wake() returns", wanted, Wake)
                    found.append(wanted)
            except Exception:
                self._machines.remove(machine)
                self._core.logger.exception(
                    "%s.wake failed, its timers are disabled until the next term",
                    type(machine).__name__,
                )
        return min(found, key=lambda wanted: wanted.at, default=None)

    def _left(self, wanted: Wake) -> float:
        return (wanted.at - self.now()) / 1e9 if wanted.term == self._term else 0.0

    def moments(self) -> list[float]:
        """Return the monotonic time of the next timer check as a list, empty if no timer is set."""
        if not self._machines or (wanted := self.wanted()) is None:
            return []
        return [self._core.runtime.monotonic() + max(self._left(wanted), _LEAST_PAUSE)]

    def on_tick(self, *, is_refused: bool) -> None:
        """Append a command for a due timer or an unreachable peer.

        Do nothing while the leader rejects new entries or the previous such command is pending.
        """
        wanted = self.wanted()
        if is_refused or not (self._last is None or self._last.done()):
            return
        if wanted is not None and self._left(wanted) <= 0.0:
            self._add(wanted.command)
        elif self._giving and (command := self._absence()):
            self._add(command)

    def _add(self, command: bytes) -> None:
        self._last = IndexFuture()
        self._dispatch(Apply(LogType.COMMAND, command, b"", self._last))

    def _absence(self) -> bytes:
        """Return the command that a state machine requests for an unreachable peer, or b""."""
        silent = [peer.id for peer in self._core.peers() if (peer.last_contact or 0.0) > _SILENCE]
        for machine, server_id in product(list(self._giving), silent):
            try:
                command = machine.absence(name_in_log(server_id))
                check_type("what absence() returns", command, bytes)
            except Exception:
                self._giving.remove(machine)
                self._core.logger.exception("%s.absence failed", type(machine).__name__)
                break
            if command:
                return command
        return b""
