"""Replicates the leader's log entries and snapshots to one peer during one term (§5.3, §7).

Each peer has two threads here. The replication thread (`repl`) finds the last matching entry and
sends what the peer is missing. The receiver thread (`pipe`) handles the responses to in-flight
requests. Both report to `Commitment`, and by message to the main thread. Heartbeats have their own
thread (`heartbeat.py`).

Waking the replication thread takes longer than sending a small request. So the leader's main thread
sends new entries itself, and the receiver thread sends those that arrived while the window was
full. The replication thread takes over whenever sending might block.

A peer is in one of three states (`PeerState`):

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

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple

from raft.engine.inbox_messages import LogCorrupted, NewerTermSeen
from raft.engine.replication.heartbeat import Heartbeats, Links
from raft.engine.replication.pipeline import Progress, Sent, Window, open_pipeline
from raft.engine.replication.send_snapshot import SnapshotSender, SupersededError
from raft.engine.validation import check_term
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
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RPCHeader,
)
from raft.metrics import count
from raft.runtime import Deadline, backoff, random_timeout
from raft.types import NO_INDEX, NO_TERM, Log, Server

_BACKOFF_BASE = 0.01  # retry delay in seconds after the first failure; doubles each time
_BACKOFF_CAP = 10.0  # Maximum retry delay in seconds. A successful heartbeat ends the delay early.


class PeerState(Enum):
    """A peer's replication state, as shown by `Raft.peers`.

    The module docstring has a diagram of the transitions.
    """

    PROBING = "probing"  # searching for the last matching entry, one request at a time
    PIPELINING = "pipelining"  # sending new entries without waiting for earlier responses
    SNAPSHOT = "snapshot"  # sending the newest snapshot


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


class Reach(NamedTuple):
    """How much data a peer has received. `CommitWatch` uses this to detect a commit stall.

    `match_index` is durable on the peer. `arrived` measures the transfer in progress, which is not
    durable: in bytes for a pipeline, or in seconds for a snapshot. `way` identifies that pipeline
    or snapshot transfer, and `arrived` starts over when it changes.
    """

    match_index: int
    way: object
    arrived: float


class PeerReplicator:
    """Replicates the leader's log to one peer until it is stopped.

    Invariants: the number of in-flight requests never exceeds what the `Window` allows, and no
    entry of a term later than the leader's is ever sent.
    """

    def __init__(self, links: Links, server: Server, next_index: int) -> None:
        self._links = links
        self.is_retired = False  # set by `Commitment.retire` when the peer is removed
        # Any thread may set this event to stop all threads of this replicator.
        self._stopped = links.runtime.event()
        self._lock = links.runtime.lock()  # guards the attributes below
        self._changed = links.runtime.condition(self._lock)  # wakes the replication thread
        self._server = server  # replaced by the main thread when the peer's address changes
        self._progress = Progress(next_index)
        self._failures = 0  # consecutive failures, which determine the backoff
        self._kicked = True  # True if there are new entries or a new commit index to send
        # For a removed peer: the index of the entry that removes it, and the deadline for
        # delivering that entry.
        self._farewell: tuple[int, Deadline] | None = None
        self._window: Window | None = None  # the current pipeline, or None
        # True if the replication thread must close the pipeline and probe again.
        self._broken = False
        # True if the peer is up to date, in which case the replication thread sleeps longer.
        self._is_idle = False
        self.sender = SnapshotSender(links)  # used by the replication thread
        self.heart = Heartbeats(links, server, self._stopped, self._peer_is_back)

    def start(self) -> None:
        """Start the replication thread and the heartbeat thread."""
        peer = self._server.id
        self._links.threads.spawn(f"repl-{peer}", self._run)
        self._links.threads.spawn(f"beat-{peer}", self.heart.run)

    # ---- main thread ----

    def kick(self) -> None:
        """Signal that there are new entries or a new commit index, and send now if possible."""
        self._kicked = True
        self._send_here()

    def move(self, server: Server) -> None:
        """Switch replication and heartbeats to the peer's new address."""
        with self._lock:
            self._server = server
        self.probe_again()
        self.heart.move(server)

    def finish(self, upto: int, seconds: float) -> None:
        """Stop counting a removed peer toward quorums, and wind down replication to it.

        Replication continues for at most `seconds`, until the peer knows that its removal at index
        `upto` is committed.
        """
        self.heart.discount()
        self._links.commitment.retire(self)
        with self._lock:
            self._farewell = (upto, Deadline(self._links.runtime, seconds))
            self._changed.notify_all()

    def probe_again(self) -> None:
        """Return to the probing state. The probe also resends the incarnation records."""
        with self._lock:
            self._failures = 0
            self._broken = True
            self._changed.notify_all()

    def stop(self) -> None:
        """Signal all threads of this replicator to exit, without waiting for them."""
        self._stopped.set()
        with self._lock:
            self._changed.notify_all()
        if (window := self._window) is not None:
            window.pipeline.close()
        self.heart.wake()

    def status(self) -> PeerStatus:
        """Return the peer's replication status. Takes no lock, so any thread may call it."""
        heart, progress = self.heart, self._progress
        doing = self.sender.transfer or self._state().value
        match, failures = progress.match_index, max(self._failures, heart.failures)
        after = max(progress.next_index, match + 1)
        told = (heart.last_contact, failures, heart.last_error, str(doing))
        return PeerStatus(self._server, match, after, *told, heart.peer, heart.round_trip)

    def reach(self) -> Reach:
        """Return how much the peer has received, including part of a message still in flight."""
        match, sending, window = self._progress.match_index, self.sender.transfer, self._window
        if sending is not None:
            return Reach(match, sending.since, self._links.runtime.monotonic() - sending.since)
        way, arrived = (None, 0) if window is None else (window.pipeline, window.acknowledged())
        return Reach(match, way, arrived)

    def _state(self) -> PeerState:
        if self.sender.transfer is not None:
            return PeerState.SNAPSHOT
        return PeerState.PIPELINING if self._window and not self._broken else PeerState.PROBING

    # ---- replication thread ----

    def _run(self) -> None:
        try:
            while self._wait():
                self._advance()
        except SupersededError:
            self._links.logger.debug("log has entries of a later term peer=%s", self._server.id)
        finally:
            self.stop()
            self._leave_pipeline()

    def _wait(self) -> bool:
        """Wait until a request should be sent. Return False if the thread should exit."""
        links = self._links
        pause = random_timeout(links.runtime, links.config.commit_timeout)
        with self._lock:
            while not self._stopped.is_set():
                if self._is_finished():
                    return False
                window = self._window
                if window is None or self._broken:
                    # Retry immediately after the first pipeline failure, and back off after further
                    # ones.
                    return self._failures <= self._broken or self._wait_backoff()
                # Even an up-to-date peer gets the commit index periodically, because it may have
                # restarted.
                self._is_idle = self._progress.knows_committed(links.log.last_index())
                period = max(pause, links.config.heartbeat_timeout) if self._is_idle else pause
                remaining = window.sent_at + period - links.runtime.monotonic()
                if remaining <= 0.0:
                    self._kicked, remaining = True, period
                if self._kicked and window.has_room():
                    return True
                limit = self._farewell[1].remaining() if self._farewell else None
                self._changed.wait(min(remaining, limit or remaining))
            return False

    def _wait_backoff(self) -> bool:
        """Wait out the backoff delay. Return False if the replicator was stopped.

        A successful heartbeat resets `_failures`, which ends the wait early.
        """
        delay = backoff(_BACKOFF_BASE, self._failures, _BACKOFF_CAP)
        deadline = Deadline(self._links.runtime, delay)
        while not self._stopped.is_set() and self._failures and not deadline.is_over():
            self._changed.wait(deadline.remaining())
        return not self._stopped.is_set()

    def _is_finished(self) -> bool:
        if self._farewell is None:
            return False
        upto, deadline = self._farewell
        return self._progress.knows_committed(upto) or deadline.is_over()

    def _advance(self) -> None:
        """Send the next request, probe or snapshot. A failure increases the backoff."""
        try:
            if self._state() is PeerState.PIPELINING:
                self._send_next()
            else:
                self._leave_pipeline()
                self._probe()
        except LogCompactedError:
            self._try_snapshot()
        except RaftInternalError:
            raise  # a fault of this node, not of the peer, so the node must halt
        except (RaftError, OSError) as error:
            if isinstance(error, LogCorruptError):
                self._links.post(LogCorrupted(error))
            self._failed(error)

    def _failed(self, error: BaseException) -> None:
        with self._lock:
            failures = self._failures = self._failures + 1
        self.heart.last_error = describe_error(error)
        count(self._links.metrics, "raft.replication.failed", peer_id=self._server.id)
        if _is_told(failures):
            self._links.logger.warning(
                "replication failed peer=%s failures=%d error=%s", self._server.id, failures, error
            )

    # ---- probing for the last matching entry ----

    def _probe(self) -> None:
        """Send an empty request to check whether the logs match at `next_index - 1` (§5.3)."""
        links = self._links
        with self._lock:
            self._broken = False
            server, next_index = self._server, self._progress.next_index
        request = replace(_request(links, next_index, is_empty=True), notes=links.notes(server.id))
        began = links.runtime.monotonic()
        answer = links.transport.append_entries(
            server.id, server.address, request, links.config.heartbeat_timeout
        )
        _measure(links, server, began, 0)
        if self._is_newer_term(answer.term, answer.header):
            return
        self.heart.touch(answer.header, began)
        if not answer.success:
            # A peer that rejects a probe at index 0 holds a user restore that was never committed.
            # Only a snapshot can replace that.
            return self._refused(answer) if request.prev_log_index else self._try_snapshot()
        # Do not reset `_failures` yet: a peer may accept empty probes but fail on requests with
        # entries.
        self._matched(request.prev_log_index, answer.header, request.leader_commit)
        self.heart.end_backoff()
        self._enter_pipeline(server)

    def _refused(self, answer: AppendEntriesResponse) -> None:
        with self._lock:
            denies = self._progress.refused(answer.last_log)
            failures = self._failures = self._progress.denials if denies else 0
        if failures and _is_told(failures):
            self._links.logger.warning(
                "peer rejected entries that it had acknowledged peer=%s", self._server.id
            )

    def _matched(self, index: int, peer: RPCHeader, leader_commit: int = NO_INDEX) -> None:
        with self._lock:
            self._progress.accepted(index, leader_commit)
        self._links.commitment.match(self._server.id, index, self, peer.incarnation)

    def _is_newer_term(self, term: int, peer: RPCHeader) -> bool:
        if term <= self._links.term:
            return False
        check_term(self._links.term, term)
        self._links.post(NewerTermSeen(self._links.term, term, self._server.id, peer.incarnation))
        self._stopped.set()
        return True

    # ---- pipelining ----

    def _enter_pipeline(self, server: Server) -> None:
        links = self._links
        pipeline = open_pipeline(links, server)
        window = Window(pipeline, links.config.max_inflight_appends, links.runtime.monotonic())
        with self._lock:
            self._window = window
            self._kicked = True
        try:
            links.threads.spawn(f"pipe-{server.id}", lambda: self._receive(window))
        except NoThreadError:
            self._break(window)  # without a receiver thread, responses would never be read
            raise

    def _leave_pipeline(self) -> None:
        """Close the pipeline. Unacknowledged entries will be sent again."""
        with self._lock:
            window, self._window = self._window, None
            if window is not None:
                self._progress.resume()
        if window is not None:
            window.pipeline.close()

    def _claim(self) -> Window | None:
        """Claim the right to send the next request, and return the window to send it on.

        Return None if there is no usable pipeline, another thread is sending, or the window is
        full. `_kicked` then stays set, so another thread sends the new entries later.
        """
        with self._lock:
            window = self._window
            if window is None or self._broken or not window.has_room():
                return None
            window.is_sending = True
            window.sent_at = self._links.runtime.monotonic()
            self._kicked = False
            return window

    def _release(self, window: Window, *, is_sent: bool) -> None:
        """Release the right to send. If nothing was sent, wake the replication thread to send."""
        with self._lock:
            window.is_sending = False
            if not is_sent:
                self._kicked = True
                self._changed.notify_all()

    def _send_next(self) -> None:
        """Send the next entries, or an empty request that carries the commit index.

        Runs on the replication thread, and may block.
        """
        if window := self._claim():
            try:
                self._send(window, _request(self._links, self._progress.next_index))
            finally:
                self._release(window, is_sent=True)

    def _send_here(self) -> None:
        """Send new entries on the calling thread if that cannot block.

        Otherwise, leave them to the replication thread.
        """
        is_sent = True
        while is_sent and self._kicked and (window := self._claim()):
            is_sent = False
            try:
                if self._links.log.holds(self._progress.next_index - 1):
                    request = _request(self._links, self._progress.next_index)
                    if window.takes_at_once(request):
                        self._send(window, request)
                        is_sent = True
            except SupersededError:
                pass  # the replication thread will get the same error and exit
            except (RaftError, OSError) as error:
                self._failed(error)
            finally:
                self._release(window, is_sent=is_sent)

    def _send(self, window: Window, request: AppendEntriesRequest) -> None:
        last = request.prev_log_index + len(request.entries)
        with self._lock:
            if window is not self._window or self._broken:
                return
            if self._is_idle:
                # Wake the idle replication thread, which must send the commit index once these
                # entries commit.
                self._changed.notify_all()
            window.unanswered.append(Sent(last, window.sent_at, request))
            self._progress.next_index = last + 1
            if last < self._links.log.last_index():
                self._kicked = True
        try:
            window.pipeline.append_entries(request)
        except (RaftError, OSError):
            self._break(window)
            raise

    def _receive(self, window: Window) -> None:
        """Run the receiver thread: handle responses in order until the pipeline is closed."""
        now, limit = self._links.runtime.monotonic, self._links.config.disk_stall_timeout
        while self._window is window:
            try:
                answer = window.pipeline.receive(window.patience(now(), limit))
                if not self._take_answer(window, answer):
                    return
            except (RaftError, OSError) as error:
                if isinstance(error, RPCTimeoutError) and window.patience(now(), limit) > 0.0:
                    continue  # the oldest request was sent during the wait, and has time left
                if self._break(window):
                    self._failed(error)
                return
            self._send_here()

    def _take_answer(self, window: Window, answer: AppendEntriesResponse) -> bool:
        """Handle one pipelined response. Return False if the pipeline must be closed."""
        if self._is_newer_term(answer.term, answer.header):
            self._break(window)
            return False
        with self._lock:
            if self._window is not window or not window.unanswered:
                return False
            sent = window.answered(self.heart.round_trip)
            self.heart.touch(answer.header, sent.at)
            if answer.success:
                self._failures = 0
                self._progress.accepted(sent.last, sent.request.leader_commit)
            else:
                self._broken = True
            if self._broken or self._farewell is not None:
                self._changed.notify_all()
        _measure(self._links, self._server, sent.at, len(sent.request.entries))
        if answer.success:
            self._links.commitment.match(
                self._server.id, sent.last, self, answer.header.incarnation
            )
        return answer.success

    def _peer_is_back(self) -> None:
        """Restart replication immediately, because heartbeats to the peer succeed again.

        This ends the backoff, and aborts any request that is stuck on the old connection.
        """
        window = self._window
        self.probe_again()
        if window is not None:
            window.pipeline.close()

    def _break(self, window: Window) -> bool:
        """Mark a pipeline as broken. Return True if it is current and the replicator is running."""
        with self._lock:
            if self._window is not window:
                return False
            self._broken = True
            self._changed.notify_all()
            return not self._stopped.is_set()

    # ---- snapshots ----

    def _try_snapshot(self) -> None:
        """Send the newest snapshot, and on success continue with the entries after it."""
        self._leave_pipeline()
        began = self._links.runtime.monotonic()
        try:
            meta, answer = self.sender.send(self._server, self._stopped)
            if self._is_newer_term(answer.term, answer.header):
                return
        except (RaftError, OSError) as error:
            return self._failed(error)
        self.heart.touch(answer.header, began)
        if not answer.success:
            return self._failed(
                SnapshotError("the peer rejected the snapshot: see the peer's log output")
            )
        with self._lock:
            self._failures = 0
            self._progress.restart_at(meta.index)
        self._matched(meta.index, answer.header)


def _measure(links: Links, server: Server, began: float, count: int) -> None:
    if links.metrics is not None:
        links.metrics.appended(server.id, began, count)


def _is_told(count: int) -> bool:
    """Return True if the `count`th occurrence of a failure should be logged."""
    return count in (1, 10, 100) or count % 1000 == 0


def _request(links: Links, next_index: int, *, is_empty: bool = False) -> AppendEntriesRequest:
    """Build an AppendEntries request starting at `next_index`, as large as the limits allow.

    Raises:
        SupersededError: the log has an entry of a later term, so this leadership has ended and the
            replicator must stop.
    """
    config, log = links.config, links.log
    prev_index = next_index - 1
    prev_term = log.term_at(prev_index) if prev_index else NO_TERM
    commit = links.commit_index()
    count = min(config.max_append_entries, log.last_index() - prev_index)
    entries: tuple[Log, ...] = ()
    if count > 0 and not is_empty:
        entries = log.entries(next_index, count, config.max_append_bytes)
    if prev_term > links.term or (entries and entries[-1].term > links.term):
        raise SupersededError
    return AppendEntriesRequest(links.header, links.term, prev_index, prev_term, entries, commit)
