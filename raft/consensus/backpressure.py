"""Backpressure: limits the size and the number of the commands that are pending on a node."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from raft.logs import get_logger
from raft.runtime import Deadline, Runtime, ThreadRuntime, Throttle
from raft.util.lockfree import CombiningQueue, Waiters

# Changes to the number of pending bytes are queued, and added to the total once more than this many
# are waiting. Updating the total costs more than summing a short queue.
_MAX_QUEUED_CHANGES = 32
# Callers that wait for their result may exceed the byte limit by this fraction. Otherwise a loop of
# `apply` would take all the space that is freed, before a forwarded command is retried.
_RESERVE_FRACTION = 1 / 8

_MIN_WINDOW, _MAX_WINDOW = 1024, 8192  # commands
_WINDOW_SECONDS = 1.0
_RESIZE_STEP = 128  # while the window has room, only one in this many commands reads the clock
_COMMAND_OVERHEAD_BYTES = 512  # about the memory of a pending command, without its payload
_WARNING_INTERVAL = 60.0  # seconds

_log = get_logger("raft.engine.backpressure")  # users may filter by this name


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
        self.no_wait = Deadline(runtime, 0.0)  # for callers of `acquire` that must not block
        self._waiters = Waiters(runtime)
        self._used = self._largest_size = 0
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

    def acquire(
        self,
        size: int,
        deadline: Deadline,
        holder: BudgetHolder | None = None,
        *,
        use_reserve: bool = False,
    ) -> bool:
        """Reserve `size` bytes, blocking until they fit. Return False if the deadline passes.

        A command of any size is admitted when nothing else is pending.
        """
        room = self._limit - size + (self._limit * _RESERVE_FRACTION if use_reserve else 0)
        while self._is_full(room):
            if deadline.remaining() == 0.0:
                return False
            self._waiters.wait(partial(self._is_full, room), deadline)
        if size > self._largest_size:
            self._largest_size = size
        if holder is not None:
            # A signal handler can raise after any call, so make no call between this line and the
            # next. Either both take effect or neither does.
            holder.budget = self
        self._changes.items.append(size)
        if len(self._changes.items) > self._max_queued_changes:
            self._changes.process()
        return True

    def _is_full(self, room: float) -> bool:
        used, changes = self._used, self._changes.items
        if used + len(changes) * self._largest_size > room:  # only then is the sum worth its cost
            used += sum(changes.copy())  # without the GIL, the deque may change during iteration
        is_full = 0 < used > room or (self._limits_unwritten and 0 < self._unwritten_bytes() > room)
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


class ApplyWindow:
    """Paces `Raft.apply`, so that other callers wait behind about a second of work. Thread-safe.

    As many commands may be pending as completed in the last second. While none completes, the
    window doubles each second, up to a memory limit. The caller may hold a lock that the state
    machine needs, and a fixed window would then deadlock.

    Like `ByteBudget`, this is a soft limit without a lock. A race can only misjudge the rate.
    """

    def __init__(self, runtime: Runtime, max_bytes: int, is_closed: Callable[[], bool]) -> None:
        self._runtime, self._is_closed = runtime, is_closed
        self._max_stalled_size = max(_MAX_WINDOW, max_bytes // _COMMAND_OVERHEAD_BYTES)
        self._waiters = Waiters(runtime)
        self._pending: set[object] = set()
        self._size = _MIN_WINDOW
        self._warnings = Throttle(runtime, _WARNING_INTERVAL)
        self._measured_at = runtime.monotonic()
        self._completed = 1  # since `_measured_at`; with 0, an idle start would look like a stall

    def acquire(self, command: object, deadline: Deadline) -> bool:
        """Wait for room, and count `command` as pending. Return False if it is refused."""
        count = len(self._pending)
        must_check = count >= self._size or count % _RESIZE_STEP == _RESIZE_STEP - 1
        if must_check and not self._wait(deadline):
            return False
        self._pending.add(command)
        return True

    def _wait(self, deadline: Deadline) -> bool:
        while self._is_full():
            left = deadline.remaining()
            if left == 0.0:
                # Only a lack of memory refuses a command. A pause must not leave gaps in an import.
                return len(self._pending) < self._max_stalled_size
            seconds = min(_WINDOW_SECONDS, left or _WINDOW_SECONDS)
            if self._waiters.wait(self._is_full, Deadline(self._runtime, seconds)):
                break  # do not check again, or a thread that never pauses would starve this one
        return True

    def release(self, command: object) -> None:
        """Stop counting `command`, if it is pending."""
        if command in self._pending:
            self._pending.discard(command)
            self._completed += 1
            if len(self._pending) < self._size:
                self._waiters.wake_all()

    def _is_full(self) -> bool:
        if len(self._pending) < _MIN_WINDOW:
            return False
        self._resize()
        return len(self._pending) >= self._size and not self._is_closed()

    def _resize(self) -> None:
        now = self._runtime.monotonic()
        periods = (now - self._measured_at) / _WINDOW_SECONDS
        if periods < 1:  # grow at once, so that a batch soon fills a long network
            if self._size < self._completed:
                self._size = min(self._completed, _MAX_WINDOW)
            return
        if self._completed:
            self._size = max(_MIN_WINDOW, min(int(self._completed / periods), _MAX_WINDOW))
        elif self._size < self._max_stalled_size:
            self._size = min(2 * self._size, self._max_stalled_size)
        elif self._warnings.allow():
            _log.warning(
                "apply is blocked, because no command completes. If the caller holds a lock that"
                " the state machine needs, release it, or raise max_pending_bytes pending=%d",
                len(self._pending),
            )
        self._measured_at, self._completed = now, 0
