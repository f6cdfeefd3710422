"""The schedule of an open-loop load, and the figures that follow from its outcomes.

Times are on the clock of `time.monotonic`, which all processes share.
"""

import math
import statistics
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

HOSTS = ("n1", "n2", "n3")
CALM_FACTOR = 0.5  # the load before and after the peak, as a multiple of the capacity
NORMAL_SECONDS = 2.0  # for how long the latency must stay normal
_NORMAL_FACTOR = 5  # a normal latency is at most this multiple of the median before the peak,
_MIN_NORMAL_LIMIT = 0.25  # or at most this many seconds


class Phase(NamedTuple):
    """A period in which requests are due at even intervals."""

    start: float
    end: float
    rate: float  # requests a second, on all hosts together

    def due_times(self) -> list[float]:
        count = math.ceil((self.end - self.start) * self.rate)
        return [self.start + number / self.rate for number in range(count)]


class Schedule(NamedTuple):
    """The phases of a load. The hosts take turns with its requests."""

    before: Phase
    peak: Phase
    after: Phase

    def due_times(self) -> list[float]:
        """Return when each request is due. A request's number is its place in this list."""
        return [due for phase in self for due in phase.due_times()]


class Failure(NamedTuple):
    """A failed attempt."""

    error: str  # the name of its class
    is_unknown: bool  # True if the command may have taken effect


class Outcome(NamedTuple):
    """The end of a request, after all of its attempts."""

    number: int
    began: float
    ended: float
    is_success: bool
    failures: tuple[Failure, ...] = ()


class History:
    """The outcomes that the callers have reported so far."""

    def __init__(self, schedule: Schedule) -> None:
        self.peak = schedule.peak
        self._due = schedule.due_times()
        first = len(schedule.before.due_times())
        self._peak_numbers = range(first, first + len(self.peak.due_times()))
        self._outcomes: dict[int, Outcome] = {}

    def add(self, outcomes: Iterable[Outcome]) -> None:
        self._outcomes |= {each.number: each for each in outcomes}

    def successes(self, start: float, end: float) -> list[int]:
        """Return, for each host, the number of requests that succeeded between these times."""
        counts = [0] * len(HOSTS)
        for each in self._outcomes.values():
            if each.is_success and start <= each.ended < end:
                counts[each.number % len(HOSTS)] += 1
        return counts

    def open_peak_requests(self) -> int:
        """Return the number of the peak's requests that have not ended."""
        return len(self._peak_numbers) - len(self._ended(self._peak_numbers))

    def peak_failures(self) -> Counter[Failure]:
        """Count the failed attempts of the peak's requests, whenever they ended."""
        return Counter(i for each in self._ended(self._peak_numbers) for i in each.failures)

    def start_delay(self) -> float:
        """Return the 99th percentile of the seconds by which the peak's requests began late."""
        delays = sorted(i.began - self._due[i.number] for i in self._ended(self._peak_numbers))
        return delays[len(delays) * 99 // 100] if delays else math.inf

    def normal_limit(self) -> float:
        """Return the highest latency that counts as normal."""
        before = self._ended(range(self._peak_numbers.start))
        latencies = [self._latency(each) for each in before if each.is_success]
        return max(_MIN_NORMAL_LIMIT, _NORMAL_FACTOR * statistics.median(latencies or [0.0]))

    def recovery_seconds(self) -> float | None:
        """Return how long after the peak the latency became normal, or None if it has not yet."""
        limit, normal_since = self.normal_limit(), None
        for number in range(self._peak_numbers.stop, len(self._due)):
            each = self._outcomes.get(number)
            if each is None or each.failures or self._latency(each) > limit:
                normal_since = None
            elif normal_since is None:
                normal_since = self._due[number]
            elif self._due[number] - normal_since >= NORMAL_SECONDS:
                return normal_since - self.peak.end
        return None

    def _ended(self, numbers: range) -> list[Outcome]:
        return [self._outcomes[number] for number in numbers if number in self._outcomes]

    def _latency(self, outcome: Outcome) -> float:
        # Measured from the due time, so that a caller which falls behind hides no delay.
        return outcome.ended - self._due[outcome.number]
