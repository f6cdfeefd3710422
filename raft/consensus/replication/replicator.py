"""Replicates the leader's log entries and snapshots to one peer during one term (§5.3, §7).

Each peer has two threads here. The replication thread (`repl`) finds the last matching entry and
sends what the peer is missing. The receiver thread (`pipe`) handles the responses to in-flight
requests. Both report to `Commitment`, and by message to the main thread. Heartbeats have their own
thread (`heartbeat.py`).

Waking the replication thread takes longer than sending a small request. So the leader's main thread
sends new entries itself, and the receiver thread sends those that arrived while the window was
full. The replication thread takes over whenever sending might block.

A non-voter gets entries only when the leader asks for that: see `Peers.send_entries`.

A peer is in one of three states, which `Raft.peers` shows:

            empty request accepted: the logs match
           ┌─────────────────────────────────────────┐
           │                                         ▼
        PROBING ◄──────────────────────────────── PIPELINING
         ▲   │    request rejected or failed, new    │
         │   │    address, or peer reconnected       │
         │   └──────────────────┬────────────────────┘
         │                      ▼   the required entries were compacted
         └────────────────── SNAPSHOT
           snapshot installed, or transfer failed
"""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from raft.consensus.inbox_messages import LogCorrupted, NewerTermSeen, SnapshotNeeded
from raft.consensus.replication.heartbeat import HeartbeatSender, ReplicationContext
from raft.consensus.replication.pipeline import (
    InflightRequest,
    InflightWindow,
    Progress,
    open_pipeline,
)
from raft.consensus.replication.send_snapshot import SnapshotSender, SupersededError
from raft.consensus.validation import check_term
from raft.errors import (
    LogCompactedError,
    LogCorruptError,
    NoThreadError,
    RaftError,
    RaftInternalError,
    RPCTimeoutError,
    SnapshotError,
    describe_error,
)
from raft.messages import AppendEntriesRequest, AppendEntriesResponse, RPCHeader
from raft.metrics import count
from raft.runtime import Deadline, backoff, random_timeout
from raft.types import NO_INDEX, Log, Server

