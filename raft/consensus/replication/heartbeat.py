"""The leader's heartbeats to one peer (§5.2).

Heartbeats have their own thread and their own transport connection, so a slow disk, a slow FSM or a
large message cannot delay them. Their responses also confirm that this node is still the leader
(thesis 6.4).

A heartbeat and its response each carry a `ServerReport` for the hooks. So does the request with
which a replicator begins, so a peer's report is known before any of its acknowledgements counts.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from raft.config import Config
from raft.consensus.inbox_messages import (
    ControlMessage,
    HeartbeatAcknowledged,
    NewerTermSeen,
    PeerIncarnationSeen,
)
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.silences import Silences
from raft.consensus.replication.snapshot_slots import SnapshotSlots
from raft.consensus.storage.raft_log import RaftLog
from raft.consensus.validation import check_term
from raft.errors import PeerUnreachableError, RaftError, describe_error
from raft.interfaces import SnapshotStore, Transport
from raft.logs import Logger
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    IncarnationRecord,
    RPCHeader,
    ServerReport,
    TermRange,
)
from raft.metrics import Metrics, count
from raft.observer import FailedHeartbeatObservation, ObservationData, ResumedHeartbeatObservation
from raft.runtime import Deadline, Event, Runtime, ThreadGroup, backoff, random_timeout
from raft.types import Server, ServerID, ServerSuffrage

# The number of heartbeats per `heartbeat_timeout`, before jitter. Random jitter makes each interval
# up to twice as long.
_HEARTBEATS_PER_TIMEOUT = 10
# The number of heartbeats per `leader_lease_timeout`. This rate applies if it is higher than the
# rate that `heartbeat_timeout` gives.
_HEARTBEATS_PER_LEASE = 5
# Heartbeats stop once the leader's main thread has been stuck for this many heartbeat timeouts.
_MAX_STALL_TIMEOUTS = 10
_BACKOFF_BASE = 0.01  # retry delay in seconds after the first failure; doubles each time
# A non-voter never campaigns, but stops forwarding after half a heartbeat timeout of silence.
_NONVOTER_INTERVAL, _NONVOTER_JITTER = 0.3, 0.05  # in heartbeat timeouts
# A non-voter that is down is called after this share of its silence, up to so many timeouts.
_BACKOFF_SHARE, _MAX_BACKOFF_TIMEOUTS = 0.1, 3
# The silent members share this many calls a second, so a few of them need not wait that long.
_SILENT_CALL_RATE = 20
# The round-trip estimate is the lowest time measured. It may grow by this factor with each
# response, so that it adapts when network routes change.
_ROUND_TRIP_GROWTH_FACTOR = 1.1
# The delay is an average over about this many seconds. One response counts for a limited time and
# with a limited delay, so that a single pause does not make a peer look slow.
_DELAY_WINDOW, _MAX_SAMPLE_SECONDS, _MAX_DELAY = 10.0, 0.4, 0.1


@dataclass(frozen=True, slots=True)
class ReplicationContext:
    """The dependencies shared by all replicators of one leadership term."""

    runtime: Runtime
    config: Config
    threads: ThreadGroup
    logger: Logger
    log: RaftLog
    snapshots: SnapshotStore
    transport: Transport
    header: RPCHeader
    term: int
    commitment: Commitment
    commit_index: Callable[[], int]
    verify_sequence: Callable[[], int]
    post: Callable[[ControlMessage], None]
    # Like `post`, but may handle the message on the calling thread instead of the main thread. Used
    # when a caller is waiting for the result.
    post_urgent: Callable[[ControlMessage], None]
    emit: Callable[[ObservationData], None]
    incarnation_records: Callable[[ServerID], tuple[IncarnationRecord, ...]]  # to send to that peer
    # Returns a summary of the committed entries, with which a peer detects lost writes.
    term_ranges: Callable[[], tuple[TermRange, ...]]
    # Returns by how many seconds the main thread is late for its periodic check of the leader
    # lease. A large value means that the main thread is stuck.
    lease_check_overdue: Callable[[], float]
    metrics: Metrics | None
    snapshot_slots: SnapshotSlots
    silences: Silences
    is_restoring: Callable[[], bool] = bool  # True if a user restore may stall this process
    # These fields are the hooks of the same names.
    make_report: Callable[[bytes], ServerReport] = lambda _: ServerReport()
    on_report: Callable[[ServerReport, ServerReport], None] = lambda _before, _report: None
    last_invalid_snapshot: Callable[[], int] = int


class HeartbeatStats(NamedTuple):
    """The outcome of the latest heartbeats to one peer."""

    report: ServerReport = ServerReport()  # the peer's latest
    received_at: float = 0.0  # the leader's time of day at that report
    round_trip: float = 0.0  # of the request that fetched it
    answered_for: float = 0.0  # the seconds since heartbeats have begun to succeed
    error: type[BaseException] | None = None  # of the latest heartbeat
    delay: float = 0.0  # the mean seconds by which recent heartbeats were later than the fastest


class PeerPromise(NamedTuple):
    """A peer's promise not to help elect another leader for `seconds`.

    `sent_at` is when the leader sent the heartbeat that the peer answered with this promise. The
    peer began counting the seconds at some later time.
    """

    sent_at: float = 0.0  # on the `Runtime.elapsed` clock
    seconds: float = 0.0
    incarnation: str = ""


class HeartbeatSender:
    """Sends heartbeats to one peer during one leadership term, until `stopped` is set."""

    def __init__(
        self,
        context: ReplicationContext,
        server: Server,
        stopped: Event,
        on_resumed: Callable[[], None],
        on_news: Callable[[], None],
    ) -> None:
        self._context = context
        self._stopped = stopped
        self._on_resumed = on_resumed
        self._on_news = on_news  # called if the peer needs records, or has some to report
        self._lock = context.runtime.lock()  # guards the attributes below
        self._changed = context.runtime.condition(self._lock)
        self.id, self._server = server.id, server
        self._heartbeat_requested = False
        self._skip_backoff = False
        self._counts_for_quorum = True
        # Set by the main thread. No request waits for a non-voter, unless its own callers send it.
        self.is_nonvoter = server.suffrage is ServerSuffrage.NONVOTER
        self._silences_sent_at = -math.inf
        self.answered_request_at = 0.0  # when the newest answered request was sent
        self._moved_at = -math.inf  # when the peer last got another address
        self.peer_header = RPCHeader()  # header of the peer's latest response
        # Responses to requests that were sent before this time do not update `peer_header`. They
        # may come from a data directory that has since been wiped.
        self._identify_after = -math.inf
        self._reported = ServerReport(), 0.0, 0.0  # the first fields of `HeartbeatStats`
        self.reported_at = -math.inf  # when the request for that report was sent
        self.last_contact = context.runtime.monotonic()
        self.last_error = ""  # latest error from either replication or heartbeats
        # Only the heartbeat thread writes the following attributes, without the lock. Any thread
        # may read them.
        self.round_trip = 0.0  # recent minimum round-trip time in seconds; 0 until measured
        self.fastest_round_trip = math.inf  # of this term; busy processors do not raise it
        self.failures = 0
        self.unreachable_at = -math.inf  # when the latest heartbeat began that could not connect
        self.lease_promise = PeerPromise()
        self.incarnation_and_epoch = "", 0  # as last reported (`disk_loss/incarnations.py`)
        self.asking_incarnation: str | None = None  # set while the peer says `wants_vote`
        self._failed_at = 0.0
        self._confirmed_sequence = 0
        self._delay_average, self._sampled_at = 0.0, self.last_contact
        self._answering_since = math.inf
        self._error: type[BaseException] | None = None

    def report(self) -> ServerReport:
        """Return the peer's latest report, which is blank for a Go server. Thread-safe."""
        return self._reported[0]

    def stats(self) -> HeartbeatStats:
        """Return what the heartbeats have shown. Thread-safe."""
        answered_for = max(0.0, self._context.runtime.monotonic() - self._answering_since)
        return HeartbeatStats(*self._reported, answered_for, self._error, self._delay_average)

    def is_silent(self) -> bool:
        """Return True if the peer has not answered since its last failure, or in this term."""
        has_failed = self.failures and self.last_contact <= self._failed_at
        return bool(has_failed) or not self.answered_request_at

    def request_heartbeat(self) -> None:
        """Request a heartbeat that is sent after this call. Thread-safe."""
        with self._lock:
            self._heartbeat_requested = True
            self._changed.notify()

    def end_backoff(self) -> None:
        """Retry failing heartbeats now, because the peer has answered another request.

        The retry is urgent because a large transfer may follow, which would delay the setup of a
        new heartbeat connection. Thread-safe.
        """
        with self._lock:
            self._skip_backoff = True
            self._changed.notify()

    def wake(self) -> None:
        """Wake the heartbeat thread so that it checks `stopped`. Thread-safe."""
        with self._lock:
            self._changed.notify()

    def update_address(self, server: Server) -> None:
        """Send future heartbeats to the server's new address. Thread-safe."""
        with self._lock:
            self._server = server
            self._moved_at = self._context.runtime.monotonic()

    def has_answered_since_move(self) -> bool:
        """Return False if the peer has answered only at a former address. Thread-safe."""
        return self.answered_request_at > self._moved_at

    def exclude_from_quorum(self) -> None:
        """Stop counting this peer's responses as confirmation of leadership. Thread-safe."""
        with self._lock:
            self._counts_for_quorum = False

    def reset_incarnation(self) -> None:
        """Forget the peer's incarnation (the id of its data directory), and learn it again.

        The main thread is notified when the peer next reports its incarnation. Only responses to
        requests sent after this call count, because a delayed response may come from a data
        directory that has since been wiped. Thread-safe.
        """
        with self._lock:
            if self.peer_header.incarnation:
                self._identify_after = self._context.runtime.monotonic()
            self.peer_header = replace(self.peer_header, incarnation="")

    def record_contact(self, peer: RPCHeader, sent_at: float) -> None:
        """Record a response, and tell the main thread of a new incarnation. Thread-safe.

        The response may have been delayed for any length of time. So only the leader lease may rely
        on the recorded contact time (`consensus/reads.py`).
        """
        with self._lock:
            self.last_contact = self._context.runtime.monotonic()
            if sent_at < self._identify_after:
                return
            is_new = peer.incarnation != self.peer_header.incarnation
            self.peer_header = peer
            self.answered_request_at = max(self.answered_request_at, sent_at)
        # Ignore a peer that was removed, because another machine may now use its address.
        if is_new and self._counts_for_quorum:
            self._context.post(
                PeerIncarnationSeen(self._context.term, self._server.id, peer.incarnation)
            )

    def exchange(self, server: Server, request: AppendEntriesRequest) -> AppendEntriesResponse:
        """Send a request that has a report, and keep that of the response. Blocks. Thread-safe."""
        context, runtime = self._context, self._context.runtime
        began, sent_at = runtime.monotonic(), runtime.elapsed()
        response = context.transport.append_entries(
            server.id, server.address, request, context.config.heartbeat_timeout
        )
        report = response.report or ServerReport()
        timing = runtime.wall_time_ns() / 1e9, runtime.elapsed() - sent_at
        with self._lock:
            # A response that was overtaken may come from the peer's previous process.
            if response.term > context.term or began < self.reported_at:
                return response
            before, self._reported = self.report(), (report, *timing)
            self.reported_at = began
        context.on_report(before, report)
        return response

    def run(self) -> None:
        """Run the heartbeat thread's main loop until it is stopped or sees a newer term."""
        context = self._context
        while self._wait():
            if (
                context.lease_check_overdue()
                > _MAX_STALL_TIMEOUTS * context.config.heartbeat_timeout
            ):
                # The main thread is stuck. Stay silent so that the peers elect a working leader.
                continue
            # Read the sequence number before sending: a heartbeat confirms only the `verify_leader`
            # calls that were made before it was sent.
            sequence = context.verify_sequence()
            began, sent_at = context.runtime.monotonic(), context.runtime.elapsed()
            server = self._server
            request = AppendEntriesRequest(
                context.header,
                context.term,
                report=context.make_report(self._due_silences(began)),
                is_restoring=context.is_restoring(),
            )
            try:
                response = self.exchange(server, request)
                check_term(context.term, response.term)
            except (RaftError, OSError) as error:
                self._record_failure(error, began)
                continue
            self._record_round_trip(began)
            incarnation = response.header.incarnation
            if response.term > context.term:
                context.post(NewerTermSeen(context.term, response.term, server.id, incarnation))
                return
            self._record_success(response, began, sent_at)
            if response.success and sequence > self._confirmed_sequence and self._counts_for_quorum:
                self._confirmed_sequence = sequence
                context.post_urgent(
                    HeartbeatAcknowledged(context.term, server.id, sequence, incarnation)
                )

    def _due_silences(self, now: float) -> bytes:
        """Return the counts of silent members for a voter, each timeout and when one answers."""
        silences, sent_at = self._context.silences, self._silences_sent_at
        is_due = self.failures or now >= sent_at + self._context.config.heartbeat_timeout
        if self.is_nonvoter or not (is_due or silences.ended_at >= sent_at):
            return b""
        self._silences_sent_at = now
        return silences.encode()

    def _delay(self) -> float:
        """Return the seconds until the next heartbeat."""
        runtime, config = self._context.runtime, self._context.config
        interval = min(
            config.heartbeat_timeout / _HEARTBEATS_PER_TIMEOUT,
            config.leader_lease_timeout / _HEARTBEATS_PER_LEASE,
        )
        if self.failures:
            # Cap the backoff at the normal interval: a restarted peer must get a heartbeat before
            # it starts an election.
            delay = backoff(_BACKOFF_BASE, self.failures, interval)
            silences = self._context.silences
            silence = silences.seconds(self._server.id) if self.is_nonvoter else 0.0
            turn = silences.silent_members() / _SILENT_CALL_RATE
            longest = min(turn, _MAX_BACKOFF_TIMEOUTS * config.heartbeat_timeout)
            return max(delay, min(_BACKOFF_SHARE * silence, longest))
        if self.is_nonvoter and self.answered_request_at:
            share = _NONVOTER_INTERVAL + _NONVOTER_JITTER * runtime.random()
            # Its last contact must also be within the lease, in case it is promoted.
            timeout = min(config.heartbeat_timeout, 2 * config.leader_lease_timeout)
            return max(0.0, share * timeout - self.round_trip)
        # Subtract the round-trip time, or on a slow link the delay plus the round trip could
        # outlast the lease.
        return max(0.0, random_timeout(runtime, interval) - self.round_trip)

    def _wait(self) -> bool:
        """Wait until the next heartbeat is due. Return False if the thread should exit."""
        deadline = Deadline(self._context.runtime, self._delay())
        with self._lock:
            while not self._stopped.is_set() and not deadline.is_over():
                if self._skip_backoff if self.failures else self._heartbeat_requested:
                    break
                self._changed.wait(deadline.remaining())
            self._heartbeat_requested = self._skip_backoff = False
            return not self._stopped.is_set()

    def _record_failure(self, error: BaseException, began: float) -> None:
        if isinstance(error, PeerUnreachableError):
            self.unreachable_at = began
        self._error, self._answering_since = type(error), math.inf
        self.failures += 1
        self._failed_at = self._context.runtime.monotonic()
        self.last_error = describe_error(error)
        count(self._context.metrics, "raft.replication.failedHeartbeats", peer_id=self._server.id)
        if self.failures == 1 and self._counts_for_quorum and not self._stopped.is_set():
            self._context.logger.warning(
                "heartbeat failed peer=%s error=%s", self._server.id, error
            )
        self._context.emit(FailedHeartbeatObservation(self._server.id, self.last_contact))

    def _record_round_trip(self, began: float) -> None:
        elapsed, metrics = self._context.runtime.monotonic() - began, self._context.metrics
        self.round_trip = min(elapsed, self.round_trip * _ROUND_TRIP_GROWTH_FACTOR or elapsed)
        self.fastest_round_trip = min(elapsed, self.fastest_round_trip)
        # Responses are weighted by time, because reads cause many while the peer happens to run.
        weight = min(began + elapsed - self._sampled_at, _MAX_SAMPLE_SECONDS) / _DELAY_WINDOW
        delay, self._sampled_at = min(elapsed - self.round_trip, _MAX_DELAY), began + elapsed
        self._delay_average += weight * (delay - self._delay_average)
        if metrics is not None:
            metrics.measure_peer_since("raft.replication.heartbeat", began, self._server.id)

    def _record_success(
        self, response: AppendEntriesResponse, began: float, sent_at: float
    ) -> None:
        """Record the contact, and the response's fields for lost disks and lease reads.

        The request left at `began` by the monotonic clock, and at `sent_at` by `Runtime.elapsed`.
        """
        # Replication is restarted when failing heartbeats succeed again. That is unnecessary if the
        # peer has answered another request since the last failure.
        was_heard = self.last_contact > self._failed_at
        self.record_contact(response.header, began)
        self._answering_since = min(self._answering_since, self.last_contact)
        self.asking_incarnation = response.header.incarnation if response.wants_vote else None
        has_restarted = self.incarnation_and_epoch[1] and not response.epoch
        if has_restarted:
            self._on_news()
        if self.failures:
            self.failures, self._error = 0, None
            if not was_heard:
                self._on_resumed()
            self._context.emit(ResumedHeartbeatObservation(self._server.id))
        self.incarnation_and_epoch = response.header.incarnation, response.epoch
        if response.success and response.promise:
            seconds = response.promise / 1000
            self.lease_promise = PeerPromise(sent_at, seconds, response.header.incarnation)
