"""The order in which commands leave the leader's line. It needs no thread and no clock.

Queries wait for a busy state machine in the same order (`query_line.py`).

The oldest goes first, so callers finish in the order and at the times of an unlimited log. Commands
of one host with similar timeouts form a *lane*, and two rules change the order:

- Lanes that are running out of time take turns with the oldest, so a flood cannot starve the other
  callers. An import only takes turns too, because it is always the oldest.
- While a lane's first command would probably be late, its last goes instead. An overload would
  otherwise serve each command just as its caller gives up. The lane keeps its place among the
  others, or a pool of workers that has once been late would stay so. A quiet lane beside a flood
  keeps its order for as long as possible, because its turns are enough for all its commands.

No order is remembered, so the line is normal again as soon as it is short.
"""

import math
from bisect import insort
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter

from raft.engine.overload.window import SAFETY_FACTOR
from raft.types import ServerID

_TRUSTED_SHARE = 0.18  # of a timeout; until one has expired, no estimate counts for more
_URGENT_SHARE = 0.1  # of its timeout; a command with less time to spare is urgent
_QUIET_SHARE = 0.1  # of the longest lane; a shorter one has not caused the overload
# The share of its timeout for which a command waits at most while the state machine does not work.
_MAX_IDLE_SHARE = 0.15
# The seconds for which a caller without a deadline is assumed to wait, because it may pass a
# timeout to `result`. This can only let a command into the log earlier.
_ASSUMED_TIMEOUT = 5.0
# While the line sheds load, a command is refused at most this long before it expires, so that a
# long timeout is not cut short by much.
_MAX_EARLY_SECONDS = 0.2
_IMPORT_SIZE = 256  # so many commands without a deadline come from a loop, and not from threads
_MIN_TIMEOUT = 0.001  # seconds; shorter timeouts share a lane, and nothing is timed more precisely


@dataclass(slots=True)
class Waiting[T]:
    """A command in the line."""

    command: T
    arrived_at: float
    expires_at: float
    idle_at_arrival: float  # see `Window.idle_seconds`
    is_barrier: bool = False  # it may not pass an earlier command of its host

    def timeout(self) -> float:
        """Return the seconds for which the command may wait in all."""
        return self.expires_at - self.arrived_at


