"""Per-peer replication state: log progress (§5.3) and in-flight requests (thesis 10.2.1)."""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from raft.consensus.replication.heartbeat import ReplicationContext
from raft.errors import PipelineNotSupportedError, TransportError
from raft.interfaces import AppendPipeline, PromptPipeline, WithProgress
from raft.messages import AppendEntriesRequest, AppendEntriesResponse
from raft.runtime import Queue
from raft.types import NO_INDEX, Server

# One more request may be in flight for each this many seconds of round-trip time.
_ROUND_TRIP_PER_REQUEST = 0.005
# The highest number of in-flight requests that a long round-trip time can allow.
_MAX_WINDOW_SIZE = 128


class Progress:
    """The next index and match index of one peer. Guarded by the lock of its `PeerReplicator`.

    Invariant: `match_index < next_index`.
    """

    def __init__(self, next_index: int) -> None:
        # Index of the next entry to send. It advances as entries are sent, and is moved back by
        # `rewind_to_match` and `record_rejection`.
        self.next_index = next_index
        # Highest index that the peer has acknowledged as durable. It decreases only if the peer
        # later rejects those entries, for example after its disk was wiped.
        self.match_index = NO_INDEX
        # The highest commit index that was sent in a request that the peer accepted.
        self.known_commit_index = NO_INDEX
        # How often the peer has rejected entries that it had acknowledged. The leader backs off
        # longer each time before it resends the log.
        self.data_loss_count = 0
        # How many entries to step back after the next rejection. Doubles with each rejection.
        self._back_step = 1

    def record_success(self, last_index: int, leader_commit: int = NO_INDEX) -> None:
        """Record that the peer's log matches up to `last_index` and it has seen `leader_commit`."""
        self.match_index = max(self.match_index, last_index)
        self.next_index = max(self.next_index, self.match_index + 1)
        self.known_commit_index = max(self.known_commit_index, leader_commit)
        self._back_step = 1

    def record_rejection(self, last_log: int) -> bool:
        """Move `next_index` back after the peer has rejected a request.

        The step doubles with each rejection. `next_index` moves back further if the peer's log,
        which ends at `last_log`, is shorter than that. It always stays above the match index.

        Return True if the peer rejected entries that it had acknowledged, which means that it has
        lost data. The match index is then reset.
        """
        back = min(self.next_index - self._back_step, last_log + 1)
        self._back_step *= 2
        lost_data = self.next_index <= self.match_index + 1
        if lost_data:
            self.match_index = NO_INDEX
            self.data_loss_count += 1
        self.next_index = max(back, self.match_index + 1)
        return lost_data

    def knows_committed(self, index: int) -> bool:
        """Return True if the peer has the entry at `index` and knows that it is committed."""
        return self.known_commit_index >= index <= self.match_index

    def rewind_to_match(self) -> None:
        """Rewind `next_index` so that all unacknowledged entries are sent again."""
        self.next_index = self.match_index + 1

    def resume_after_snapshot(self, snapshot_index: int) -> None:
        """Continue replication after the snapshot that the peer has installed."""
        self.next_index = snapshot_index + 1
        self._back_step = 1


class InflightRequest(NamedTuple):
    """An in-flight AppendEntries request, with the last index that it covers and its send time."""

    last_index: int
    sent_at: float
    request: AppendEntriesRequest


class InflightWindow:
    """The in-flight requests on one pipeline. Guarded by the lock of its `PeerReplicator`.

    Only one thread sends at a time. `is_sending` is True from when a thread claims the next request
    until it has sent it. Other threads do not wait for their turn, but skip sending. The sending
    thread must therefore check for new entries after it has cleared the flag, which needs no lock.
    """

    def __init__(self, pipeline: AppendPipeline, size: int, now: float) -> None:
        self.pipeline = pipeline
        self.inflight: deque[InflightRequest] = deque()
        self.is_sending = False
        self.sent_at = now  # when a thread last claimed a request to send
        self._min_size = size  # so many requests may always be in flight
        self.round_trip = 0.0  # as of the latest response; heartbeats measure it without disk time
        # Cached because `isinstance` is slow for protocols.
        self.can_send_without_blocking: Callable[[int], bool] = (
            pipeline.has_room if isinstance(pipeline, PromptPipeline) else lambda _size: False
        )
        self.acknowledged_bytes = (
            pipeline.acknowledged if isinstance(pipeline, WithProgress) else int
        )

    def has_room(self) -> bool:
        """Return True if no thread is sending and the window has room for another request.

        A distant peer may have more requests in flight. A nearby peer may have only a few, so that
        waiting entries are batched into a single write to its disk.
        """
        if self.is_sending:
            return False
        if len(self.inflight) < self._min_size:
            return True
        size = min(int(self.round_trip / _ROUND_TRIP_PER_REQUEST), _MAX_WINDOW_SIZE)
        return self._min_size > 1 and len(self.inflight) < size

    def time_until_timeout(self, now: float, limit: float) -> float:
        """Return the seconds until the oldest request times out, or `limit` if none is in flight.

        Called without the lock while other threads send, so it reads the deque exactly once and
        does not iterate over it.
        """
        try:
            return max(0.0, self.inflight[0].sent_at + limit - now)
        except IndexError:
            return limit


def open_pipeline(context: ReplicationContext, server: Server) -> AppendPipeline:
    """Open a pipeline to `server`, or emulate one if the transport does not support pipelines."""
    try:
        return context.transport.append_entries_pipeline(server.id, server.address)
    except PipelineNotSupportedError:
        return _EmulatedPipeline(context, server)


class _EmulatedPipeline:
    """Emulates a pipeline with one blocking RPC at a time, for transports without pipelining."""

    def __init__(self, context: ReplicationContext, server: Server) -> None:
        self._context = context
        self._server = server
        self._requests: Queue[AppendEntriesRequest | None] = context.runtime.queue()
        self._closed = False

    def append_entries(self, request: AppendEntriesRequest) -> None:
        """Queue a request. The thread that calls `receive` sends it."""
        self._requests.put(request)

    def receive(self, timeout: float | None = None) -> AppendEntriesResponse:
        """Send the oldest queued request and return its response. Blocks while none is queued."""
        request, server = self._requests.get(), self._server
        if request is None or self._closed:
            raise TransportError("the replication pipeline is closed")
        return self._context.transport.append_entries(server.id, server.address, request, timeout)

    def close(self) -> None:
        """Close the pipeline, so that no further request is sent. `receive` raises once."""
        self._closed = True
        self._requests.put(None)
