"""Makes the leader's entry timestamps follow a clock that a test controls with freezegun.

Entries carry exactly the frozen time. That is not enough for the clock of `raft.shared`, which
advances by at most 15 seconds per entry and must also advance in real time, or retries and leases
would stall in every frozen test. So the leader appends a separate command with the elapsed time,
which every server applies identically.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.engine.core import Core
from raft.engine.inbox_messages import Apply
from raft.engine.roles.leadership.timers import LeaderTimers
from raft.engine.roles.leadership.upgrades import Upgrades
from raft.futures import IndexFuture
from raft.runtime import ThreadRuntime, frozen_time_ns
from raft.types import NO_INDEX, LogType


class FrozenClock:
    """Keeps the leader's entry timestamps in sync with freezegun. Main thread only.

    It has no effect outside `freeze_time`.
    """

    def __init__(
        self, core: Core, timers: LeaderTimers, upgrades: Upgrades, dispatch: Callable[[Apply], int]
    ) -> None:
        self._core = core
        self._timers = timers
        self._upgrades = upgrades
        self._dispatch = dispatch
        # Simulated servers use virtual time, so they ignore freezegun.
        self._read_frozen_time = (
            frozen_time_ns if isinstance(core.runtime, ThreadRuntime) else lambda: None
        )
        self._synced_at = core.runtime.elapsed()
        # The highest frozen time seen since the last write. Time up to this point has already been
        # added to the clock of `raft.shared`.
        self._high_water: int | None = None
        timers.frozen_at = self._read_frozen_time()

    def sync(self, *, is_write: bool = False) -> int:
        """Adopt the test's time before a write or a read.

        Return the index of the entry that advances the shared primitives, or 0 if none was needed.
        """
        frozen, index = self._read_frozen_time(), NO_INDEX
        if frozen is not None or self._timers.frozen_at is not None:
            index = self._advance(frozen)
        if is_write or self._high_water is None:
            self._high_water = frozen
        elif frozen is not None:
            self._high_water = max(self._high_water, frozen)
        return index

    def on_tick(self) -> None:
        """Sync with the frozen clock if a freeze has begun or ended, or a timer is due."""
        frozen, before = self._read_frozen_time(), self._timers.frozen_at
        if frozen is not None and before is not None and frozen >= before:
            wanted = self._timers.next_wake()
            if wanted is None or wanted.at - before > self._elapsed_since_sync(frozen):
                return
        self.sync()

    def _advance(self, frozen: int | None) -> int:
        index, parts = NO_INDEX, self._core.features.shared_fsm
        if parts is not None and parts.is_used():
            now = self._timers.real_now() if frozen is None else frozen
            command = parts.advance_clock(self._elapsed_since_sync(frozen), now)
            if command and not self._upgrades.admit_command(self._core.header, b"", command):
                index = self._dispatch(Apply(LogType.COMMAND, command, b"", IndexFuture()))
        self._timers.frozen_at, self._synced_at = frozen, self._core.runtime.elapsed()
        return index

    def _elapsed_since_sync(self, frozen: int | None) -> int:
        """Return the nanoseconds since the last sync: the larger of frozen and real elapsed time.

        Frozen time is measured from the nearest earlier time that the clock has shown. So neither
        the end of a freeze nor a return to an already counted time adds anything.
        """
        # Outside a freeze, the entry timestamps already account for real time.
        was_frozen = self._timers.frozen_at is not None
        real = round((self._core.runtime.elapsed() - self._synced_at) * 1e9) if was_frozen else 0
        if frozen is None:
            return real
        previous = self._timers.now()
        starts = (previous if previous <= frozen else None, self._high_water)
        start = max((at for at in starts if at is not None), default=frozen)
        return max(frozen - start, real)
