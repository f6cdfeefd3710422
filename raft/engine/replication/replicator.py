"""One leader's work for one peer in one term: entries and snapshots (§5.3, §7).

Two threads: *repl* finds where the logs agree and sends what is missing; *pipe* takes the answers
of the requests that are on the way. What they learn goes to `Commitment` and, by message, to the
main thread. Heartbeats have a thread of their own (`heartbeat.py`).

To wake repl takes longer than to send a small request. So the leader's main thread sends new
entries itself, and pipe sends those that came while the window was full. If that might have to
wait, repl sends them.

A peer is in one of three states (`PeerState`):

            accepts an empty request: the logs agree
           ┌─────────────────────────────────────────┐
           │                                         ▼
        PROBING ◄──────────────────────────────── PIPELINING
         ▲   │    refuses one, a call fails, its     │
         │   │    address changes, or it is back     │
         │   └──────────────────┬────────────────────┘
         │                      ▼   the entries that it needs are compacted
         └────────────────── SNAPSHOT
           has taken it, or that failed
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

_BACKOFF_BASE = 0.01  # seconds after the first failure, doubling
_BACKOFF_CAP = 10.0  # a heartbeat that is answered ends it earlier (departure 12, returning peers)


class PeerState(Enum):
    """What is done for a peer, as `Raft.peers` shows it. The module's docstring has the changes."""

    PROBING = "probing"  # one request at a time asks where the logs agree
    PIPELINING = "pipelining"  # what is new is sent before the answers to the last are here
    SNAPSHOT = "snapshot"  # the newest snapshot is on its way, with how much of it


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """What is known about a peer, as a copy. `failures` are those in a row, of whatever is sent."""

    server: Server
    match_index: int
    next_index: int
    last_contact: float
    failures: int
    last_error: str
    activity: str
    header: RPCHeader  # of its latest answer
    round_trip: float


class Reach(NamedTuple):
    """How far a peer has got, for `CommitWatch` alone.

    Its match is durable there. What of its next message has `arrived` by some way is not: that is
    in bytes, or in seconds that a snapshot is sent for, and begins anew on another way.
    """

    match_index: int
    way: object
    arrived: float


