"""Request batching: decides how long client requests wait in the leader's inbox for others.

A message or a disk write takes almost as long for one command as for sixty, and one heartbeat round
confirms any number of reads. Callers that get their results together tend to send their next
requests together. So the first request waits for the others. A small batch also waits while a
larger one is in flight. If rounds cannot overlap, it also waits for one of the same size, because
the two would otherwise take turns forever, and each call would last two rounds.

Callers that do other work between requests do not send the next one promptly. So if a wait collects
too few requests, the next few batches are sent without waiting.
"""

from raft.runtime import Runtime, has_one_core, wakeup_delay_factor

# The following waits are in seconds, and assume that threads wake instantly, as in a simulation.
# For real threads, they are multiplied by `wakeup_delay_factor`.
_BASE_WAIT = 0.0003  # time allowed for callers to send a new request after getting a result
_WAIT_PER_CALLER = 0.00003  # extra time per expected caller, since Python runs one thread at a time
_MAX_WAIT = 0.005  # longest time that a request waits for others

# The most requests to wait for. Larger batches barely reduce the cost per request.
_MAX_BATCH_SIZE = 256
# A batch is split in two only if it has this many requests. In a smaller batch, each half would
# cost almost as much as the whole.
_MIN_SPLIT_SIZE = 64
# Waiting for more requests was worthwhile if this fraction of the expected ones arrived.
_USEFUL_WAIT_FRACTION = 0.75
# When waiting for more requests repeatedly fails to pay off, a growing number of batches is sent
# without waiting. This is the upper limit of that number.
_MAX_SKIPPED_WAITS = 255


class RequestBatcher:
    """Predicts how many client requests are about to arrive, and delays a batch to include them.

    Only the holder of the role lock may call its methods. The batcher affects only when requests
    are dispatched, within a bounded delay; correctness never depends on it.
    """

    def __init__(
        self,
        limit: int,
        slowness: float,
        *,
        split_batches: bool = False,
        rounds_overlap: bool = True,
    ) -> None:
        self._limit = min(limit, _MAX_BATCH_SIZE)  # a batch cannot exceed the inbox's capacity
        self._wait_scale = slowness
        # If True, split callers into two batches, so that one gets its results while the other is
        # in flight.
        self._split_batches = split_batches
        self._rounds_overlap = rounds_overlap
        # The longest wait for the requests in flight.
        self._round_wait = _MAX_WAIT if rounds_overlap else slowness * _MAX_WAIT
        self._in_flight = 0  # requests dispatched but not yet completed
        self._size_to_overlap = 0  # a smaller batch waits for the requests in flight
        # How many requests will be queued once every caller that got a result has sent a new one.
        self._expected_arrivals = 0
        self.target_size = 0  # the batch size worth waiting for; any thread may read it
        self._wait_started_at: float | None = None  # when the current batch started waiting
        # When the queue was first examined after the latest requests completed.
        self._checked_at: float | None = None
        self._queued_at_check = 0  # number of requests that were queued at `_checked_at`
        self._waits_to_skip = 0  # remaining batches to dispatch without waiting
        # How many batches were sent without waiting after the last wait that collected too few
        # requests. Each wait that collects enough halves this number.
        self._skip_backoff = 0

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
        in_flight = self._in_flight
        merges_halves = not self._rounds_overlap and 1 < in_flight < _MIN_SPLIT_SIZE // 2
        self._size_to_overlap = in_flight + 1 if merges_halves else in_flight
        callers = max(self._expected_arrivals, self._size_to_overlap)
        if self._split_batches and not in_flight and callers >= _MIN_SPLIT_SIZE:
            callers //= 2
        self.target_size = min(callers, self._limit)

    def dispatch_time(self, waiting: int, now: float) -> float:
        """Return the time at which to dispatch the queued requests, or `now` for no delay.

        `waiting` is the number of queued requests.
        """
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
        if waiting < self._size_to_overlap:
            return self._wait_started_at + self._round_wait
        missing = self._expected_arrivals - waiting
        base_wait, caller_wait = (
            self._wait_scale * _BASE_WAIT,
            self._wait_scale * _WAIT_PER_CALLER * missing,
        )
        if self._checked_at is None:
            self._checked_at, self._queued_at_check = now, waiting
        at = self._checked_at + base_wait + caller_wait
        if now >= at and waiting - self._queued_at_check >= missing:
            # On a busy machine, callers take longer to send their next request. At least half of
            # the expected requests have arrived, so extend the wait for the rest.
            self._checked_at, self._queued_at_check = now, waiting
            at = now + base_wait + caller_wait
        return min(self._wait_started_at + self._wait_scale * _MAX_WAIT, at)


def make_request_batcher(
    capacity: int, runtime: Runtime, *, rounds_overlap: bool = True
) -> RequestBatcher:
    """Return a request batcher for an inbox that holds up to `capacity` client requests.

    Batches are split in two only on a single core. On several cores, the threads that receive
    results and the threads that send requests would slow each other down.
    """
    return RequestBatcher(
        capacity,
        wakeup_delay_factor(runtime),
        split_batches=has_one_core(runtime),
        rounds_overlap=rounds_overlap,
    )
