"""Backpressure: limits the total size of the commands that are pending on a node."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol

from raft.runtime import Deadline, Runtime, ThreadRuntime
from raft.util.lockfree import CombiningQueue, Waiters

# Changes to the number of pending bytes are queued, and added to the total once more than this many
# are waiting. Updating the total costs more than summing a short queue.
_MAX_QUEUED_CHANGES = 32


class BudgetHolder(Protocol):
    """A pending command. Its bytes count against `budget` until that is reset to None."""

    budget: ByteBudget | None


class ByteBudget:
    """Enforces `Config.max_pending_bytes`. Thread-safe.

    The limit applies to commands that await their result. It also applies to entries that the
    leader has not written to its own disk yet. The followers can commit those entries without the
    leader's disk, so they could otherwise pile up.

    No thread waits for a lock (see `raft.util.lockfree`). Concurrent callers may therefore claim
    the same free space, which makes this a soft limit.
    """

    def __init__(
        self, runtime: Runtime, limit: int, unwritten_bytes: Callable[[], int] = int
    ) -> None:
        """`unwritten_bytes` returns the size of the log entries that are not on disk yet."""
        self._limit = limit
        self._waiters = Waiters(runtime)
        self._used = 0
        # Size changes not yet added to `_used`.
        self._changes: CombiningQueue[int] = CombiningQueue(runtime, self._apply_changes)
        # Simulations update the total on every change, to exercise the races around that update.
        self._max_queued_changes = _MAX_QUEUED_CHANGES if isinstance(runtime, ThreadRuntime) else 0
        self._closed = False
        self._unwritten_bytes, self._limits_unwritten = unwritten_bytes, False

    def limit_unwritten(self, *, is_on: bool) -> None:
        """Start or stop applying the limit also to the log entries that are not on disk yet."""
        self._limits_unwritten = is_on
        self.wake_waiters()

    def wake_waiters(self) -> None:
        """Wake the callers blocked in `acquire`, because a disk write may have freed capacity."""
        self._waiters.wake_all()

    def acquire(self, size: int, deadline: Deadline, holder: BudgetHolder | None = None) -> bool:
        """Reserve `size` bytes, blocking until they fit. Return False if the deadline passes.

        A command of any size is admitted when nothing else is pending.
        """
        while self._is_full(size):
            if deadline.remaining() == 0.0:
                return False
            self._waiters.wait(lambda: self._is_full(size), deadline)
        if holder is not None:
            # A signal handler can raise after any call, so make no call between this line and the
            # next. Either both take effect or neither does.
            holder.budget = self
        self._changes.items.append(size)
        if len(self._changes.items) > self._max_queued_changes:
            self._changes.process()
        return True

    def _is_full(self, size: int) -> bool:
        room = self._limit - size
        # Without the GIL, iterating over a deque fails if another thread changes it.
        is_full = 0 < self._used + sum(self._changes.items.copy()) > room or (
            self._limits_unwritten and 0 < self._unwritten_bytes() > room
        )
        return is_full and not self._closed

    def release(self, size: int, holder: BudgetHolder | None = None) -> None:
        """Return `size` bytes to the budget. Releasing the same `holder` again has no effect."""
        if holder is not None:
            if holder.budget is None:
                return
            # A signal handler can raise after any call, so make no call between this line and the
            # append below.
            holder.budget = None
        self._changes.items.append(-size)
        if len(self._changes.items) > self._max_queued_changes:
            self._changes.process()
        self._waiters.wake_all()  # the freed space may fit several smaller commands

    def close(self) -> None:
        """Stop enforcing the limit at shutdown, and wake all blocked callers.

        Their commands then fail, because the inbox is closed.
        """
        self._closed = True
        self._waiters.wake_all()

    def _apply_changes(self, changes: deque[int]) -> None:
        while changes:
            # A signal handler can raise after any call, so make no call between adding a change and
            # removing it from the queue.
            self._used += changes[0]
            changes.popleft()
