"""Tracks a leader's uncommitted entries, and records their latency metrics."""

from collections import deque
from collections.abc import Iterable

from raft.consensus.inbox_messages import Apply
from raft.errors import RaftError
from raft.metrics import Metrics
from raft.types import LogType

_CLIENT_ENTRY_TYPES = (LogType.COMMAND, LogType.BARRIER)


def count_local_requests(entries: Iterable[tuple[int, Apply]]) -> int:
    """Return how many of the entries are commands or barriers from this node's own callers."""
    return sum([apply.type in _CLIENT_ENTRY_TYPES and not apply.origin for _, apply in entries])


class InFlight:
    """The entries that a leader has appended but not yet committed. Main thread only.

    `entries` holds (index, request) pairs in ascending index order.
    """

    def __init__(self, metrics: Metrics | None) -> None:
        self.entries: deque[tuple[int, Apply]] = deque()
        self._metrics = metrics
        self._batches: deque[tuple[int, float]] = deque()  # (last index, dispatch start time)

    def record_dispatch(self, began: float, last: int, count: int) -> None:
        """Record metrics for a dispatched batch of `count` entries that ends at index `last`."""
        if self._metrics is not None:
            self._batches.append((last, began))
            self._metrics.measure_since("raft.leader.dispatchLog", began)
            self._metrics.set_gauge("raft.leader.dispatchNumLogs", count)

    def pop_committed(self, upto: int) -> list[tuple[int, Apply]]:
        """Remove and return the in-flight entries up to and including index `upto`."""
        done: list[tuple[int, Apply]] = []
        while self.entries and self.entries[0][0] <= upto:
            done.append(self.entries.popleft())
        if self._metrics is not None:
            now = self._metrics.now()
            self._metrics.set_gauge("raft.commitNumLogs", len(done))
            for index, _ in done:
                while self._batches[0][0] < index:
                    self._batches.popleft()
                self._metrics.add_sample("raft.commitTime", (now - self._batches[0][1]) * 1000.0)
        return done

    def fail_all(self, error: RaftError) -> None:
        """Fail all in-flight requests. Their entries stay in the log and may still commit."""
        while self.entries:
            self.entries.popleft()[1].fail(error)
