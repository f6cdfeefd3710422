"""Replication to one peer: how far its log matches (§5.3), and the requests in flight (10.2.1)."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple, cast

from raft.engine.replication.heartbeat import Links
from raft.errors import PipelineNotSupportedError, TransportError
from raft.interfaces import AppendPipeline, PromptPipeline, WithProgress
from raft.messages import AppendEntriesRequest, AppendEntriesResponse
from raft.types import NO_INDEX, Server

_SPACING = 0.005  # seconds; on a long way a request need not wait longer for the answer to another
_MOST = 128  # requests on the longest way


class Progress:
    """The next and the match index of one peer. Guarded by the lock of its `PeerReplicator`.

    Invariant: `match_index < next_index`.
    """

    def __init__(self, next_index: int) -> None:
        # The next entry to send. It moves forward as entries are sent, and back by `resume` and
        # `refused`.
        self.next_index = next_index
        # The peer has said that everything up to here is durable. It falls only if the peer denies
        # that later, as one that was wiped does.
        self.match_index = NO_INDEX
        self.told_commit = NO_INDEX  # the highest commit index in a request that was accepted
        # How often it did so: the leader waits longer each time before it sends everything again.
        self.denials = 0
        self._back_step = 1  # entries that the next refusal goes back; doubles with each

    def accepted(self, last_index: int, leader_commit: int = NO_INDEX) -> None:
        """Note that the logs agree up to an index, and what else the request has told the peer."""
        self.match_index = max(self.match_index, last_index)
        self.next_index = max(self.next_index, self.match_index + 1)
        self.told_commit = max(self.told_commit, leader_commit)
        self._back_step = 1

    def refused(self, last_log: int) -> bool:
        """Go back, by the peer's hint or in doubling steps, but not below the match index.

        True if the peer denies what it had acknowledged: it was wiped, or has lost its disk.
        """
        back = min(self.next_index - self._back_step, last_log + 1)
        self._back_step *= 2
        denies = self.next_index <= self.match_index + 1
        if denies:
            self.match_index = NO_INDEX
            self.denials += 1
        self.next_index = max(back, self.match_index + 1)
        return denies

    def knows_committed(self, index: int) -> bool:
        """Tell whether the peer has an entry, and knows that it is committed."""
        return self.told_commit >= index <= self.match_index

    def resume(self) -> None:
        """Send again what was sent and not acknowledged."""
        self.next_index = self.match_index + 1

    def restart_at(self, snapshot_index: int) -> None:
        """Go on behind a snapshot that the peer has taken."""
        self.next_index = snapshot_index + 1
        self._back_step = 1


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
