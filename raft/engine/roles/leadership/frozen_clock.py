"""Makes the leader's entries follow the clock that a test controls with freezegun.

Entries carry exactly the frozen time. The clock of the shared parts needs more than that: it
counts at most 15 seconds from one entry to the next, and it must also go on in real time, or
retries and leases would stand still in every frozen test. So the leader tells it how much time has
passed in a command of its own, which every server applies alike.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.engine.core import Core
from raft.engine.inbox_messages import Apply
from raft.engine.roles.leadership.timers import Due
from raft.engine.roles.leadership.upgrades import Upgrades
from raft.futures import IndexFuture
from raft.runtime import ThreadRuntime, frozen_time_ns
from raft.types import NO_INDEX, LogType


class FrozenClock:
    """Follows freezegun for one leadership, and does nothing outside `freeze_time`. Main thread."""

    def __init__(
        self, core: Core, due: Due, upgrades: Upgrades, dispatch: Callable[[Apply], int]
    ) -> None:
        self._core = core
        self._due = due
        self._upgrades = upgrades
        self._dispatch = dispatch
        # Simulated servers have clocks of their own.
        self._read = frozen_time_ns if isinstance(core.runtime, ThreadRuntime) else lambda: None
        self._synced_at = core.runtime.elapsed()
        due.frozen_at = self._read()

    def sync(self) -> int:
        """Adopt the test's time before a write or a read.

        Return the index of the entry that advances the shared parts, or 0 if none was needed.
        """
        frozen = self._read()
        if frozen is None and self._due.frozen_at is None:
            return NO_INDEX
        index, now = NO_INDEX, self._due.real_now() if frozen is None else frozen
        parts = self._core.program.parts
        if parts is not None and parts.is_used():
            command = parts.advance_clock(self._passed_until(now), now)
            if command and not self._upgrades.refusal(self._core.header, b"", command):
                index = self._dispatch(Apply(LogType.COMMAND, command, b"", IndexFuture()))
        self._due.frozen_at, self._synced_at = frozen, self._core.runtime.elapsed()
        return index

    def on_tick(self) -> None:
        """Sync while nobody writes or reads, if a freeze has begun or ended, or a timer is due."""
        frozen, before = self._read(), self._due.frozen_at
        if frozen is not None and before is not None and frozen >= before:
            wanted = self._due.wanted()
            if wanted is None or wanted.at - before > self._passed_until(frozen):
                return
        self.sync()

    def _passed_until(self, now: int) -> int:
        """Return the nanoseconds since the last sync, by whichever clock has moved further."""
        is_frozen = self._due.frozen_at is not None  # otherwise the entries have told the time
        real = self._core.runtime.elapsed() - self._synced_at if is_frozen else 0.0
        return max(now - self._due.now(), round(real * 1e9))
