"""Makes the leader's entry timestamps follow a clock that a test controls with freezegun.

Each entry carries exactly the frozen time. The clock of `raft.shared` needs more than these
timestamps, for two reasons. It advances by at most 15 seconds per entry. It must also keep
advancing in real time, or retries and leases would stall in every test that freezes time. So the
leader appends a separate command with the elapsed time, which every server applies identically.
"""

from collections.abc import Callable

from raft.consensus.inbox_messages import Apply
from raft.engine.fsm.timers import LeaderTimers
from raft.engine.services import Services
from raft.engine.versions.upgrades import Upgrades
from raft.runtime import ThreadRuntime, frozen_time_ns
from raft.types import NO_INDEX, LogType


class FrozenClock:
    """Keeps the leader's entry timestamps in sync with freezegun. Main thread only.

    It has no effect outside `freeze_time`.
    """

    def __init__(
        self,
        core: Services,
        timers: LeaderTimers,
        upgrades: Upgrades,
        dispatch: Callable[[Apply], int],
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
        """Adopt the time that a test has set with freezegun. Call this before a write or a read.

        Return the index of the entry that advances the clock of `raft.shared`, or 0 if no entry was
        needed.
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
        """Call `sync` if a test has frozen, unfrozen or rewound time, or if an FSM timer is due."""
        frozen, before = self._read_frozen_time(), self._timers.frozen_at
        if frozen is not None and before is not None and frozen >= before:
            wanted = self._timers.next_wake()
            if wanted is None or wanted.at - before > self._elapsed_since_sync(frozen):
                return
        self.sync()

    def _advance(self, frozen: int | None) -> int:
        index, shared_fsm = NO_INDEX, self._core.features.shared_fsm
        if shared_fsm is not None and self._upgrades.uses_shared_parts():
            now = self._timers.real_now() if frozen is None else frozen
            command = shared_fsm.advance_clock(self._elapsed_since_sync(frozen), now)
            if command and not self._upgrades.admit_command(
                self._core.report.program, b"", command
            ):
                index = self._dispatch(Apply(LogType.COMMAND, command))
        self._timers.frozen_at, self._synced_at = frozen, self._core.runtime.elapsed()
        return index

    def _elapsed_since_sync(self, frozen: int | None) -> int:
        """Return the nanoseconds since the last `sync`, in frozen or real time, whichever is more.

        Frozen time is measured from the nearest earlier time that the clock has shown. As a result,
        no time is added when a freeze ends, or when a test returns to a time that was already
        counted.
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
