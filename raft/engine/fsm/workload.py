"""Measures where the FSM thread's time goes, and estimates how long a new command would wait."""

from __future__ import annotations

import math
from typing import Literal, TypeAlias

from raft.engine.context import NodeContext
from raft.metrics import count_later

Work: TypeAlias = Literal["commands", "queries"]

# The estimate is the higher of two averages, of about the last 20 entries and of the last 4. So it
# rises quickly when commands get slower, and a few quick ones hardly lower it.
_SLOW_DECAY_PER_ENTRY, _QUICK_DECAY_PER_ENTRY = 0.95, 0.75
_WINDOW_SECONDS = 5.0  # the time constant of `busy_share`
_NEGLIGIBLE_SECONDS = 0.005  # of work, which are added up before they change that share
_BATCH_OVERHEADS = 4  # a batch that takes this many times its overhead is efficient
_CHEAP_ENTRY_SHARE = 0.6  # of the overhead; batches pay off if an entry in them costs less
_BATCH_WEIGHT = 0.25  # of each batch in the average of that share
_DECAY_PER_QUERY = 0.9
_MAX_QUERY_NAMES, _MAX_NAME_BYTES = 1024, 80
_REPORT_SECONDS = 10.0  # how long shedding is reported after the last request has timed out


class Workload:
    """The FSM thread records its work. Any thread may call the other methods."""

    def __init__(self, context: NodeContext) -> None:
        self._now, self._metrics = context.runtime.monotonic, context.metrics
        self.seconds_per_entry = 0.0
        self._slow_average = self._quick_average = 0.0
        self._batch_overhead = 0.0
        self._entry_share = 0.0  # the cost of an entry in a batch, as a share of the overhead
        self.batch: tuple[float, int] | None = None  # the start and size of the running batch
        # The share of the time that each kind of work took, and when that was measured.
        self._shares: dict[Work, tuple[float, float]] = {}
        self._unrecorded: dict[Work, float] = {"commands": 0.0, "queries": 0.0}
        self._shed_at: dict[Work, float] = {}
        self._query_seconds: dict[bytes, float] = {}  # by name

    def record_entries(self, count: int, seconds: float) -> None:
        """Record how long the log took to advance by `count` entries."""
        latest = seconds / count
        slow = latest + _SLOW_DECAY_PER_ENTRY**count * (self._slow_average - latest)
        # A rise that lasts counts for both averages, but a single slow command does not.
        slow = max(slow, min(latest, self._quick_average))
        quick = latest + _QUICK_DECAY_PER_ENTRY**count * (self._quick_average - latest)
        self._slow_average, self._quick_average = slow, quick
        self.seconds_per_entry = max(slow, quick)

    def record_batch(self, count: int, seconds: float) -> None:
        """Record a call of `apply_batch`, which may take as long for one entry as for many."""
        if count == 1:
            self._batch_overhead = seconds
            return
        overhead = self._batch_overhead = min(self._batch_overhead, seconds)
        if overhead:
            share = min(1.0, seconds / count / overhead)
            self._entry_share += _BATCH_WEIGHT * (share - self._entry_share)

    def do_batches_pay(self) -> bool:
        """Return False if batches have lately cost nearly as much as their entries one by one."""
        return self._entry_share < _CHEAP_ENTRY_SHARE

    def efficient_batch_seconds(self) -> float:
        """Return the duration from which larger batches gain little, or 0 without `apply_batch`."""
        return _BATCH_OVERHEADS * self._batch_overhead

    def record_time(self, work: Work, seconds: float) -> None:
        """Record that the thread has spent the last `seconds` on one kind of work."""
        seconds += self._unrecorded[work]
        if seconds < _NEGLIGIBLE_SECONDS:
            self._unrecorded[work] = seconds
            return
        self._unrecorded[work] = 0.0
        added = -math.expm1(-seconds / _WINDOW_SECONDS)
        self._shares[work] = self.busy_share(work) + added, self._now()

    def record_query(self, question: bytes, seconds: float) -> None:
        """Record the duration of a query. It counts at once if it is longer than the last ones."""
        name, known = _name_of(question), self._query_seconds
        if name in known or len(known) < _MAX_QUERY_NAMES:
            known[name] = max(seconds, _DECAY_PER_QUERY * known.get(name, 0.0))

    def query_seconds(self, question: bytes) -> float | None:
        """Return how long queries of this name may take, or None if none has run here."""
        return self._query_seconds.get(_name_of(question))

    def record_shed(self, work: Work) -> None:
        """Record that a request has timed out before its turn."""
        self._shed_at[work] = self._now()
        count_later(self._metrics, "raft.fsm.shed", work=work)

    def seconds_for(self, entries: int) -> float:
        """Estimate the time to apply the next `entries`, which include the running batch."""
        seconds = entries * self.seconds_per_entry
        if (batch := self.batch) is None:
            return seconds
        began, count = batch
        expected = count * self.seconds_per_entry
        # An overdue batch is assumed to need as long again as it is overdue.
        return seconds - expected + abs(expected - (self._now() - began))

    def busy_share(self, work: Work) -> float:
        """Return the share of the last few seconds that the thread has spent on `work`."""
        share, measured_at = self._shares.get(work, (0.0, -math.inf))
        return share * math.exp((measured_at - self._now()) / _WINDOW_SECONDS)

    def recently_shed(self) -> list[Work]:
        """Return the kinds of requests that have lately timed out before their turn."""
        since = self._now() - _REPORT_SECONDS
        return sorted(work for work, at in self._shed_at.copy().items() if at > since)


def _name_of(question: bytes) -> bytes:
    """Return the first word of a question, which for a dataclass names the method."""
    return question[:_MAX_NAME_BYTES].partition(b" ")[0]
