"""The leader lease and leadership verification (thesis 6.2, 6.4).

The leader lease makes a leader step down when it loses contact with a quorum.

Reads are confirmed by a round of heartbeats, or by the request of a follower that completes a
quorum. They never rely on the leader lease. They rely on no other clock either, unless the caller
explicitly asks for a lease read (see `read_lease.py`).
"""

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from raft.consensus.core import Core
from raft.consensus.inbox_messages import PeerIncarnationSeen, ReadBarrier, VerifyLeader
from raft.consensus.read_lease import ReadLease
from raft.consensus.replication.commitment import Commitment, majority_index
from raft.consensus.replication.peers import Peers
from raft.messages import RPCHeader
from raft.runtime import was_stalled
from raft.types import Configuration, ServerID
lazy from raft.engine.leader_hooks import LeaderHooks

MIN_CHECK_INTERVAL = 0.01  # minimum seconds between two checks of the leader lease
# How many times per lease period the leader checks whether its process was paused.
_CHECKS_PER_LEASE = 5
# The number of process pauses to remember. Fewer than this can occur in two lease periods.
_MAX_RECORDED_PAUSES = 16


class LeaderLease:
    """Tracks the deadline by which the leader must hear from a quorum. Main thread only.

    The lease is polled several times per period to detect pauses of this process, such as a held
    GIL or a suspended machine. No response can be read during a pause, so the peers get a full
    lease period afterwards. Until a quorum is in contact again, each further pause extends the
    lease by the length of that pause. These extensions are limited to one period in total. So a
    pause alone does not end leadership, but a process that barely runs cannot stay the leader.

    Contact with a peer is timed from the arrival of its response, so high latency is not mistaken
    for silence. A new leader has `heartbeat_timeout` to make its first contact, because a new
    connection takes three round trips.

    The safety of reads and of `verify_leader` does not depend on this lease.
    """

    def __init__(self, seconds: float, now: float) -> None:
        self._seconds = seconds
        # The end time and the length of each recent pause of this process.
        self._stalls: deque[tuple[float, float]] = deque(maxlen=_MAX_RECORDED_PAUSES)
        self.renew(now, seconds)

    def renew(self, now: float, seconds: float) -> None:
        """Renew the lease for `seconds` from `now`, after contact with a quorum."""
        self._was_extended_for_pause = False
        # No response can be read while this process is paused, so `detect_pause` extends the lease.
        # This is the total number of seconds that it may still add after the first pause.
        self._extension_budget = self._seconds
        self._expires_at = now + seconds
        self._schedule_check(now)

    def _schedule_check(self, now: float) -> None:
        self._checked_at = now
        self.next_check_at = min(self._expires_at, now + self._seconds / _CHECKS_PER_LEASE)

    def detect_pause(self, now: float) -> float:
        """Schedule the next check, and extend the lease if this process was paused.

        Return the seconds by which a pause has delayed this check, or 0.0 if there was no pause.
        """
        late = now - self.next_check_at
        if not was_stalled(late, self._seconds):
            self._schedule_check(now)
            return 0.0
        length = now - self._checked_at
        self._stalls.append((now, length))
        if not self._was_extended_for_pause:
            self._was_extended_for_pause = True
            self._expires_at = max(self._expires_at, now + self._seconds)
        else:
            longer = min(length, self._extension_budget)
            self._extension_budget -= longer
            self._expires_at += longer
        self._schedule_check(now)
        return late

    def check_quorum(
        self,
        configuration: Configuration,
        local_id: ServerID,
        last_contact: Mapping[ServerID, float],
        now: float,
    ) -> tuple[bool, float]:
        """Return whether a quorum responded within the lease, and the seconds to the next check.

        This node counts toward the quorum if it is a voter. Time for which this process was paused
        is subtracted from the age of each contact.
        """
        contacts = {**last_contact, local_id: now}
        heard_at = [contacts.get(server.id, -math.inf) for server in configuration.voters()]
        gaps = [now - each - self.stalled_since(each) for each in heard_at]
        recent = [max(0.0, gap) for gap in gaps if gap <= self._seconds]
        next_check = max(MIN_CHECK_INTERVAL, self._seconds - max(recent, default=0.0))
        return len(recent) >= configuration.quorum(), next_check

    def stalled_since(self, moment: float) -> float:
        """Return the seconds this process was paused since `moment`, capped at one lease period."""
        return min(sum(length for end, length in self._stalls if end > moment), self._seconds)

    def is_expired(self, now: float) -> bool:
        """Return True if the lease has expired, so that quorum contact must be checked again."""
        return now >= self._expires_at