class WaitingLine[T]:
    """Arguments named `needed` are the expected seconds from appending a command to its result."""

    def __init__(self) -> None:
        # Each lane is sorted by deadline and is never empty. The last has had the latest turn.
        self._lanes: dict[tuple[ServerID, float], deque[Waiting[T]]] = {}
        self.count = 0
        self.is_shedding = False  # True if a caller has really timed out lately

    def add(self, host: ServerID, waiting: Waiting[T]) -> None:
        """Add a command of a host."""
        magnitude = round(math.log2(max(waiting.timeout(), _MIN_TIMEOUT)), 0)
        lane = self._lanes.setdefault((host, magnitude), deque())
        if lane and lane[-1].expires_at > waiting.expires_at:
            insort(lane, waiting, key=attrgetter("expires_at"))
        else:
            lane.append(waiting)
        self.count += 1

    def has_host(self, host: ServerID) -> bool:
        """Return True if a command of this host waits."""
        return any(each == host for each, _ in self._lanes)

    def _deadline(self, waiting: Waiting[T]) -> float:
        """While shedding, refuse a little early, so that even a busy host hears of it in time."""
        if not self.is_shedding:
            return waiting.expires_at
        return waiting.expires_at - min(_MAX_EARLY_SECONDS, _URGENT_SHARE * waiting.timeout())

    def take_expired(self, now: float) -> list[T]:
        """Remove and return the commands whose deadline has passed."""
        expired = []
        for key, lane in list(self._lanes.items()):
            while lane and self._deadline(lane[0]) <= now:
                expired.append(self._remove(key, 0))
        return expired

    def take_next(self, now: float, needed: float) -> T | None:
        """Remove and return the command whose turn it is, or None if none should be appended."""
        lanes = {}
        for key, lane in self._lanes.items():
            is_late = self.is_shedding and lane[-1].expires_at < now + needed
            is_blocked = lane[0].is_barrier and self._has_earlier(key, lane[0])
            if not (is_late or is_blocked):
                lanes[key] = lane[0]
        imports = [key for key in lanes if _is_import(self._lanes[key])]
        others = [first for key, first in lanes.items() if key not in imports]
        oldest = min(others, key=attrgetter("arrived_at"), default=None)
        for key, first in lanes.items():
            trusted = math.inf if self.is_shedding else _TRUSTED_SHARE * first.timeout()
            spare = self._deadline(first) - now - min(SAFETY_FACTOR * needed, trusted)
            if first is oldest or key in imports or spare < _URGENT_SHARE * first.timeout():
                self._lanes[key] = self._lanes.pop(key)
                may_be_in_time = first.expires_at > now + needed
                keeps_order = spare >= 0.0 or (may_be_in_time and self._is_quiet(key))
                return self._remove(key, 0 if keeps_order else -1)
        return None

    def _is_quiet(self, key: tuple[ServerID, float]) -> bool:
        return len(self._lanes[key]) < _QUIET_SHARE * max(map(len, self._lanes.values()))

    def _has_earlier(self, own_key: tuple[ServerID, float], barrier: Waiting[T]) -> bool:
        others = [
            lane for key, lane in self._lanes.items() if key[0] == own_key[0] and key != own_key
        ]
        return any(each.arrived_at <= barrier.arrived_at for lane in others for each in lane)

    def take_delayed(self, now: float, needed: float, idle: float) -> T | None:
        """Remove and return a command that has lost too much time to an idle state machine.

        The window is only an estimate, and must not be the reason for the first timeout.
        """
        for key, lane in self._lanes.items():
            left = _ASSUMED_TIMEOUT if key[1] == math.inf else lane[0].expires_at - now
            if self._idle_allowance(lane, idle) <= 0.0 and left > needed:
                return self._remove(key, 0)
        return None

    def next_event(self, now: float, idle: float) -> float:
        """Return the earliest time at which a command can expire or count as delayed."""
        moment = math.inf
        for lane in self._lanes.values():
            # An early refusal may be a little later, so that many share one wake-up.
            deadline = self._deadline(lane[0])
            moment = min(moment, deadline + (lane[0].expires_at - deadline) / 2)
            if (allowance := self._idle_allowance(lane, idle)) > 0.0:
                moment = min(moment, now + max(allowance, _MIN_TIMEOUT))
        return moment

    def _idle_allowance(self, lane: deque[Waiting[T]], idle: float) -> float:
        """Return for how much longer a lane's first command may wait for an idle state machine."""
        first = lane[0]
        if self.is_shedding or first.is_barrier or _is_import(lane):
            return math.inf
        timeout = _ASSUMED_TIMEOUT if first.expires_at == math.inf else first.timeout()
        return _MAX_IDLE_SHARE * timeout - (idle - first.idle_at_arrival)

    def take_all(self, is_wanted: Callable[[Waiting[T]], bool] = bool) -> list[T]:
        """Remove and return the wanted commands. `is_wanted` sees all, in the order of arrival."""
        lanes, self._lanes, self.count = self._lanes, {}, 0
        everyone = [(host, each) for (host, _), lane in lanes.items() for each in lane]
        # A barrier comes after the commands that arrived with it.
        everyone.sort(key=lambda each: (each[1].arrived_at, each[1].expires_at))
        taken = []
        for host, waiting in everyone:
            if is_wanted(waiting):
                taken.append(waiting.command)
            else:
                self.add(host, waiting)
        return taken

    def _remove(self, key: tuple[ServerID, float], end: int) -> T:
        lane = self._lanes[key]
        waiting = lane.pop() if end else lane.popleft()
        self.count -= 1
        if not lane:
            del self._lanes[key]
        return waiting.command


def _is_import[T](lane: deque[Waiting[T]]) -> bool:
    return len(lane) > _IMPORT_SIZE and lane[0].expires_at == math.inf
