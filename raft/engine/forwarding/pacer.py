"""Holds a call on its own node while the state machine could not apply it in time.

An appended command must be applied, even if its caller has long given up. A held call can still be
withdrawn, so its timeout has no effect and costs nothing. The estimate only decides when a call is
sent. It never fails one.

The nodes do not coordinate, so a held call loses its place to those of other hosts. A call that
would be in time is therefore held only once others have timed out, or to save a lock. Even then, a
node may fill its own share of the backlog, because `apply` and earlier versions are not paced.

A voter that applies more slowly than the others would fall ever further behind in an overload, and
serve nobody. So heartbeats carry its backlog, and the other overloaded nodes leave it time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from raft.engine.context import NodeContext
from raft.engine.fsm.versions import is_library_command
from raft.engine.fsm.workload import Workload
from raft.engine.waiting_line import Waiting, WaitingLine
from raft.futures import Future
from raft.runtime import Deadline
from raft.types import ServerID

OVERLOADED = (
    "the state machine is too busy to apply the command in time, so it was not sent. `raft doctor`"
    " says what takes the time"
)

# While calls are held, the backlog is checked about once for each entry, within these seconds.
_MIN_POLL_INTERVAL, _MAX_POLL_INTERVAL = 0.01, 0.05
_NEGLIGIBLE_WAIT = 0.05  # seconds; no rule holds a call behind so short a backlog
_USABLE_TIME = 0.9  # of a call's remaining time; the rest covers errors of the estimate
_USABLE_TIME_WHEN_SHEDDING = 0.5
# The seconds of work that calls may then put into the log, and the same while nothing commits. A
# short backlog makes the cluster quick again as soon as the peak ends.
_MAX_BACKLOG_WHEN_SHEDDING, _MAX_UNCOMMITTED_WHEN_SHEDDING = 0.25, 2.0
_MAX_BACKLOG_PER_TTL = 0.4  # a lock must outlast the waits of two renewals
# A node waits for a voter whose backlog exceeds its own by seconds in this range, but keeps working
# for a share of the time. So a voter that is much slower costs the others little, and not for long.
_MIN_PEER_LAG, _MAX_PEER_LAG, _MIN_BUSY_SHARE = 0.25, 15.0, 0.6
_SATURATED_TIMEOUTS = 3  # for which a node counts as overloaded after it has had a long backlog

_Send: TypeAlias = Callable[[], bool]  # returns False if the caller has given up


class Backlog(NamedTuple):
    """The facts about a node's unapplied entries that decide how many more it may add."""

    last_index: int
    servers: int
    is_idle: bool  # none of the entries is committed yet
    shortest_ttl: float  # of the locks that are held, or infinity
    is_voter: bool


