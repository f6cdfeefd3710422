"""Request batching: decides how long client requests wait in the leader's inbox for others.

A message or a disk write takes almost as long for one command as for sixty, and one heartbeat round
confirms any number of reads. Callers that get their results together tend to send their next
requests together. So the first request waits for the others, and a small batch also waits while a
larger one is in flight.

Callers that do other work between requests do not return promptly. After a wait that gained too
little, the next few batches are sent without waiting.
"""

from __future__ import annotations

from raft.runtime import Runtime, has_one_core, wakeup_delay_factor

# Wait times in seconds, for a runtime whose threads wake instantly, such as a simulation.
# `runtime.wakeup_delay_factor` gives the factor for real threads.
_BASE_WAIT = 0.0003  # base time for callers to send their next request after a result
_WAIT_PER_CALLER = 0.00003  # extra time per expected caller, since Python runs one thread at a time
_MAX_WAIT = 0.005  # longest time that a request waits for others

_MAX_BATCH_SIZE = 256  # requests; larger batches barely reduce the cost per request
_MIN_SPLIT_SIZE = 64  # requests; for smaller batches, each half costs almost as much as the whole
_USEFUL_WAIT_FRACTION = (
    0.75  # a wait counts as useful if this fraction of the expected requests arrived
)
_MAX_SKIPPED_WAITS = 255  # most batches that skip the wait after repeated useless waits


class RequestBatcher:
    """Predicts how many client requests are about to arrive, and delays a batch to include them.

    Only the holder of the role lock may call its methods. The batcher affects only when requests
    are dispatched, within a bounded delay; correctness never depends on it.
    """

    def __init__(self, limit: int, slowness: float, *, split_batches: bool = False) -> None:
        self._limit = min(limit, _MAX_BATCH_SIZE)  # a batch cannot exceed the inbox's capacity
        self._wait_scale = slowness
        # If True, split callers into two batches, so that one gets its results while the other is
        # in flight.
        self._split_batches = split_batches
        self._in_flight = 0  # requests dispatched but not yet completed
        self._expected_arrivals = (
            0  # requests expected once every completed caller has sent its next one
        )
        self.target_size = 0  # the batch size worth waiting for; any thread may read it
        self._wait_started_at: float | None = None  # when the current batch started waiting
        self._checked_at: float | None = None  # time of the first check after the latest results
        self._queued_at_check = 0  # number of requests that were queued at `_checked_at`
        self._waits_to_skip = 0  # remaining batches to dispatch without waiting
        self._skip_backoff = (
            0  # batches skipped after the last useless wait; a useful wait halves it
        )

    def record_dispatched(self, count: int) -> None:
        """Record that a batch of `count` requests was dispatched."""
        self._in_flight += count
        self._expected_arrivals = 0
        self._update_target_size()
        self._wait_started_at = self._checked_at = None
        self._waits_to_skip = max(0, self._waits_to_skip - 1)

    def record_completed(self, count: int, waiting: int) -> None:
        """Record that `count` requests completed while `waiting` others were queued."""
        self._in_flight = max(0, self._in_flight - count)
        self._expected_arrivals = max(self._expected_arrivals, waiting) + count
        self._update_target_size()
        self._checked_at = None

    def _update_target_size(self) -> None:
        callers = max(self._expected_arrivals, self._in_flight)
        if self._split_batches and not self._in_flight and callers >= _MIN_SPLIT_SIZE:
            callers //= 2
        self.target_size = min(callers, self._limit)

    def dispatch_time(self, waiting: int, now: float) -> float:
        """Return when to dispatch the `waiting` queued requests; `now` for no delay."""
        expected = self.target_size
        if self._waits_to_skip or (waiting >= expected and self._wait_started_at is None):
            return now
        at = self._deadline(waiting, now)
        if waiting < expected and now < at:
            return at
        was_useful = waiting >= _USEFUL_WAIT_FRACTION * expected
        if was_useful:
            self._skip_backoff //= 2
        else:
            self._waits_to_skip = self._skip_backoff = min(
                2 * self._skip_backoff + 1, _MAX_SKIPPED_WAITS
            )
        return now

    def _deadline(self, waiting: int, now: float) -> float:
        if self._wait_started_at is None:
            self._wait_started_at = now
        if waiting < self._in_flight:
            return self._wait_started_at + _MAX_WAIT
        missing = self._expected_arrivals - waiting
        base_wait, caller_wait = (
            self._wait_scale * _BASE_WAIT,
            self._wait_scale * _WAIT_PER_CALLER * missing,
        )
        if self._checked_at is None:
            self._checked_at, self._queued_at_check = now, waiting
        at = self._checked_at + base_wait + caller_wait
        if now >= at and waiting - self._queued_at_check >= missing:
            # Callers return more slowly on a busy machine. At least half of those expected have
            # arrived, so extend the wait for the rest.
            self._checked_at, self._queued_at_check = now, waiting
            at = now + base_wait + caller_wait
        return min(self._wait_started_at + self._wait_scale * _MAX_WAIT, at)


def make_request_batcher(capacity: int, runtime: Runtime) -> RequestBatcher:
    """Return a request batcher for an inbox that holds up to `capacity` client requests.

    Batches are split in two only on a single core. On several cores, the threads that receive
    results and the threads that send requests would slow each other down.
    """
    return RequestBatcher(
        capacity, wakeup_delay_factor(runtime), split_batches=has_one_core(runtime)
    )
