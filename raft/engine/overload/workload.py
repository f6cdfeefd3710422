"""Measures where the FSM thread's time goes, and notes the requests that it could not serve."""

import math
from typing import Literal, NamedTuple

from raft.consensus.context import NodeContext
from raft.metrics import count_later

type Work = Literal["commands", "queries"]

_WINDOW_SECONDS = 5.0  # the time constant of `busy_share`
_NEGLIGIBLE_SECONDS = 0.005  # of work, which are added up before they change that share
_DECAY_PER_QUERY = 0.9  # the estimate falls slowly, so one quick query cannot hide slow ones
# The names come from the callers' queries, so their memory needs a limit.
_MAX_QUERY_NAMES, _MAX_NAME_BYTES = 1024, 80
_SHEDDING_SECONDS = 10.0  # how long shedding lasts after the last request has timed out


class ApplyProgress(NamedTuple):
    """How far a state machine has got, and the size and cost of its `Window`."""

    applied_index: int = 0
    size: float = 0.0
    cost: float = 0.0


class Workload:
    """The FSM thread records its work. Any thread may call the other methods."""

    def __init__(self, context: NodeContext) -> None:
        self._now, self._metrics = context.runtime.monotonic, context.metrics
        # The share of the time that each kind of work took, and when that was measured.
        self._shares: dict[Work, tuple[float, float]] = {}
        self._unrecorded: dict[Work, float] = {"commands": 0.0, "queries": 0.0}
        self._shed_at: dict[Work, float] = {}
        self._timed_out_at = -math.inf
        self._query_seconds: dict[bytes, float] = {}  # by name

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

    def record_timeout(self) -> None:
        """Record that a command has really missed its deadline, in the log or before."""
        self._timed_out_at = self._now()

    def shedding_seconds(self) -> float:
        """Return for how much longer the node sheds commands because of a timeout, or 0.

        Only then may an estimate keep a command out of the log until it fails.
        """
        return max(0.0, self._timed_out_at + _SHEDDING_SECONDS - self._now())

    def busy_share(self, work: Work) -> float:
        """Return the share of the last few seconds that the thread has spent on `work`."""
        share, measured_at = self._shares.get(work, (0.0, -math.inf))
        return share * math.exp((measured_at - self._now()) / _WINDOW_SECONDS)

    def recently_shed(self) -> list[Work]:
        """Return the kinds of requests that have lately timed out before their turn."""
        since = self._now() - _SHEDDING_SECONDS
        return sorted(work for work, at in self._shed_at.copy().items() if at > since)


def _name_of(question: bytes) -> bytes:
    """Return the first word of a question, which for a dataclass names the method."""
    return question[:_MAX_NAME_BYTES].partition(b" ")[0]