class CallPacer:
    """Thread-safe and lock-free. Only the forwarder thread calls `send_due`."""

    def __init__(
        self,
        context: NodeContext,
        workload: Workload,
        unapplied: Callable[[], int],
        backlog: Callable[[], Backlog],
        wake: Callable[[], None],
    ) -> None:
        """`unapplied` returns the number of entries that a new call would wait for."""
        self._now, self._config = context.runtime.monotonic, context.config
        self._workload, self._wake = workload, wake
        self._unapplied, self._backlog = unapplied, backlog
        self._held = WaitingLine[_Send](context.runtime, partial(workload.record_shed, "commands"))
        self._in_flight: set[object] = set()  # the futures of the calls that were let through
        self._expected_index = 0  # where the log will end once those calls are in it
        self._peer_backlogs: dict[ServerID, tuple[int, float]] = {}  # each with its expiry
        self._saturated_until = -math.inf
        self._is_polling = False  # True while `send_due` will be called again without a wake-up
        self._is_stopped = False

    def hold(self, command: bytes, future: Future[Any], deadline: Deadline, send: _Send) -> bool:
        """Return False if a call may be sent now. Otherwise call `send` when it is its turn.

        Either way, the caller must complete `future` and then call `finish`. This library's own
        commands are cheap, and a late one may lose a lock, so they are never held.
        """
        left = deadline.remaining()
        if left is None or is_library_command(command):
            return False
        self._held.note_timeout(left)
        if not self._held and (self._is_calm(left) or self._reserve(left, waited=0.0)):
            self._in_flight.add(future)
            return False
        self._held.add(send, future, left)
        if not self._is_polling:
            self._wake()
        if self._is_stopped:
            self.stop()
        return True

    def finish(self, future: object) -> None:
        """Stop counting a call that has ended."""
        self._in_flight.discard(future)

    def has_calls(self) -> bool:
        """Return True if a caller with a deadline waits for this node's state machine."""
        return bool(self._in_flight or self._held)

    def usual_timeout(self) -> float:
        """Return how long this node's callers usually wait, or infinity before the first call."""
        return self._held.usual_timeout or math.inf

    def reported_backlog(self) -> int:
        """Return the backlog for a heartbeat or its response: 0 unless a voter sheds calls."""
        if not (self._held and self._held.is_shedding()):
            return 0
        # Waiting would not help a state machine that hangs, or is busy with other work.
        is_applying = self._workload.busy_share("commands") > _MIN_BUSY_SHARE
        return self._unapplied() if is_applying and self._backlog().is_voter else 0

    def note_peer_backlog(self, server_id: ServerID, entries: int) -> None:
        """Record what a follower reports, or the longest backlog that the leader knows of."""
        if entries:
            self._peer_backlogs[server_id] = entries, self._now() + self._config.heartbeat_timeout
        else:
            self._peer_backlogs.pop(server_id, None)

    def peer_backlog(self) -> int:
        """Return the longest backlog that has lately been reported."""
        if not self._peer_backlogs:
            return 0
        reports = self._peer_backlogs.copy().values()
        return max((entries for entries, until in reports if self._now() < until), default=0)

    def send_due(self) -> float | None:
        """Send the calls whose turn has come. Return the seconds until the next look, if any."""
        self._is_polling = False
        if not self._held:
            return None
        entries = self._unapplied() + len(self._held)
        self._held.try_without_shedding(self._workload.seconds_for(entries) / _USABLE_TIME)
        # Calls that are sent together may overtake each other, so all must end by the earliest.
        earliest_end = math.inf
        while call := self._held.take(partial(self._is_due, earliest_end)):
            self._send(call)
            earliest_end = min(earliest_end, call.arrived_at + call.timeout)
        if not self._held:
            return None
        self._is_polling = True
        return min(max(_MIN_POLL_INTERVAL, self._workload.seconds_per_entry), _MAX_POLL_INTERVAL)

    def stop(self) -> None:
        """Let all calls through, so that they fail as others do on a node that has stopped."""
        self._is_stopped = True
        for call in self._held.drain():
            self._send(call)

    def _send(self, call: Waiting[_Send]) -> None:
        self._in_flight.add(call.future)
        if not call.request():
            self.finish(call.future)

    def _is_calm(self, left: float) -> bool:
        """Return True if a call would hardly wait. This is much cheaper than `_reserve`."""
        latency = self._workload.seconds_for(self._unapplied() + len(self._in_flight) + 1)
        is_quick = latency <= _NEGLIGIBLE_WAIT and latency <= _USABLE_TIME_WHEN_SHEDDING * left
        return is_quick and not self._peer_backlogs

    def _is_due(self, earliest_end: float, call: Waiting[_Send]) -> bool:
        now, end = self._now(), min(earliest_end, call.arrived_at + call.timeout)
        return self._reserve(end - now, waited=now - call.arrived_at)

    def _reserve(self, left: float, waited: float) -> bool:
        """Count a call toward the backlog and return True, if it may be sent now."""
        backlog, own = self._backlog(), len(self._in_flight)
        on_the_way = min(max(0, self._expected_index - backlog.last_index), own)
        entries = max(self._unapplied() + on_the_way, own)
        if may_send := self._may_send(backlog, entries, left, waited):
            self._expected_index = backlog.last_index + on_the_way + 1
        return may_send

    def _may_send(self, backlog: Backlog, entries: int, left: float, waited: float) -> bool:
        """Decide on a call that has waited for `waited` seconds, and can wait for `left` more."""
        own, workload = len(self._in_flight), self._workload
        wait, latency = workload.seconds_for(entries), workload.seconds_for(entries + 1)
        if wait > _USABLE_TIME_WHEN_SHEDDING * (timeout := self.usual_timeout()):
            self._saturated_until = self._now() + _SATURATED_TIMEOUTS * timeout
        # The shares add up to less than the whole, so they alone cannot keep a backlog long.
        is_below_share = not own or (own + 1) * (backlog.servers + 1) <= entries
        is_ahead = bool(self._peer_backlogs) and self._is_ahead_of_peer(entries)
        # Waiting for a peer is useless while other callers keep the backlog long.
        if is_ahead and (not is_below_share or wait <= _MAX_BACKLOG_WHEN_SHEDDING):
            return False
        if not entries:
            return True  # whatever the estimate says, because only a command can correct it
        if is_below_share:
            # A quiet host uses the margin that the busy ones leave.
            is_quiet = not waited and not self._held.is_shedding()
            return latency <= (1.0 if is_quiet else _USABLE_TIME) * left
        if wait > _MAX_BACKLOG_PER_TTL * backlog.shortest_ttl:
            return False
        if not self._held.is_shedding():
            return latency <= _USABLE_TIME * left
        max_backlog = _MAX_BACKLOG_WHEN_SHEDDING
        if backlog.is_idle:  # the disks or the network are slow, and need more entries in flight
            max_backlog = _MAX_UNCOMMITTED_WHEN_SHEDDING
        elif workload.do_batches_pay():
            max_backlog = max(max_backlog, 2 * workload.efficient_batch_seconds())
        return wait <= max_backlog and latency <= _USABLE_TIME_WHEN_SHEDDING * left

    def _is_ahead_of_peer(self, entries: int) -> bool:
        """Return True if a voter that sheds load needs time to catch up, and may have it."""
        lag = (self.peer_backlog() - entries) * self._workload.seconds_per_entry
        can_catch_up = _MIN_PEER_LAG < lag < _MAX_PEER_LAG
        is_busy = self._workload.busy_share("commands") > _MIN_BUSY_SHARE
        # A node that keeps up must not fail its calls for the sake of another. But one that has had
        # a long backlog may keep up only because the others hold their calls back.
        is_overloaded = self._now() < self._saturated_until or self._held.has_shed_lately()
        return can_catch_up and is_busy and is_overloaded
