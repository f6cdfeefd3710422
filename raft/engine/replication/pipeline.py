"""The requests that are on their way to one peer, by one pipeline (thesis 10.2.1)."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple, cast

from raft.engine.replication.heartbeat import Links
from raft.errors import PipelineNotSupportedError, TransportError
from raft.interfaces import AppendPipeline, PromptPipeline, WithProgress
from raft.messages import AppendEntriesRequest, AppendEntriesResponse
from raft.types import Server

_SPACING = 0.005  # seconds; on a long way a request need not wait longer for the answer to another
_MOST = 128  # requests on the longest way


class Sent(NamedTuple):
    """A request without an answer: the last entry that the peer has then, and when it left."""

    last: int
    at: float
    request: AppendEntriesRequest


class Window:
    """One pipeline, and what has no answer there. Guarded by the lock of its `PeerReplicator`.

    One thread sends at a time: `is_sending` is True from when it takes on a request until that has
    left. The others do not send meanwhile. The sender looks for new entries before it stops.
    """

    def __init__(self, pipeline: AppendPipeline, size: int, now: float) -> None:
        self.pipeline = pipeline
        self.unanswered: deque[Sent] = deque()
        self.is_sending = False
        self.sent_at = now  # when the latest request was taken on
        self._least = self._size = size  # requests without an answer that there may be
        self._is_prompt = isinstance(pipeline, PromptPipeline)  # looked at once: it takes long
        self.acknowledged = pipeline.acknowledged if isinstance(pipeline, WithProgress) else int

    def has_room(self) -> bool:
        """Tell whether the next request may leave."""
        return not self.is_sending and len(self.unanswered) < self._size

    def answered(self, round_trip: float) -> Sent:
        """Take out the oldest request, and fit the size to the way to the peer.

        A far one gets more requests at a time. A near one gets few, because what waits meanwhile
        goes together, in one write to its disk. `round_trip` is that of heartbeats, which no disk
        holds up.
        """
        if self._least > 1:
            self._size = max(self._least, min(int(round_trip / _SPACING), _MOST))
        return self.unanswered.popleft()

    def patience(self, now: float, limit: float) -> float:
        """Return how long the oldest request may still wait for its answer, or the next one.

        Called without the lock: others send meanwhile. So this is one look, and no iteration.
        """
        try:
            return max(0.0, self.unanswered[0].at + limit - now)
        except IndexError:
            return limit

    def takes_at_once(self, request: AppendEntriesRequest) -> bool:
        """Tell whether a request surely leaves without waiting; who sends it asks, unlocked."""
        return self._is_prompt and cast(PromptPipeline, self.pipeline).has_room(request.size())


def open_pipeline(links: Links, server: Server) -> AppendPipeline:
    """Connect; a transport without pipelines gets a stand-in."""
    try:
        return links.transport.append_entries_pipeline(server.id, server.address)
    except PipelineNotSupportedError:
        return _CallPipeline(links, server)


class _CallPipeline:
    """Stands in for a pipeline where the transport has none: one plain call at a time."""

    def __init__(self, links: Links, server: Server) -> None:
        self._links = links
        self._server = server
        self._changed = links.runtime.condition()  # guards _requests and _closed
        self._requests: deque[AppendEntriesRequest] = deque()
        self._closed = False

    def append_entries(self, request: AppendEntriesRequest) -> None:
        """Leave a request for the receiving thread."""
        with self._changed:
            self._requests.append(request)
            self._changed.notify_all()

    def receive(self, timeout: float | None = None) -> AppendEntriesResponse:
        """Make the oldest call and return its answer."""
        with self._changed:
            while not self._requests and not self._closed:
                self._changed.wait(timeout)
            if self._closed:
                raise TransportError("closed")
            request = self._requests.popleft()
        server = self._server
        return self._links.transport.append_entries(server.id, server.address, request, timeout)

    def close(self) -> None:
        """Make no further call."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
