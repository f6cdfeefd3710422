"""When requests of clients leave the inbox: at once, or with others that will soon be there.

A message and a write to the disk take nearly as long for one command as for sixty, and a heartbeat
confirms any number of reads. Threads that are answered together mostly come back together, each
with its next request. So the first waits for the others, and a few wait while more have no answer
yet. Callers that do something else in between do not come back at once. Where a wait was in vain,
requests leave without one for a while.
"""

from __future__ import annotations

from raft.runtime import Runtime, has_one_core, slowness

# Seconds where threads run as soon as they are woken, as in simulations; see `runtime.slowness`.
_MOMENT = 0.0003  # until callers come back who are answered
_EACH = 0.00003  # more for each of them: Python runs one after the other
_LONGEST = 0.005  # that a request ever waits for others

_ENOUGH = 256  # requests: a larger group is hardly cheaper for each of them
_WORTH_HALVING = 64  # requests: halves of fewer take nearly as long as the whole
_MOST = 0.75  # of those who were expected: if so many have come, the wait was worth it
_MOST_HASTY = 255  # groups that leave at once after waits in vain


class Crowd:
    """The callers of one leader, as far as they come back soon. Changed by who has the turn.

    Law: it decides when requests leave, within `_LONGEST`. Nothing else depends on it.
    """

    def __init__(self, limit: int, slowness: float, *, halves: bool = False) -> None:
        self._limit = min(limit, _ENOUGH)  # the inbox holds no more
        self._slowness = slowness
        self._halves = halves  # callers go in two groups: one is answered while the other waits
        self._unanswered = 0  # requests that have left
        self._returning = 0  # requests there will be once all are back who were answered
        self.expected = 0  # for how many requests it is worth to wait; any thread looks
        self._began: float | None = None  # since when requests wait for others
        self._answered_at: float | None = None  # the first look after the latest answers
        self._came = 0  # requests that waited at that look
        self._hasty = 0  # groups that are still to leave at once
        self._penalty = 0  # how many were to, after the latest wait in vain

    def left(self, count: int) -> None:
        """Note that a group has left."""
        self._unanswered += count
        self._returning = 0
        self._expect()
        self._began = self._answered_at = None
        self._hasty = max(0, self._hasty - 1)

    def answered(self, count: int, waiting: int) -> None:
        """Note that callers get their answers, while so many requests wait."""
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
        """Return until when so many requests wait for others."""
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
            # On a busy machine they take longer. Most have come, so the others will, too.
            self._answered_at, self._came = now, waiting
            at = now + moment + each
        return min(self._began + self._slowness * _LONGEST, at)


def make_crowd(room: int, runtime: Runtime) -> Crowd:
    """Return the crowd of an inbox that has room for so many requests.

    On several cores, threads that get answers and threads that send would disturb each other.
    """
    return Crowd(room, slowness(runtime), halves=has_one_core(runtime))