class _PendingVerification(NamedTuple):
    sequence: int
    message: VerifyLeader | ReadBarrier


class _HeartbeatAck(NamedTuple):
    """The latest heartbeat round that a voter acknowledged, and the id of its data directory."""

    sequence: int = 0
    incarnation: str = ""


_NO_ACK = _HeartbeatAck()


class Verifications:
    """Tracks the requests that wait for a quorum to confirm that this node is still the leader.

    All waiting requests share the same rounds of heartbeats. A round confirms only the requests
    that were made before it started, and only the responses of voters count.

    A voter counts only after the leader has durably recorded its incarnation, the id of its data
    directory. That write may finish after the voter's response has arrived, and a voter responds to
    each round only once. So every response is kept, and the voter is checked when the responses are
    counted.

    Main thread only, except that heartbeat threads read `sequence`.
    """

    def __init__(self, acks: dict[ServerID, _HeartbeatAck]) -> None:
        """`acks` is an empty `Membership.member_table`."""
        self.sequence = 0  # sequence number of the newest request; read by heartbeat threads
        self._acks = acks
        self._waiting: deque[_PendingVerification] = deque()

    def add(self, message: VerifyLeader | ReadBarrier) -> None:
        """Queue a verification request. The caller must then send a heartbeat to every voter."""
        self.sequence += 1
        self._waiting.append(_PendingVerification(self.sequence, message))

    def require_new_round(self) -> None:
        """Require a new heartbeat round for all waiting requests, after a pause of this process."""
        if self._waiting:
            self.sequence += 1
            self._waiting = deque(
                _PendingVerification(self.sequence, w.message) for w in self._waiting
            )

    def confirm(self, server_id: ServerID, sequence: int, incarnation: str = "") -> None:
        """Record that a server acknowledged a heartbeat sent after request number `sequence`."""
        if sequence >= self._acks.get(server_id, _NO_ACK).sequence:
            self._acks[server_id] = _HeartbeatAck(sequence, incarnation)

    def _acked_sequence(self, server_id: ServerID, counts: Callable[[ServerID, str], bool]) -> int:
        sequence, incarnation = self._acks.get(server_id, _NO_ACK)
        return sequence if counts(server_id, incarnation) else 0

    def pop_confirmed(
        self,
        configuration: Configuration,
        local_id: ServerID,
        counts: Callable[[ServerID, str], bool],
    ) -> list[VerifyLeader | ReadBarrier]:
        """Remove and return the requests that a quorum of voters has confirmed."""
        ready: list[VerifyLeader | ReadBarrier] = []
        if not self._waiting:
            return ready
        confirmed = majority_index(
            [
                self.sequence if server.id == local_id else self._acked_sequence(server.id, counts)
                for server in configuration.voters()
            ]
        )
        while self._waiting and self._waiting[0].sequence <= confirmed:
            ready.append(self._waiting.popleft().message)
        return ready

    def fail_all(self, error: BaseException) -> None:
        """Fail all waiting verification requests because leadership has ended."""
        while self._waiting:
            self._waiting.popleft().message.fail(error)


