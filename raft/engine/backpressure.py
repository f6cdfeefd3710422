"""The bytes of commands that a node may hold."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol

from raft.runtime import Deadline, Runtime, ThreadRuntime
from raft.util.lockfree import Chore, Waiters

_FEW = 32  # changes that wait to be counted: that takes longer than to add them up


class Holder(Protocol):
    """A command whose bytes are counted while it has a `budget`."""

    budget: ByteBudget | None


class ByteBudget:
    """Bytes of commands that wait (`Config.max_pending_bytes`); safe from any thread.

    They wait for their answers, or for the leader's own disk: the others may commit without it.

    Nobody waits for a lock, see `raft.util.lockfree`. Of several that find the same room each may get it,
    so the limit is a soft one.
    """

    def __init__(self, runtime: Runtime, limit: int) -> None:
        self._limit = limit
        self._room = Waiters(runtime)
        self._used = 0
        self._changes: Chore[int] = Chore(runtime, self._count)  # not in _used yet
        # Simulations count each at once, and try what may happen meanwhile.
        self._few = _FEW if isinstance(runtime, ThreadRuntime) else 0
        self._closed = False
        self._unstored: Callable[[], int] = int

    def watch(self, unstored: Callable[[], int] = int) -> None:
        """Count the bytes that wait for the disk, too; without an argument, count them no more."""
        self._unstored = unstored
        self.look_again()

    def look_again(self) -> None:
        """Wake those who wait for room: the disk has stored something."""
        self._room.wake_all()

    def acquire(self, size: int, deadline: Deadline, holder: Holder | None = None) -> bool:
        """Wait for room; False when the deadline passed. A lone command always finds room."""
        while self._is_full(size):
            if deadline.remaining() == 0.0:
                return False
            self._room.wait(lambda: self._is_full(size), deadline)
        if holder is not None:
            holder.budget = self  # no call before the next line: an exception hits both or neither
        self._changes.items.append(size)
        if len(self._changes.items) > self._few:
            self._changes.do()
        return True

    def _is_full(self, size: int) -> bool:
        room = self._limit - size
        is_full = 0 < self._used + sum(self._changes.items) > room or 0 < self._unstored() > room
        return is_full and not self._closed

    def release(self, size: int, holder: Holder | None = None) -> None:
        """Give bytes back; a holder's only once."""
        if holder is not None:
            if holder.budget is None:
                return
            holder.budget = None  # as above
        self._changes.items.append(-size)
        if len(self._changes.items) > self._few:
            self._changes.do()
        self._room.wake_all()  # several may fit where one was

    def close(self) -> None:
        """Let everybody through; the inbox refuses them."""
        self._closed = True
        self._room.wake_all()

    def _count(self, changes: deque[int]) -> None:
        while changes:
            self._used += changes[0]  # no call before the next line, as above
            changes.popleft()
