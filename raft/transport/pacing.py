"""Pacing of large frames to the measured throughput of the link.

Data written to a socket queues up at the slowest link on the path. Heartbeats to the same peer wait
in that queue too, even though they use a separate connection. To keep the queue short, each
connection limits its unacknowledged bytes to a window.

Throughput is measured over a "flight", which ends when all the data that was in transit at its
start has been acknowledged. The window is then set to the throughput multiplied by the sum of the
round-trip time and the allowed queueing delay. It starts small and keeps growing until the link is
saturated.
"""

from __future__ import annotations

from raft.errors import RPCTimeoutError
from raft.runtime import Deadline, Runtime
from raft.transport.stream import Stream, unacknowledged

QUEUE_SECONDS = 0.125  # default for the queueing delay allowed; the node can override it
UNPACED = 4 * 1024  # writes of up to this many bytes are sent immediately, without pacing

_FIRST_WINDOW = 16 * 1024  # bytes; about the size of TCP's initial congestion window
_SMALLEST_WINDOW = 4 * 1024
_LARGEST_WINDOW = 8 * 1024 * 1024
# Maximum bytes per write. Small writes keep `acknowledged` advancing whenever data is moving.
_LARGEST_PIECE = 128 * 1024
_GROWTH = 4  # maximum factor by which the window grows in one measurement
_PART = 4  # Sending resumes once 1/N of the window is free, rather than after every acknowledgment.
_SHORTEST_WAIT = 0.001  # initial interval for polling the window, in seconds; it doubles each time
_LONGEST_WAIT = 0.016
# Lower bound on a measured duration, in seconds; faster links need no pacing.
_SHORTEST_FLIGHT = 0.0001


class Pace:
    """Limits the unacknowledged bytes of one connection to a send window.

    Owned by the sending thread, except that any thread may use `acknowledged` and `is_flying`.
    `round_trip` is the duration of the handshake, which unlike later samples includes no queueing
    delay from this connection.
    """

    def __init__(
        self, stream: Stream, runtime: Runtime, round_trip: float, queue_seconds: float
    ) -> None:
        self.window = _FIRST_WINDOW
        self.sent = 0
        self._stream = stream
        self._runtime = runtime
        self._queue_seconds = queue_seconds
        self._round_trip = round_trip  # shortest round-trip time seen, in seconds
        # A flight has started and is not known to have ended; any thread may read this.
        self.is_flying = False
        # State of the current flight: whether the connection was idle before it, the bytes
        # acknowledged at its start, the byte offset at which it ends, its start time, and whether
        # the window has blocked a write since. A flight that starts on an idle connection ends at
        # the offset where the window first filled up.
        self._from_nothing = False
        self._acknowledged = 0
        self._mark = 0
        self._began = 0.0
        self._was_full = False

    def acknowledged(self) -> int:
        """Return the total bytes that the peer's TCP stack has acknowledged. Thread-safe."""
        sent = self.sent
        return sent - unacknowledged(self._stream)

    def note_sent(self, count: int) -> None:
        """Record bytes that were sent without pacing."""
        self.sent += count

    def send(self, data: bytes | memoryview, timeout: float | None) -> None:
        """Send all of `data`, as the window allows. `timeout` limits each stall, not the total."""
        rest = memoryview(data)
        while rest:
            room, acknowledged = self._await_room(len(rest), timeout)
            piece = rest[: min(room, _LARGEST_PIECE)]
            began = self._runtime.monotonic()
            self._stream.send(piece, timeout)
            self.sent += len(piece)
            rest = rest[len(piece) :]
            if not self.is_flying:
                self.is_flying, self._was_full = True, False
                self._from_nothing = self.sent - len(piece) == acknowledged
                self._began, self._acknowledged, self._mark = began, acknowledged, self.sent

    def _await_room(self, wanted: int, timeout: float | None) -> tuple[int, int]:
        """Wait until enough of the window is free to send more.

        Return the number of bytes that may be sent now, and the total acknowledged so far.
        """
        wait, progress = _SHORTEST_WAIT, -1
        deadline = Deadline(self._runtime, timeout)
        while True:
            outstanding = unacknowledged(self._stream)
            acknowledged = self.sent - outstanding
            if progress >= 0 or outstanding:
                self._look(acknowledged)
            else:
                # The connection has been idle, so the elapsed time says nothing about throughput.
                self.is_flying = False
            room = self.window - outstanding
            if room >= min(wanted, self.window // _PART):
                return room, acknowledged
            if not self._was_full:
                self._was_full = True
                if self._from_nothing:
                    self._mark = self.sent
            if acknowledged > progress:
                progress, deadline = acknowledged, Deadline(self._runtime, timeout)
            elif deadline.is_over():
                raise RPCTimeoutError(f"no progress on the connection with {self._stream.peer}")
            if self._stream.wait_for_hang_up(wait):
                return wanted, acknowledged  # the next write will report the disconnect
            wait = min(2 * wait, _LONGEST_WAIT)

    def _look(self, acknowledged: int) -> None:
        """If the current flight has ended, resize the window from its measured throughput."""
        if not self.is_flying or acknowledged < self._mark:
            return
        self.is_flying = False
        seconds = max(_SHORTEST_FLIGHT, self._runtime.monotonic() - self._began)
        self._round_trip = min(self._round_trip, seconds)
        if self._was_full:
            # On an idle connection, the first acknowledgment takes a full round trip. Exclude that
            # time from the throughput.
            shown_in = seconds - self._round_trip if self._from_nothing else seconds
            rate = (acknowledged - self._acknowledged) / max(_SHORTEST_FLIGHT, shown_in)
            window = int(rate * (self._round_trip + self._queue_seconds))
            if seconds < self._round_trip + self._queue_seconds / 2:
                window = max(window, self.window + self.window // 4)  # the link has spare capacity
            window = min(window, _GROWTH * self.window, _LARGEST_WINDOW)
            self.window = max(window, _SMALLEST_WINDOW)
