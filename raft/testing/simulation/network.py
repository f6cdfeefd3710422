"""The simulated network, which delays, drops and duplicates encoded messages.

An ordinary call is one request and one response on its own connection, so calls can be reordered. A
pipeline is a single ordered connection that delivers nothing more after a message is lost. Messages
that are in flight when a connection closes are still delivered.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, Protocol, cast

from raft.codec import decode_message, encode_message
from raft.errors import PeerUnreachableError, ProtocolError
from raft.messages import (
    RPC_TYPES,
    AppendEntriesRequest,
    AppendEntriesResponse,
    ForwardRequest,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    ReadIndexRequest,
    Request,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
    SnapshotReader,
)
from raft.testing.invariants import Invariants
from raft.testing.simulation.runtime import ProcessState, Scheduler, SimRuntime
from raft.transport.connection import (
    _DEFAULT_MAX_PAYLOAD,
    _MAX_PAYLOAD_BY_TYPE,
    _MAX_RESPONSE_BY_TYPE,
)
from raft.transport.delivery import describe, error_kind, remote_error
from raft.types import NO_INDEX, EntryID, Log, ServerAddress, ServerID

_MIN_DELAY = 0.0003  # minimum one-way latency, in seconds
_MAX_NORMAL_DELAY = 0.004
_MAX_LONG_DELAY = 0.15
_LONG_DELAY_PROBABILITY = 0.02
_SMALL_FRAME_BYTES = 512  # such a frame has no long text, and is not worth decoding twice
_LATE_DELAY_EXPONENT = 3.0  # a late message takes up to 4 ** (1 + this) times the normal latency


class Frame(NamedTuple):
    """An encoded message with its routing metadata."""

    code: int
    payload: bytes
    cluster_id: str | None = None
    target_id: ServerID = ""
    is_large: bool = False  # True if the request carries entries or starts a snapshot transfer
    may_duplicate: bool = True  # False for forwarded commands, which must not be duplicated

    def request(self) -> Request:
        """Decode the frame as a request, or raise `ProtocolError`."""
        message = decode_message(self.code, self.payload)
        if type(message) not in RPC_TYPES:
            raise ProtocolError(f"a {type(message).__name__} came as a request")
        return cast(Request, message)


class EncodedResponse(NamedTuple):
    """An encoded RPC result: a response frame, or the kind and text of an error."""

    frame: Frame | None
    kind: str = ""
    text: str = ""

    @classmethod
    def of(cls, response: Response | None, error: BaseException | None) -> EncodedResponse:
        """Encode `response`, or `error` if there is no response."""
        if response is not None:
            return cls(Frame(*encode_message(response)))
        error = error or ProtocolError("no answer")
        kind = "unreachable" if isinstance(error, PeerUnreachableError) else error_kind(error)
        return cls(None, kind, describe(error))

    def outcome(self) -> Response:
        """Return the response, or raise the error."""
        if self.frame is None:
            if self.kind == "unreachable":
                raise PeerUnreachableError(self.text)
            raise remote_error(self.kind, self.text)
        return cast(Response, decode_message(self.frame.code, self.frame.payload))


class Host(Protocol):
    """The interface through which the network delivers requests to a transport."""

    process: SimRuntime
    address: ServerAddress

    def receive(
        self,
        frame: Frame,
        respond: Callable[[EncodedResponse], None],
        reader: SnapshotReader | None,
    ) -> None:
        """Handle an incoming request. Called on a task of the host's process."""


