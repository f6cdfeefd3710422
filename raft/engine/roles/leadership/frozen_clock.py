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
        # The latest frozen time since the last write. The time up to there has been counted.
        self._high_water: int | None = None
        due.frozen_at = self._read()

    def sync(self, *, is_write: bool = False) -> int:
        """Adopt the test's time before a write or a read.

        Return the index of the entry that advances the shared primitives, or 0 if none was needed.
        """
        frozen, index = self._read(), NO_INDEX
        if frozen is not None or self._due.frozen_at is not None:
            index = self._advance(frozen)
        if is_write or self._high_water is None:
            self._high_water = frozen
        elif frozen is not None:
            self._high_water = max(self._high_water, frozen)
        return index

    def on_tick(self) -> None:
        """Sync while nobody writes or reads, if a freeze has begun or ended, or a timer is due."""
        frozen, before = self._read(), self._due.frozen_at
        if frozen is not None and before is not None and frozen >= before:
            wanted = self._due.wanted()
            if wanted is None or wanted.at - before > self._passed_until(frozen):
                return
        self.sync()

    def _advance(self, frozen: int | None) -> int:
        index, parts = NO_INDEX, self._core.program.parts
        if parts is not None and parts.is_used():
            now = self._due.real_now() if frozen is None else frozen
            command = parts.advance_clock(self._passed_until(frozen), now)
            if command and not self._upgrades.refusal(self._core.header, b"", command):
                index = self._dispatch(Apply(LogType.COMMAND, command, b"", IndexFuture()))
        self._due.frozen_at, self._synced_at = frozen, self._core.runtime.elapsed()
        return index

    def _passed_until(self, frozen: int | None) -> int:
        """Return the nanoseconds since the last sync, by whichever clock has moved further.

        The frozen clock counts from the nearest earlier time that it has shown. So the end of a
        freeze adds nothing, and neither does a return to a time that was already counted.
        """
        was_frozen = self._due.frozen_at is not None  # otherwise the entries have carried the time
        real = round((self._core.runtime.elapsed() - self._synced_at) * 1e9) if was_frozen else 0
        if frozen is None:
            return real
        previous = self._due.now()
        starts = (previous if previous <= frozen else None, self._high_water)
        start = max((at for at in starts if at is not None), default=frozen)
        return max(frozen - start, real)