_BACKOFF_BASE = 0.01  # retry delay in seconds after the first failure; doubles each time
_BACKOFF_CAP = 10.0  # Maximum retry delay in seconds. A successful heartbeat ends the delay early.
_NONVOTER_IDLE_TIMEOUTS = 2  # heartbeat timeouts between the requests to an idle non-voter
_OFFER_PAUSE_TIMEOUTS = 2  # election timeouts before the same snapshot is offered again


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A point-in-time copy of a peer's replication status.

    `failures` counts consecutive failures of replication or of heartbeats, whichever is higher.
    """

    server: Server
    match_index: int
    next_index: int
    last_contact: float
    failures: int
    last_error: str
    activity: str
    header: RPCHeader  # header of the peer's latest response
    round_trip: float


class TransferProgress(NamedTuple):
    """How much data a peer has received. `CommitStallDetector` uses this to detect a commit stall.

    `match_index` is the last index that is durable on the peer. `transferred` measures the transfer
    in progress, which is not durable yet. Its unit is bytes for a pipeline, and seconds for a
    snapshot. `transfer_id` identifies that pipeline or snapshot transfer. `transferred` starts over
    when `transfer_id` changes.
    """

    match_index: int
    transfer_id: object
    transferred: float
    is_snapshot: bool = False


class PeerReplicator:
    """Replicates the leader's log to one peer until it is stopped.

    Invariants: the number of in-flight requests never exceeds what the `InflightWindow` allows, and
    no entry of a term later than the leader's is ever sent.
    """

    def __init__(self, context: ReplicationContext, server: Server, next_index: int) -> None:
        self._context = context
        self.is_retired = False  # set by `Commitment.retire` when the peer is removed
        # Any thread may set this event to stop all threads of this replicator.
        self._stopped = context.runtime.event()
        self._lock = context.runtime.lock()  # guards the attributes below
        self._changed = context.runtime.condition(self._lock)  # wakes the replication thread
        self._server = server  # replaced by the main thread when the peer's address changes
        self._progress = Progress(next_index)
        self._failures = 0  # consecutive failures, which determine the backoff
        self._send_pending = True  # True if there are new entries or a new commit index to send
        # For a removed peer: the index of the entry that removes it, and the deadline for
        # delivering that entry.
        self._removal: tuple[int, Deadline] | None = None
        self._window: InflightWindow | None = None  # the current pipeline, or None
        # Whether the replication thread must close the pipeline, and search again for the last
        # entry that matches the peer's log.
        self._pipeline_broken = False
        self._wants_snapshot = False  # see `send_snapshot`
        self._offered = NO_INDEX, -math.inf  # the latest such snapshot, and when its transfer ended
        self._records_due_after = math.inf  # they are sent once `next_index` has passed this
        # True if the peer is up to date, in which case the replication thread sleeps longer.
        self._is_idle = False
        self.snapshot_sender = SnapshotSender(context)  # used by the replication thread
        self.heartbeats = HeartbeatSender(
            context, server, self._stopped, self._on_peer_reconnected, self.send_records
        )

    def start(self) -> None:
        """Start the replication thread and the heartbeat thread."""
        peer = self._server.id
        self._context.threads.spawn(f"repl-{peer}", self._run)
        self._context.threads.spawn(f"beat-{peer}", self.heartbeats.run)

    # ---- main thread ----

    def trigger_send(self) -> None:
        """Signal that there are new entries or a new commit index, and send now if possible."""
        self._send_pending = True
        self._send_inline()

    def announce_commit(self, index: int) -> None:
        """Send the commit index, unless the peer has acknowledged that `index` is committed."""
        if not self._progress.knows_committed(index):
            self.trigger_send()

    def set_nonvoter(self, is_nonvoter: bool) -> None:
        """Adapt the timers of both threads to a promotion or demotion."""
        if self.heartbeats.is_nonvoter != is_nonvoter:
            self.heartbeats.is_nonvoter = is_nonvoter
            self.heartbeats.request_heartbeat()
            self.heartbeats.end_backoff()
            self._wake()

    def _wake(self) -> None:
        with self._lock:
            self._send_pending = True
            self._changed.notify_all()

    def update_address(self, server: Server) -> None:
        """Switch replication and heartbeats to the peer's new address."""
        with self._lock:
            self._server = server
        self.probe_again()
        self.heartbeats.update_address(server)

    def stop_after_removal(self, upto: int, seconds: float) -> None:
        """Stop counting a removed peer toward quorums, and wind down replication to it.

        Replication continues for at most `seconds`, until the peer knows that its removal at index
        `upto` is committed.
        """
        self.heartbeats.exclude_from_quorum()
        self.heartbeats.is_nonvoter = False  # the leader no longer asks for its batches
        self._context.commitment.retire(self)
        with self._lock:
            self._removal = (upto, Deadline(self._context.runtime, seconds))
            self._changed.notify_all()

    def probe_again(self) -> None:
        """Drop the pipeline, and search again for the last entry that matches the peer's log."""
        with self._lock:
            self._failures = 0
            self._pipeline_broken = True
            self._changed.notify_all()

    def send_snapshot(self, index: int) -> None:
        """Send the newest snapshot, although the peer may have the entries that it covers."""
        if not self._wants_snapshot and self.snapshot_sender.transfer is None:
            offered, ended_at = self._offered
            pause = _OFFER_PAUSE_TIMEOUTS * self._context.config.election_timeout
            if index != offered or self._context.runtime.monotonic() > ended_at + pause:
                self._offered, self._wants_snapshot = (index, math.inf), True
                self.probe_again()

    def send_records(self) -> None:
        """Send the incarnation records soon. Thread-safe.

        They travel on the open pipeline, because a new connection may be impossible to open, as in
        a DNS outage. Without a pipeline, the next probe carries them.
        """
        with self._lock:
            self._failures = 0
            self._records_due_after, self._send_pending = NO_INDEX, True
            self._changed.notify_all()

    def stop(self) -> None:
        """Signal all threads of this replicator to exit, without waiting for them."""
        self._stopped.set()
        with self._lock:
            self._changed.notify_all()
        if (window := self._window) is not None:
            window.pipeline.close()
        self.heartbeats.wake()

    def status(self) -> PeerStatus:
        """Return the peer's replication status. Takes no lock, so any thread may call it."""
        heartbeats, progress = self.heartbeats, self._progress
        state = "pipelining" if self._is_pipelining() else "probing"
        activity = self.snapshot_sender.transfer or state
        match, failures = progress.match_index, max(self._failures, heartbeats.failures)
        next_index = max(progress.next_index, match + 1)
        details = (heartbeats.last_contact, failures, heartbeats.last_error, str(activity))
        return PeerStatus(
            self._server, match, next_index, *details, heartbeats.peer_header, heartbeats.round_trip
        )

    def is_nonvoter_behind(self, last_index: int, commit_index: int) -> bool:
        """Return True for a working non-voter that lacks an entry or a commit. Thread-safe."""
        # A single failure may only be that of the connection to the peer's previous process.
        if self.heartbeats.failures or self._failures > 1 or self._stopped.is_set():
            return False
        has_log = self._progress.match_index >= last_index
        is_current = has_log and self._progress.knows_committed(commit_index)
        return self.heartbeats.is_nonvoter and not is_current

    def transfer_progress(self) -> TransferProgress:
        """Return how much the peer has received, including part of a message still in flight."""
        match = self._progress.match_index
        if (sending := self.snapshot_sender.transfer) is not None:
            seconds = self._context.runtime.monotonic() - sending.started_at
            return TransferProgress(match, sending.started_at, seconds, is_snapshot=True)
        if (window := self._window) is not None:
            return TransferProgress(match, window.pipeline, window.acknowledged_bytes())
        return TransferProgress(match, None, 0)

    def _is_pipelining(self) -> bool:
        return self._window is not None and not self._pipeline_broken

    # ---- replication thread ----

    def _run(self) -> None:
        try:
            while self._wait():
                self._replicate_once()
        except SupersededError:
            self._context.logger.debug(
                "stopping replication because the local log has entries from a later term peer=%s",
                self._server.id,
            )
        finally:
            self.stop()
            self._leave_pipeline()
            self._context.snapshot_slots.release(self._wake)

    def _wait(self) -> bool:
        """Wait until a request should be sent. Return False if the thread should exit."""
        context = self._context
        pause = random_timeout(context.runtime, context.config.commit_timeout)
        with self._lock:
            while not self._stopped.is_set():
                if self._is_finished():
                    return False
                window = self._window
                if window is None or self._pipeline_broken:
                    # Retry immediately after the first pipeline failure, and back off after further
                    # ones.
                    return self._failures <= self._pipeline_broken or self._wait_backoff()
                # Even an up-to-date peer gets the commit index periodically, because it may have
                # restarted.
                self._is_idle = self._progress.knows_committed(context.log.last_index())
                period = max(pause, context.config.heartbeat_timeout) if self._is_idle else pause
                if self.heartbeats.is_nonvoter:
                    self._is_idle = False  # so that sending does not wake this thread
                    period = _NONVOTER_IDLE_TIMEOUTS * context.config.heartbeat_timeout
                remaining = window.sent_at + period - context.runtime.monotonic()
                if remaining <= 0.0:
                    self._send_pending, remaining = True, period
                are_records_due = self._progress.next_index > self._records_due_after
                if (self._send_pending or are_records_due) and window.has_room():
                    return True
                limit = self._removal[1].remaining() if self._removal else None
                self._changed.wait(min(remaining, limit or remaining))
            return False

    def _wait_backoff(self) -> bool:
        """Wait out the backoff delay. Return False if the replicator was stopped.

        A successful heartbeat resets `_failures`, which ends the wait early.
        """
        delay = backoff(_BACKOFF_BASE, self._failures, _BACKOFF_CAP)
        deadline = Deadline(self._context.runtime, delay)
        while not self._stopped.is_set() and self._failures and not deadline.is_over():
            self._changed.wait(deadline.remaining())
        # Heartbeats are enough to notice the return of a non-voter.
        while not self._stopped.is_set() and self._is_nonvoter_down():
            self._changed.wait(_NONVOTER_IDLE_TIMEOUTS * self._context.config.heartbeat_timeout)
        return not self._stopped.is_set()

    def _is_nonvoter_down(self) -> bool:
        return bool(self.heartbeats.is_nonvoter and self._failures and self.heartbeats.failures)

    def _is_finished(self) -> bool:
        if self._removal is None:
            return False
        upto, deadline = self._removal
        return self._progress.knows_committed(upto) or deadline.is_over()

    def _replicate_once(self) -> None:
        """Send the peer what it needs next: entries, a log consistency check, or a snapshot.

        A failure increases the delay before the next attempt.
        """
        try:
            if self._wants_snapshot and self._try_acquire_slot():
                self._send_offered_snapshot()
            elif self._is_pipelining():
                self._send_next(may_block=True)
            else:
                self._probe()
        except LogCompactedError:
            self._try_snapshot()
        except RaftInternalError:
            raise  # a fault of this node, not of the peer, so the node must halt
        except (RaftError, OSError) as error:
            if isinstance(error, LogCorruptError):
                self._context.post(LogCorrupted(error))
            self._record_failure(error)

    def _record_failure(self, error: BaseException) -> None:
        with self._lock:
            failures = self._failures = self._failures + 1
        self.heartbeats.last_error = describe_error(error)
        count(self._context.metrics, "raft.replication.failed", peer_id=self._server.id)
        if _should_log_failure(failures) and not self.is_retired:  # a removed peer may stop
            self._context.logger.warning(
                "replication failed peer=%s failures=%d error=%s", self._server.id, failures, error
            )

    # ---- probing for the last matching entry ----

    def _probe(self) -> None:
        """Send an empty request to check whether the logs match at `next_index - 1` (§5.3)."""
        context = self._context
        self._leave_pipeline()
        with self._lock:
            self._pipeline_broken = False
            server, next_index = self._server, self._progress.next_index
        request = self._build_request_with_records(next_index)
        began = context.runtime.monotonic()
        response = self.heartbeats.exchange(
            server, replace(request, report=context.make_report(b""))
        )
        if context.metrics is not None:
            context.metrics.record_append_entries(server.id, began, 0)
        if self._is_newer_term(response.term, response.header):
            return
        self.heartbeats.record_contact(response.header, began)
        if not response.success:
            # Every log matches at index 0, unless the peer holds a user's restored snapshot that
            # was never committed. Only a snapshot from the leader can replace that.
            return (
                self._handle_rejection(response) if request.prev_log_index else self._try_snapshot()
            )
        # Do not reset `_failures` yet. A peer may accept an empty request like this one, but fail
        # on requests with entries.
        self._record_match(request.prev_log_index, response.header, request.leader_commit)
        self.heartbeats.end_backoff()
        self._enter_pipeline(server)

    def _build_request_with_records(self, next_index: int) -> AppendEntriesRequest:
        """Build an empty request that carries the latest records and committed term ranges.

        A peer accepts records only from a voter that it knows. So if it lacks the configuration
        that they belong to, they are sent again right after that entry.
        """
        context = self._context
        with self._lock:  # first, so that a change from now on is sent again
            self._records_due_after = math.inf
        records = context.incarnation_records(self._server.id)
        newest = max((record.since for record in records), default=NO_INDEX)
        if newest >= next_index:
            with self._lock:
                self._records_due_after = min(self._records_due_after, newest)
        return replace(
            _build_request(context, next_index, is_empty=True),
            records=records,
            term_ranges=context.term_ranges(),
        )

    def _handle_rejection(self, response: AppendEntriesResponse) -> None:
        with self._lock:
            lost_data = self._progress.record_rejection(response.last_log)
            failures = self._failures = self._progress.data_loss_count if lost_data else 0
        if failures and _should_log_failure(failures):
            self._context.logger.warning(
                "peer rejected entries that it had acknowledged peer=%s", self._server.id
            )

    def _record_match(self, index: int, peer: RPCHeader, leader_commit: int = NO_INDEX) -> None:
        with self._lock:
            self._progress.record_success(index, leader_commit)
        self._context.commitment.match(self._server.id, index, self, peer.incarnation)

    def _is_newer_term(self, term: int, peer: RPCHeader) -> bool:
        if term <= self._context.term:
            return False
        check_term(self._context.term, term)
        self._context.post(
            NewerTermSeen(self._context.term, term, self._server.id, peer.incarnation)
        )
        self._stopped.set()
        return True

    # ---- pipelining ----

    def _enter_pipeline(self, server: Server) -> None:
        context = self._context
        pipeline = open_pipeline(context, server)
        window = InflightWindow(
            pipeline, context.config.max_inflight_appends, context.runtime.monotonic()
        )
        with self._lock:
            self._window = window
            self._send_pending = True
        try:
            context.threads.spawn(f"pipe-{server.id}", lambda: self._receive(window))
        except NoThreadError:
            self._mark_broken(window)  # without a receiver thread, responses would never be read
            raise

    def _leave_pipeline(self) -> None:
        """Close the pipeline. Unacknowledged entries will be sent again."""
        with self._lock:
            window, self._window = self._window, None
            if window is not None:
                self._progress.rewind_to_match()
        if window is not None:
            window.pipeline.close()

    def _send_inline(self) -> None:
        """Send new entries on the calling thread, for as long as that cannot block."""
        try:
            while self._send_pending and self._send_next(may_block=False):
                pass
        except SupersededError:
            pass  # the replication thread will get the same error and exit
        except (RaftError, OSError) as error:
            self._record_failure(error)

    def _send_next(self, *, may_block: bool) -> bool:
        """Send new records, the next entries, or an empty request that carries the commit index.

        Return False if that is left to another thread, in which case `_send_pending` stays set.
        Only the replication thread may block.
        """
        context = self._context
        with self._lock:
            window = self._window
            if window is None or self._pipeline_broken or not window.has_room():
                return False
            window.is_sending, window.sent_at = True, context.runtime.monotonic()
            self._send_pending, next_index = False, self._progress.next_index
        is_sent = False
        try:
            if next_index > self._records_due_after:
                request = self._build_request_with_records(next_index) if may_block else None
            elif may_block or context.log.cached(next_index - 1):
                request = _build_request(context, next_index)
            else:
                request = None
            if request and (may_block or window.can_send_without_blocking(request.size())):
                self._send(window, request)
                is_sent = True
        finally:
            window.is_sending = False
            if not (is_sent or may_block):
                self._wake()
        return is_sent

    def _send(self, window: InflightWindow, request: AppendEntriesRequest) -> None:
        last = request.prev_log_index + len(request.entries)
        with self._lock:
            if window is not self._window or self._pipeline_broken:
                return
            if self._is_idle:
                # Wake the replication thread from its long idle sleep. It must send the new commit
                # index once these entries commit.
                self._changed.notify_all()
            window.inflight.append(InflightRequest(last, window.sent_at, request))
            self._progress.next_index = last + 1
            if last < self._context.log.last_index() or last >= self._records_due_after:
                self._send_pending = True
        try:
            window.pipeline.append_entries(request)
        except RaftError, OSError:
            self._mark_broken(window)
            raise

    def _receive(self, window: InflightWindow) -> None:
        """Run the receiver thread: handle responses in order until the pipeline is closed."""
        now, limit = self._context.runtime.monotonic, self._context.config.disk_stall_timeout
        while self._window is window:
            try:
                response = window.pipeline.receive(window.time_until_timeout(now(), limit))
                if not self._handle_response(window, response):
                    return
            except (RaftError, OSError) as error:
                if (
                    isinstance(error, RPCTimeoutError)
                    and window.time_until_timeout(now(), limit) > 0.0
                ):
                    continue  # the oldest request was sent during the wait, and has time left
                if self._mark_broken(window):
                    self._record_failure(error)
                return
            if self._send_pending:
                self._send_inline()

    def _handle_response(self, window: InflightWindow, response: AppendEntriesResponse) -> bool:
        """Handle one pipelined response. Return False if the pipeline must be closed."""
        context, peer = self._context, response.header
        if self._is_newer_term(response.term, peer):
            self._mark_broken(window)
            return False
        with self._lock:
            if self._window is not window or not window.inflight:
                return False
            last_index, sent_at, request = window.inflight.popleft()
            window.round_trip = self.heartbeats.round_trip
            self.heartbeats.record_contact(peer, sent_at)
            if response.success:
                self._failures = 0
                self._progress.record_success(last_index, request.leader_commit)
            else:
                self._pipeline_broken = True
            if self._pipeline_broken or self._removal is not None:
                self._changed.notify_all()
        if context.metrics is not None:
            context.metrics.record_append_entries(self._server.id, sent_at, len(request.entries))
        if response.has_news:
            self.heartbeats.request_heartbeat()
        if response.success:
            context.commitment.match(self._server.id, last_index, self, peer.incarnation)
        return response.success

    def _on_peer_reconnected(self) -> None:
        """Restart replication immediately, because heartbeats to the peer succeed again.

        This ends the backoff, and aborts any request that is stuck on the old connection.
        """
        window = self._window
        self.probe_again()
        if window is not None:
            window.pipeline.close()

    def _mark_broken(self, window: InflightWindow) -> bool:
        """Mark a pipeline as broken, unless it has already been replaced.

        Return True if it was the current pipeline and the replicator is still running.
        """
        with self._lock:
            if self._window is not window:
                return False
            self._pipeline_broken = True
            self._changed.notify_all()
            return not self._stopped.is_set()

    # ---- snapshots ----

    def _try_snapshot(self) -> None:
        """Send the newest snapshot, and on success continue with the entries after it."""
        self._leave_pipeline()
        if not self._try_acquire_slot():
            with self._lock:
                if not self._stopped.is_set():
                    self._changed.wait(self._context.config.heartbeat_timeout)
            return None
        try:
            return self._transfer_snapshot()
        finally:
            self._context.snapshot_slots.release(self._wake)

    def _try_acquire_slot(self) -> bool:
        if self.heartbeats.failures:  # it would hold the slot until connecting has timed out
            self._context.snapshot_slots.release(self._wake)
            return False
        is_voter = not self.heartbeats.is_nonvoter
        return self._context.snapshot_slots.try_acquire(self._wake, is_voter=is_voter)

    def _transfer_snapshot(self) -> None:
        began = self._context.runtime.monotonic()
        try:
            meta, response = self.snapshot_sender.send(self._server, self._stopped)
            if self._is_newer_term(response.term, response.header):
                return
        except (RaftError, OSError) as error:
            return self._record_failure(error)
        self.heartbeats.record_contact(response.header, began)
        if self._wants_snapshot and meta.index < self._offered[0]:
            # The offered snapshot is lost, and this peer cannot make up for it with the log.
            self._context.post(SnapshotNeeded(self._context.term))
        if not response.success:
            return self._record_failure(
                SnapshotError("the peer rejected the snapshot: see the peer's log output")
            )
        with self._lock:
            self._failures = 0
            self._progress.resume_after_snapshot(meta.index)
        self._record_match(meta.index, response.header)

    def _send_offered_snapshot(self) -> None:
        """Send the snapshot that `send_snapshot` has asked for, and note when that ended."""
        self._try_snapshot()
        self._offered = self._offered[0], self._context.runtime.monotonic()
        self._wants_snapshot = False


def _should_log_failure(count: int) -> bool:
    """Return True if the `count`th occurrence of a failure should be logged."""
    return count in (1, 10, 100) or count % 1000 == 0


def _build_request(
    context: ReplicationContext, next_index: int, *, is_empty: bool = False
) -> AppendEntriesRequest:
    """Build an AppendEntries request starting at `next_index`, as large as the limits allow.

    Raises:
        SupersededError: the log has an entry of a later term, so this leadership has ended and the
            replicator must stop.
    """
    config, log = context.config, context.log
    prev_index = next_index - 1
    prev_term, commit = log.term_at(prev_index), context.commit_index()
    entries: tuple[Log, ...] = ()
    if next_index <= log.last_index() and not is_empty:
        entries = log.entries(next_index, config.max_append_entries, config.max_append_bytes)
    if prev_term > context.term or (entries and entries[-1].term > context.term):
        raise SupersededError
    return AppendEntriesRequest(
        context.header, context.term, prev_index, prev_term, entries, commit
    )
