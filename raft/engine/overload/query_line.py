"""Lets the application's queries wait for a busy state machine, in the order of `line.py`.

The oldest goes first until a query has really timed out here. For one more timeout, the newest then
goes instead of one that would probably be late. No estimate refuses a query.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from raft.engine.overload.line import Waiting, WaitingLine
from raft.futures import Future
from raft.runtime import Runtime
from raft.util.lockfree import drain

_LOCAL_HOST = ""  # only their timeouts put queries into different lanes
_DECAY_PER_QUERY = 0.9  # the estimate falls slowly, so one quick query cannot hide slow ones


class Query(NamedTuple):
    """A waiting query. Its caller fails `future` with a `TimeoutError` when it gives up."""

    question: bytes
    future: Future[Any]
    timeout: float  # infinite if the caller waits without a limit


class QueryLine:
    """Any thread or signal handler may add queries, and the FSM thread takes them."""

    def __init__(self, runtime: Runtime, on_timeout: Callable[[], None]) -> None:
        self._now, self._on_timeout = runtime.monotonic, on_timeout
        self._arrivals: deque[Waiting[Query]] = deque()  # needs no lock
        self._lock = runtime.lock()  # guards `_line`, which a stopping node drains
        self._line = WaitingLine[Query]()
        self._cost = 0.0  # the seconds that a query may take
        self._shedding_until, self._missed_timeout = -math.inf, 0.0

    def __len__(self) -> int:
        return len(self._arrivals) + self._line.count

    def add(self, query: Query) -> None:
        """Add a query whose timeout begins now."""
        now = self._now()
        self._arrivals.append(Waiting(query, now, now + query.timeout, 0.0))

    def record_duration(self, seconds: float) -> None:
        """Record how long a query has taken."""
        self._cost = max(seconds, _DECAY_PER_QUERY * self._cost)

    def missed_timeout(self) -> float:
        """Return the timeout that a query has missed here less than that long ago, or else 0."""
        return self._missed_timeout if self._now() < self._shedding_until else 0.0

    def take(self, may_start: Callable[[], bool]) -> Query | None:
        """Remove and return the query whose turn it is, unless `may_start` returns False.

        `may_start` is asked after that query has arrived.
        """
        while self and may_start():
            with self._lock:
                query, expired = self._take_next(may_start)
            for each in expired:
                self._discard(each)
            if query is not None and not query.future.done():
                return query
            if query is not None:
                self._discard(query)
        return None

    def _take_next(self, may_start: Callable[[], bool]) -> tuple[Query | None, list[Query]]:
        now, arrivals, line = self._now(), self._arrivals, self._line
        if arrivals and not line.count and self._shedding_until < now < arrivals[0].expires_at:
            return arrivals.popleft().command, []  # the usual case needs no lanes
        while arrivals:
            line.add(_LOCAL_HOST, arrivals.popleft())
        expired = line.take_expired(now)
        needed = self._cost if expired or now < self._shedding_until else 0.0
        return line.take_next(now, needed) if may_start() else None, expired

    def drain(self) -> list[Query]:
        """Remove and return all queries, oldest first. Thread-safe."""
        with self._lock:
            return [*self._line.take_all(), *(each.command for each in drain(self._arrivals))]

    def _discard(self, query: Query) -> None:
        future = query.future
        is_timeout = not future.done() or isinstance(future.exception(0), TimeoutError)
        if is_timeout and query.timeout < math.inf:
            self._on_timeout()
            if (until := self._now() + query.timeout) > self._shedding_until:
                self._shedding_until, self._missed_timeout = until, query.timeout
