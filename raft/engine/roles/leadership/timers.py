"""The times of a leader's entries, and entries for a state machine that waits for time to pass."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

from raft.engine.core import Core
from raft.engine.inbox_messages import Apply
from raft.futures import IndexFuture
from raft.interfaces import FarewellFSM, TimedFSM, Wake
from raft.sessions import name_in_log
from raft.types import LogType, check_type

_LEAST_PAUSE = 0.01  # seconds between two looks whether the state machine wants an entry
_SILENCE = 2.0  # seconds without an answer, after which the clients of a server may have ended


class Due:
    """Gives entries their times. These go on evenly, though somebody may set the wall clock."""

    def __init__(self, core: Core, term: int, dispatch: Callable[[Apply], int]) -> None:
        self._core = core
        self._term = term
        self._dispatch = dispatch
        self._begin = core.runtime.wall_time_ns() - self._elapsed()
        self.frozen_at: int | None = None  # a test's time; `FrozenClock` sets it
        self._last: IndexFuture[object] | None = None  # for the entry that was added last
        self._machines = [each for each in core.machines if isinstance(each, TimedFSM)]
        self._giving = [each for each in core.machines if isinstance(each, FarewellFSM)]

    def _elapsed(self) -> int:
        return round(self._core.runtime.elapsed() * 1e9)

    def now(self) -> int:
        """Return the time for an entry, in nanoseconds since 1970."""
        return self.real_now() if self.frozen_at is None else self.frozen_at

    def real_now(self) -> int:
        """Return the time that an entry would get outside `freeze_time`."""
        return self._begin + self._elapsed()

    def wanted(self) -> Wake | None:
        """Return the entry that the state machine wants first, if it wants any."""
        found = []
        for machine in list(self._machines):
            try:
                if (wanted := machine.wake()) is not None:
                    check_type("what wake() returns", wanted, Wake)
                    found.append(wanted)
            except Exception:
                self._machines.remove(machine)
                self._core.logger.exception(
                    "%s.wake failed: nobody wakes it until another term begins",
                    type(machine).__name__,
                )
        return min(found, key=lambda wanted: wanted.at, default=None)

    def _left(self, wanted: Wake) -> float:
        return (wanted.at - self.now()) / 1e9 if wanted.term == self._term else 0.0

    def moments(self) -> list[float]:
        """Return when to look again."""
        if not self._machines or (wanted := self.wanted()) is None:
            return []
        return [self._core.runtime.monotonic() + max(self._left(wanted), _LEAST_PAUSE)]

    def on_tick(self, *, is_refused: bool) -> None:
        """Add an entry if the state machine wants one now, and has got the last one."""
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
        """Return what a state machine wants in the log about a silent server, if anything."""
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