class Witness:
    """Hooks for checking messages against their sender's disk. The defaults accept everything."""

    def before_send(self, _server_id: ServerID) -> None:
        """Called just before a server sends a request."""

    def has_term(self, _server_id: ServerID, _term: int) -> bool:
        """Return True if the server has stored the term of the leader that it follows."""
        return True

    def has_cluster_id(self, _server_id: ServerID) -> bool:
        """Return True if the server has stored its cluster id."""
        return True

    def has_durably(self, _server_id: ServerID, _index: int, _term: int) -> bool:
        """Return True if the server has stored the entry that it acknowledges."""
        return True

    def last_entry(self, _server_id: ServerID) -> EntryID:
        """Return the last entry on the server's disk."""
        return EntryID()

    def on_current_term_ack(self, _leader_id: ServerID, _index: int, _term: int) -> None:
        """Called when a follower acknowledges an entry from the leader's current term."""

    def configuration_error(self, _server_id: ServerID, _index: int) -> str:
        """Describe what is wrong with the server's configuration, or return an empty string.

        Called after the server accepts entries or a snapshot. For a snapshot, the index is that of
        the snapshot's configuration.
        """
        return ""

    def deleted(self, _server_id: ServerID, _logs: Sequence[Log]) -> None:
        """Called after a node deletes entries from its disk."""


class Stream(SnapshotReader, Protocol):
    """The data of a snapshot that is being transferred."""

    def duplicate(self) -> SnapshotReader:
        """Return a second reader of the same data. Must be called before any data is sent."""


class LinkConditions:
    """Per-server network conditions: extra latency, bandwidth limits and loss of large messages."""

    def __init__(self) -> None:
        self.lag: dict[ServerAddress, float] = {}  # extra latency in seconds, by destination
        # Sources, or (source, target) pairs, whose large messages are dropped.
        self.dropping_large: dict[ServerAddress | tuple[ServerAddress, ServerAddress], None] = {}
        self.rates: dict[ServerAddress, float] = {}  # bytes per second on each link, by source
        # The time at which each link finishes sending its queued messages.
        self._free_at: dict[tuple[ServerAddress, ServerAddress], float] = {}

    def clear(self) -> None:
        """Remove all latency, bandwidth and message-size faults."""
        self.lag.clear()
        self.dropping_large.clear()
        self.rates.clear()

    def drops_large_messages(self, source: ServerAddress, target: ServerAddress) -> bool:
        """Return True if large messages from `source` to `target` are dropped."""
        return source in self.dropping_large or (source, target) in self.dropping_large

    def queue(self, source: ServerAddress, target: ServerAddress, size: int, now: float) -> float:
        """Queue `size` bytes on a link, and return the seconds until they have been sent."""
        rate = self.rates.get(source)
        if rate is None:
            return 0.0
        leaves = max(now, self._free_at.get((source, target), now)) + size / rate
        self._free_at[source, target] = leaves
        return leaves - now


