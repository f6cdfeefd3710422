"""Request batching: decides how long client requests wait in the leader's inbox for others.

A message or a disk write takes almost as long for one command as for sixty, and one heartbeat round
confirms any number of reads. Callers that get their results together tend to send their next
requests together. So the first request waits for the others, and a small batch also waits while a
larger one is in flight.

Callers that do other work between requests do not return promptly. After a wait that gained too
little, the next few batches are sent without waiting.
"""

from __future__ import annotations

from raft.runtime import Runtime, has_one_core, slowness

# Wait times in seconds, for a runtime whose threads wake instantly, such as a simulation.
# `runtime.slowness` gives the factor for real threads.
_MOMENT = 0.0003  # base time for callers to send their next request after a result
_EACH = 0.00003  # extra time per expected caller, since Python runs one thread at a time
_LONGEST = 0.005  # longest time that a request waits for others

_ENOUGH = 256  # requests; larger batches barely reduce the cost per request
_WORTH_HALVING = 64  # requests; for smaller batches, each half costs almost as much as the whole
_MOST = 0.75  # a wait counts as useful if this fraction of the expected requests arrived
_MOST_HASTY = 255  # most batches that skip the wait after repeated useless waits


class Crowd:
    """Predicts how many client requests are about to arrive, and delays a batch to include them.

    Only the holder of the role lock may call its methods. The batcher affects only when requests
    are dispatched, within a bounded delay; correctness never depends on it.
    """

    def __init__(self, limit: int, slowness: float, *, halves: bool = False) -> None:
        self._limit = min(limit, _ENOUGH)  # a batch cannot exceed the inbox's capacity
        self._slowness = slowness
        # If True, split callers into two batches, so that one gets its results while the other is
        # in flight.
        self._halves = halves
        self._unanswered = 0  # requests dispatched but not yet completed
        self._returning = 0  # requests expected once every completed caller has sent its next one
        self.expected = 0  # the batch size worth waiting for; any thread may read it
        self._began: float | None = None  # when the current batch started waiting
        self._answered_at: float | None = None  # time of the first check after the latest results
        self._came = 0  # number of requests that were queued at `_answered_at`
        self._hasty = 0  # remaining batches to dispatch without waiting
        self._penalty = 0  # batches skipped after the last useless wait; a useful wait halves it

    def left(self, count: int) -> None:
        """Record that a batch of `count` requests was dispatched."""
        self._unanswered += count
        self._returning = 0
        self._expect()
        self._began = self._answered_at = None
        self._hasty = max(0, self._hasty - 1)

    def answered(self, count: int, waiting: int) -> None:
        """Record that `count` requests completed while `waiting` others were queued."""
        self._unanswered = max(0, self._unanswered - count)
        self._returning = max(self._returning, waiting) + count
        self._expect()
        self._answered_at = None

    def _expect(self) -> None:
        callers = max(self._returning, self._unanswered)
        if self._halves and not self._unanswered and callers >= _WORTH_HALVING:
            callers //= 2
        self.expected = min(callers, self._limit)

    def leaves_at(self, waiting: int, now: float) -> float:
        """Return when to dispatch the `waiting` queued requests; `now` for no delay."""
        expected = self.expected
        if self._hasty or (waiting >= expected and self._began is None):
            return now
        at = self._deadline(waiting, now)
        if waiting < expected and now < at:
            return at
        is_worth_it = waiting >= _MOST * expected
        if is_worth_it:
            self._penalty //= 2
        else:
            self._hasty = self._penalty = min(2 * self._penalty + 1, _MOST_HASTY)
        return now

    def _deadline(self, waiting: int, now: float) -> float:
        if self._began is None:
            self._began = now
        if waiting < self._unanswered:
            return self._began + _LONGEST
        missing = self._returning - waiting
        moment, each = self._slowness * _MOMENT, self._slowness * _EACH * missing
        if self._answered_at is None:
            self._answered_at, self._came = now, waiting
        at = self._answered_at + moment + each
        if now >= at and waiting - self._came >= missing:
            # Callers return more slowly on a busy machine. At least half of those expected have
            # arrived, so extend the wait for the rest.
            self._answered_at, self._came = now, waiting
            at = now + moment + each
        return min(self._began + self._slowness * _LONGEST, at)


def make_crowd(room: int, runtime: Runtime) -> Crowd:
    """Return a request batcher for an inbox that holds up to `room` client requests.

    Batches are split in two only on a single core. On several cores, the threads that receive
    results and the threads that send requests would slow each other down.
    """
    return Crowd(room, slowness(runtime), halves=has_one_core(runtime))