class ReadQueue:
    """Serves the leader's read barriers and `verify_leader` calls (thesis 6.4). Main thread only.

    A read is passed to the FSM once a quorum has confirmed leadership and an entry of this term is
    committed. Until such an entry is committed, the leader may not know the true commit index.
    Reads also wait while a snapshot from `Raft.restore` is uncommitted.
    """

    def __init__(
        self,
        core: Core,
        start_index: int,
        peers: Peers,
        commitment: Commitment,
        verifications: Verifications,
        hooks: Callable[[], LeaderHooks],
    ) -> None:
        self._core = core
        self._start_index = start_index  # no read is answered before this entry is committed
        self._hooks = hooks
        self._peers = peers
        self._commitment = commitment
        self._confirmed: list[ReadBarrier] = []
        self.lease = ReadLease(core, peers)
        self.verifications = verifications

    def add(self, message: VerifyLeader | ReadBarrier) -> None:
        """Start one heartbeat round to confirm this read and all reads waiting in the inbox.

        Lease reads skip the heartbeat round while the read lease is valid.
        """
        reads = [message, *self._core.inbox.take_reads()]
        self._start_index = max(self._start_index, self._hooks().prepare_read())
        leased = [read for read in reads if isinstance(read, ReadBarrier) and read.lease]
        if leased and not self.lease.holds():
            leased = []
        for each in reads:
            if not (leased and isinstance(each, ReadBarrier) and each.lease):
                self.verifications.add(each)
        self._core.inbox.record_dispatched(len(reads))
        self.serve_confirmed(leased)
        if len(leased) < len(reads):
            self._peers.heartbeat_voters()

    def is_quorum_with(self, peer: RPCHeader) -> bool:
        """Return True if this server and `peer` are a majority, as heartbeats would count them."""
        core, latest = self._core, self._core.membership.latest
        voters = [each for each in {core.local_id, peer.id} if latest.has_vote(each)]
        counts = self._peers.voters.counts_for_quorum(peer.id, peer.incarnation)
        return counts and len(voters) >= latest.quorum()

    def add_confirmed(self, read: ReadBarrier) -> None:
        """Serve a read without heartbeats, because a majority was in this term after it began."""
        self._start_index = max(self._start_index, self._hooks().prepare_read())
        self._confirmed.append(read)
        self.serve_confirmed()

    def confirm(self, server_id: ServerID, sequence: int, incarnation: str) -> None:
        """Record a heartbeat acknowledgment, and serve the reads that it confirms."""
        self.verifications.confirm(server_id, sequence, incarnation)
        self.serve_confirmed()

    def on_peer_identified(self, message: PeerIncarnationSeen) -> None:
        """Decide whether a peer counts toward a quorum, then serve any reads that are confirmed."""
        self._peers.voters.on_peer_identified(message)
        self.serve_confirmed()

    def require_new_round(self) -> None:
        """Confirm all waiting reads again, with a heartbeat round that starts after this call."""
        self.verifications.require_new_round()
        self._peers.heartbeat_voters()

    def serve_confirmed(self, leased: Sequence[ReadBarrier] = ()) -> None:
        """Complete the requests that a quorum has confirmed, and pass local reads to the FSM."""
        core = self._core
        confirmed = self.verifications.pop_confirmed(
            core.membership.latest, core.local_id, self._peers.voters.counts_for_quorum
        )
        confirmed += leased
        if not confirmed and not self._confirmed:
            return
        core.inbox.record_completed(len(confirmed))
        with core.fsm.chained_wakeups():
            for message in confirmed:
                if isinstance(message, ReadBarrier):
                    self._confirmed.append(message)
                else:
                    message.future.respond(None)
            # Use the newest commit index, even if the main thread has not published it yet.
            # Replication threads send that index on their own, so a follower may already have
            # returned results up to it.
            committed = max(core.state.commit_index, self._commitment.commit_index)
            is_known = committed >= self._start_index and core.pending_restore.meta is None
            if self._confirmed and is_known and committed >= self._hooks().read_floor():
                for read in self._confirmed:
                    if read.origin in ("", core.local_id):
                        core.fsm.notify_when_applied(committed, read.future)
                    # A read on a follower waits for that follower's FSM. It must not wait for the
                    # leader's FSM, which may be stuck.
                    else:
                        read.future.respond(committed)
                        self._peers.announce_commit(read.origin, committed)
                self._confirmed.clear()

    def fail_all(self, error: BaseException) -> None:
        """Fail all pending reads and verification requests because leadership has ended."""
        self.verifications.fail_all(error)
        while self._confirmed:
            self._confirmed.pop().fail(error)