class SimNetwork:
    """The links between all simulated servers. Faults may change its settings at any time."""

    def __init__(self, scheduler: Scheduler, invariants: Invariants) -> None:
        self.scheduler = scheduler
        self.invariants = invariants
        self.hosts: dict[ServerAddress, Host] = {}
        self.blocked_links: dict[tuple[ServerAddress, ServerAddress], None] = {}
        # Links on which read index requests and their responses pass, even while they are blocked.
        self.open_for_reads: dict[tuple[ServerAddress, ServerAddress], None] = {}
        self.loss = 0.0  # probability that a message is dropped
        # Probability that a non-pipelined request is duplicated, or delayed if it must not be
        # duplicated.
        self.duplication = 0.0
        self.slowness = 1.0  # multiplies every delay
        self.links = LinkConditions()
        self.snapshot_slowness = 1.0  # multiplies the duration of snapshot transfers
        self.witness = Witness()
        self.on_vote: Callable[[ServerID], None] = lambda _: None
        self.foreign_servers: dict[
            ServerID, None
        ] = {}  # servers of another cluster, exempt from checks
        self.messages = 0
        self.requests = 0  # other than heartbeats
        self.lost = 0
        self.on_request: Callable[[Request], None] = lambda _: None  # must not block
        self.installs = 0  # snapshots acknowledged

    # ---- links ----

    def partition(self, *groups: Iterable[ServerAddress]) -> None:
        """Block all links between different groups, replacing any existing partition."""
        sides = [list(group) for group in groups]
        self.heal()
        for side in sides:
            for other in sides:
                if other is not side:
                    self.blocked_links.update({(a, b): None for a in side for b in other})

    def bridge(
        self, middle: ServerAddress, left: Iterable[ServerAddress], right: Iterable[ServerAddress]
    ) -> None:
        """Partition `left` from `right`, leaving `middle` connected to both."""
        self.partition([side for side in left if side != middle], [s for s in right if s != middle])

    def block_link(self, source: ServerAddress, target: ServerAddress) -> None:
        """Block messages from `source` to `target`, but not in the reverse direction."""
        self.blocked_links[source, target] = None

    def heal(self) -> None:
        """Unblock all links."""
        self.blocked_links.clear()

    def is_open(self, source: ServerAddress, target: ServerAddress) -> bool:
        """Return True if the link from `source` to `target` is not blocked."""
        return (source, target) not in self.blocked_links

    def is_lossless(self, source: ServerAddress, target: ServerAddress) -> bool:
        """Return True if the link is not blocked and random message loss is off."""
        return self.is_open(source, target) and not self.loss

    def host(self, address: ServerAddress) -> Host | None:
        """Return the live host at `address`, or None if there is none."""
        host = self.hosts.get(address)
        return None if host is None or host.process.state is ProcessState.DEAD else host

    # ---- messages ----

    def delay(self, target: ServerAddress) -> float:
        """Return a random latency, in seconds, for a message to `target`."""
        rand = self.scheduler.rng.random
        longest = _MAX_LONG_DELAY if rand() < _LONG_DELAY_PROBABILITY else _MAX_NORMAL_DELAY
        return (_MIN_DELAY + (longest - _MIN_DELAY) * rand()) * self.slowness + (
            self.links.lag.get(target, 0.0)
        )

    def transit_time(self, source: ServerAddress, target: ServerAddress, size: int) -> float:
        """Return the seconds until a message of `size` bytes arrives, including queueing."""
        queued = self.links.queue(source, target, size, self.scheduler.now)
        return queued + self.delay(target)

    def is_lost(self, source: ServerAddress, target: ServerAddress, *, large: bool = False) -> bool:
        """Count a message, and return True if a blocked link or an injected loss drops it."""
        self.messages += 1
        passes = self.is_open(source, target) and not (
            large and self.links.drops_large_messages(source, target)
        )
        if passes and (not self.loss or self.scheduler.rng.random() >= self.loss):
            return False
        self.lost += 1
        return True

    def send(
        self,
        source: Host,
        target: ServerAddress,
        frame: Frame,
        on_response: Callable[[EncodedResponse], None],
        stream: Stream | None = None,
    ) -> None:
        """Send a non-pipelined request without blocking.

        `on_response` is called outside any task, so it must not block. It is never called if the
        request or the response is lost.
        """
        is_exempt = (source.address, target) in self.open_for_reads and isinstance(
            frame.request(), ReadIndexRequest
        )
        if not is_exempt and self.is_lost(source.address, target, large=frame.is_large):
            return

        def respond(response: EncodedResponse) -> None:
            if is_exempt or not self.is_lost(target, source.address):
                self.scheduler.call_later(self.delay(source.address), lambda: on_response(response))

        def arrive(reader: SnapshotReader | None) -> None:
            host = self.host(target)
            if not is_exempt and not self.is_open(source.address, target):
                self.lost += 1
            elif host is None:
                respond(
                    EncodedResponse.of(None, PeerUnreachableError(f"nobody answers at {target}"))
                )
            else:
                self.start(host, source, lambda: host.receive(frame, respond, reader))

        way = self.transit_time(source.address, target, len(frame.payload))
        if self.duplication and self.scheduler.rng.random() < self.duplication:
            late = self.delay(target) * 4.0 ** (
                1.0 + _LATE_DELAY_EXPONENT * self.scheduler.rng.random()
            )
            if frame.may_duplicate:
                echo = None if stream is None else stream.duplicate()
                self.scheduler.call_later(late, partial(arrive, echo))
            else:
                way = late  # by then, the sender may have retried
        self.scheduler.call_later(way, partial(arrive, stream))

    def start(self, host: Host, source: Host, target: Callable[[], None]) -> None:
        """Start `target` on a new connection task of `host`. Can be called outside a task."""
        name = f"{host.process.name}-conn-{source.process.name}"
        self.scheduler.add_task(name, host.process, target)

    def pack(self, request: Request, wanted: ServerID, cluster_id: str | None) -> Frame:
        """Encode an outgoing request, and report it to the invariant checker."""
        if request.header.id not in self.foreign_servers:
            self.witness.before_send(request.header.id)
            self.invariants.sent(request)
            if isinstance(request, RequestVoteRequest):
                last = EntryID(request.last_log_term, request.last_log_index)
                self.invariants.decided(request.header.id, request.term, last)
        self.on_request(request)
        if not (isinstance(request, AppendEntriesRequest) and request.is_heartbeat()):
            self.requests += 1
        is_large = isinstance(request, InstallSnapshotRequest) or (
            isinstance(request, AppendEntriesRequest) and bool(request.entries)
        )
        may_repeat = not isinstance(request, ForwardRequest)
        frame = Frame(*encode_message(request), cluster_id, wanted, is_large, may_repeat)
        self._check_limits(request.header.id, frame, _MAX_PAYLOAD_BY_TYPE)
        return frame

    def pack_response(
        self,
        host: ServerID,
        wanted: ServerID,
        request: Request,
        response: Response | None,
        error: Exception | None,
    ) -> EncodedResponse:
        """Encode an outgoing response, and report it to the invariant checker."""
        if host not in self.foreign_servers and response is not None:
            if wanted and wanted != host:
                self.invariants.fail(f"identity: {host} answered a request meant for {wanted}")
            self._check_response(host, request, response)
        encoded = EncodedResponse.of(response, error)
        if encoded.frame is not None:
            self._check_limits(host, encoded.frame, _MAX_RESPONSE_BY_TYPE)
        return encoded

    def _check_limits(self, sender: ServerID, frame: Frame, limits: dict[int, int]) -> None:
        """Check that a receiver would accept a frame. A refusal would look like a lost message."""
        size = len(frame.payload)
        if size > limits.get(frame.code, _DEFAULT_MAX_PAYLOAD):
            self.invariants.fail(f"wire: {sender} sends {size} bytes of type {frame.code}")
        elif size > _SMALL_FRAME_BYTES:
            try:
                decode_message(frame.code, frame.payload)
            except ProtocolError as error:
                self.invariants.fail(f"wire: {sender} sends a message that is refused: {error}")

    def _check_response(self, host: ServerID, request: Request, response: Response) -> None:
        """Check a granted vote or an acknowledgement against the responder's disk."""
        if isinstance(request, RequestVoteRequest):
            if isinstance(response, RequestVoteResponse) and response.granted:
                self.invariants.voted(host, response.term, request.header.id)
                self.invariants.decided(host, response.term, self.witness.last_entry(host))
                self.on_vote(host)
        elif isinstance(request, AppendEntriesRequest):
            if isinstance(response, AppendEntriesResponse) and response.success:
                if not self.witness.has_term(host, request.term):
                    text = f"{host} follows a leader of term {request.term}, not on its disk"
                    self.invariants.fail(text)
                if not request.is_heartbeat():
                    self._check_acknowledged_entries(host, request)
        elif isinstance(response, InstallSnapshotResponse) and response.success:
            self.installs += 1
            if isinstance(request, InstallSnapshotRequest):
                self._check_configuration(host, request.configuration_index)

    def _check_acknowledged_entries(self, host: ServerID, request: AppendEntriesRequest) -> None:
        index, term = request.prev_log_index, request.prev_log_term
        if request.entries:
            index, term = request.entries[-1].index, request.entries[-1].term
        if index:
            if not self.witness.has_cluster_id(host):
                self.invariants.fail(f"identity: {host} has no cluster id on its disk")
            self.invariants.acknowledged(host, EntryID(term, index), request.term)
            if not self.witness.has_durably(host, index, term):
                self.invariants.fail(f"{host} acknowledged entry {index}, not on its disk")
            if term == request.term:
                self.witness.on_current_term_ack(request.header.id, index, term)
        self._check_configuration(host, NO_INDEX)

    def _check_configuration(self, host: ServerID, index: int) -> None:
        if wrong := self.witness.configuration_error(host, index):
            self.invariants.fail(f"membership: {host} {wrong}")