class PeerReplicator:
    """Replicates to one peer until stopped. Each thread's own state is marked as such.

    Invariants: no more requests are unanswered than the `Window` allows;
    no entry of a later term than this leadership's is ever sent.
    """

    def __init__(self, links: Links, server: Server, next_index: int) -> None:
        self._links = links
        self.is_retired = False  # see `Source`
        self._stopped = links.runtime.event()  # set once, by any thread: all threads here end
        self._lock = links.runtime.lock()  # guards all below
        self._changed = links.runtime.condition(self._lock)  # wakes repl
        self._server = server  # the main thread changes it when the address does
        self._progress = Progress(next_index)
        self._failures = 0  # in a row: the pause before the next try grows with them
        self._kicked = True  # something is new since the last request: entries, or the commit index
        self._farewell: tuple[int, Deadline] | None = None  # a removed peer's last chance
        self._window: Window | None = None  # the pipeline in use
        self._broken = False  # the pipeline has failed: repl leaves it, and probes
        self._is_idle = False  # repl waits for long: the peer knows all that we do
        self.sender = SnapshotSender(links)  # repl only
        self.heart = Heartbeats(links, server, self._stopped, self._peer_is_back)

    def start(self) -> None:
        """Start the threads."""
        peer = self._server.id
        self._links.threads.spawn(f"repl-{peer}", self._run)
        self._links.threads.spawn(f"beat-{peer}", self.heart.run)

    # ---- main thread ----

    def kick(self) -> None:
        """Say that there is something new to send; it leaves at once if it can."""
        self._kicked = True
        self._send_here()

    def move(self, server: Server) -> None:
        """Use another address from now on."""
        with self._lock:
            self._server = server
        self.probe_again()
        self.heart.move(server)

    def finish(self, upto: int, seconds: float) -> None:
        """Let a removed peer learn of its removal at `upto` in so many seconds, and not count."""
        self.heart.discount()
        self._links.commitment.retire(self)
        with self._lock:
            self._farewell = (upto, Deadline(self._links.runtime, seconds))
            self._changed.notify_all()

    def probe_again(self) -> None:
        """Ask where the logs agree, as at the start: the peer is told all that it is told then."""
        with self._lock:
            self._failures = 0
            self._broken = True
            self._changed.notify_all()

    def stop(self) -> None:
        """End all threads soon; does not wait for them."""
        self._stopped.set()
        with self._lock:
            self._changed.notify_all()
        if (window := self._window) is not None:
            window.pipeline.close()
        self.heart.wake()

    def status(self) -> PeerStatus:
        """Return what is known about the peer; any thread, as it takes no lock."""
        heart, progress = self.heart, self._progress
        doing = self.sender.transfer or self._state().value
        match, failures = progress.match_index, max(self._failures, heart.failures)
        after = max(progress.next_index, match + 1)
        told = (heart.last_contact, failures, heart.last_error, str(doing))
        return PeerStatus(self._server, match, after, *told, heart.peer, heart.round_trip)

    def reach(self) -> Reach:
        """Return how far the peer has got, a large message that is on its way included."""
        match, sending, window = self._progress.match_index, self.sender.transfer, self._window
        if sending is not None:
            return Reach(match, sending.since, self._links.runtime.monotonic() - sending.since)
        way, arrived = (None, 0) if window is None else (window.pipeline, window.acknowledged())
        return Reach(match, way, arrived)

    def _state(self) -> PeerState:
        if self.sender.transfer is not None:
            return PeerState.SNAPSHOT
        return PeerState.PIPELINING if self._window and not self._broken else PeerState.PROBING

    # ---- repl thread ----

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
        """Wait until there is something to send, or to tell; False to end."""
        links = self._links
        pause = random_timeout(links.runtime, links.config.commit_timeout)
        with self._lock:
            while not self._stopped.is_set():
                if self._is_finished():
                    return False
                window = self._window
                if window is None or self._broken:
                    # The first break costs no wait.
                    return self._failures <= self._broken or self._wait_backoff()
                # A peer that knows everything is told now and then: it may have restarted since.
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
        """Wait after failures; an answered heartbeat sets `_failures` to 0 and ends it."""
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
        """Do one step; what goes wrong is counted, and the next step waits longer."""
        try:
            if self._state() is PeerState.PIPELINING:
                self._send_next()
            else:
                self._leave_pipeline()
                self._probe()
        except LogCompactedError:
            self._try_snapshot()
        except RaftInternalError:
            raise  # of this node, not of the peer: it must stop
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

    # ---- finding where the logs agree ----

    def _probe(self) -> None:
        """Ask with an empty request whether the logs agree up to next_index - 1 (§5.3)."""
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
            # Without entries before: it holds a restore that was lost (departure 19).
            return self._refused(answer) if request.prev_log_index else self._try_snapshot()
        # Failures count until entries are accepted: a peer may fail on these alone.
        self._matched(request.prev_log_index, answer.header, request.leader_commit)
        self.heart.end_backoff()
        self._enter_pipeline(server)

    def _refused(self, answer: AppendEntriesResponse) -> None:
        with self._lock:
            denies = self._progress.refused(answer.last_log)
            failures = self._failures = self._progress.denials if denies else 0
        if failures and _is_told(failures):
            self._links.logger.warning("refuses acknowledged entries peer=%s", self._server.id)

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

    # ---- the pipeline: repl sends, pipe receives ----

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
            self._break(window)  # nobody would hear its answers
            raise

    def _leave_pipeline(self) -> None:
        """Tear the window down; what was not acknowledged will be sent again."""
        with self._lock:
            window, self._window = self._window, None
            if window is not None:
                self._progress.resume()
        if window is not None:
            window.pipeline.close()

    def _claim(self) -> Window | None:
        """Take on the next request. None if another thread sends, or the window is full.

        Either that thread or `pipe` sends what is new, for `_kicked` stays True.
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
        """Let others send; wake repl if it has to send this one."""
        with self._lock:
            window.is_sending = False
            if not is_sent:
                self._kicked = True
                self._changed.notify_all()

    def _send_next(self) -> None:
        """Send what comes next, or an empty request that tells the commit index; repl."""
        if window := self._claim():
            try:
                self._send(window, _request(self._links, self._progress.next_index))
            finally:
                self._release(window, is_sent=True)

    def _send_here(self) -> None:
        """Send what is new on the calling thread if that takes no waiting; else repl does."""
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
                pass  # repl finds the same, and ends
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
                self._changed.notify_all()  # repl has to tell the peer when this is committed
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
        """Run the loop of the pipe thread: take answers in order until the pipeline is left."""
        now, limit = self._links.runtime.monotonic, self._links.config.disk_stall_timeout
        while self._window is window:
            try:
                answer = window.pipeline.receive(window.patience(now(), limit))
                if not self._take_answer(window, answer):
                    return
            except (RaftError, OSError) as error:
                if isinstance(error, RPCTimeoutError) and window.patience(now(), limit) > 0.0:
                    continue  # the wait began before the oldest request left
                if self._break(window):
                    self._failed(error)
                return
            self._send_here()

    def _take_answer(self, window: Window, answer: AppendEntriesResponse) -> bool:
        """Note an answer; False when it ends the pipeline."""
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
        """Departure 12: what waits, or hangs on an old connection, starts over at once."""
        window = self._window
        self.probe_again()
        if window is not None:
            window.pipeline.close()

    def _break(self, window: Window) -> bool:
        """Mark a pipeline as useless; True if it was the one in use."""
        with self._lock:
            if self._window is not window:
                return False
            self._broken = True
            self._changed.notify_all()
            return not self._stopped.is_set()

    # ---- snapshots ----

    def _try_snapshot(self) -> None:
        """Send the newest snapshot; the peer goes on behind it."""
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
            return self._failed(SnapshotError("the peer did not take the snapshot: see its log"))
        with self._lock:
            self._failures = 0
            self._progress.restart_at(meta.index)
        self._matched(meta.index, answer.header)


def _measure(links: Links, server: Server, began: float, count: int) -> None:
    if links.metrics is not None:
        links.metrics.appended(server.id, began, count)


def _is_told(count: int) -> bool:
    """Tell whether the log mentions a fault that has come so often."""
    return count in (1, 10, 100) or count % 1000 == 0


def _request(links: Links, next_index: int, *, is_empty: bool = False) -> AppendEntriesRequest:
    """Build a request with what comes next, as much as one may have.

    An entry of a later term ends this replicator (law 4).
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
