"""A node's state: the records in the stable store, and the values that any thread may read."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from raft.codec import decode_hard_state, encode_hard_state, loads
from raft.errors import ProtocolError, RaftInternalError, StoreError
from raft.interfaces import StableStore
from raft.messages import RequestVoteRequest, RPCHeader, ServerReport
from raft.runtime import Deadline, Runtime
from raft.types import (
    EMPTY_CONFIGURATION,
    NO_ENTRY,
    NO_INDEX,
    NO_TERM,
    Configuration,
    EntryID,
    LeadershipEvent,
    RaftState,
    ServerAddress,
    ServerID,
)
from raft.util.lockfree import Waiters
from raft.util.stable_keys import read_key

HARD_STATE_KEY = b"HardState"
RECOVERY_KEY = b"Recovery"
CLUSTER_ID_KEY = b"ClusterID"
RESTORE_KEY = b"RestoreBegun"
COMMITTED_CONFIGURATION_KEY = b"CommittedConfiguration"

# The stable store keys that hashicorp/raft uses. They are read only if the store has no
# `HARD_STATE_KEY`, as in a store imported from hashicorp/raft.
LEGACY_TERM_KEY = b"CurrentTerm"
LEGACY_VOTE_TERM_KEY = b"LastVoteTerm"


# `NodeState.published` rereads the state until two readings agree, at most this many times.
_MAX_READ_ATTEMPTS = 10
# Number of leadership events kept for `Raft.history`.
_MAX_HISTORY_EVENTS = 50

UNKNOWN_CANDIDATE = "\x00unknown"
"""Placeholder for a vote whose candidate is unknown. No real server has this id."""


def read_value[T](stable: StableStore, key: bytes, decode: Callable[[bytes], T], default: T) -> T:
    """Read and decode a value from the stable store. Return `default` if it is missing or empty.

    Raises `StoreError` if the value cannot be decoded.
    """
    if (data := read_key(stable.get, key)) is None:
        return default
    try:
        return decode(data)
    except (ValueError, TypeError, ProtocolError) as error:
        raise StoreError(
            f"the store holds {data[:40]!r} under {key.decode()}, which this library has not"
            f" written: {error}. Rebuild this server (`raft help rebuilding a server`)"
        ) from error


def encode_entry_id(entry: EntryID) -> bytes:
    """Encode an entry's term and index for the stable store."""
    return b"%d %d" % (entry.term, entry.index)


def decode_entry_id(data: bytes) -> EntryID:
    """Decode the output of `encode_entry_id`. Raises `ValueError` for malformed data."""
    term, index = data.split()
    return EntryID(int(term), int(index))


@dataclass(frozen=True, slots=True)
class HardState:
    """The current term and vote, stored as one record before any response depends on them (§5.2).

    A vote is valid only in its term. Storing a newer term without a vote clears the vote.
    """

    term: int = NO_TERM
    voted_for: ServerID = ""
    voted_for_address: ServerAddress = ""
    # The last log entry when this record was written. No entry up to that index has a later term.
    log_end: EntryID = field(default=NO_ENTRY, compare=False)
    nonce: int = field(default=0, compare=False)  # identifies the vote request that was granted

    @classmethod
    def voting_for(cls, request: RequestVoteRequest) -> HardState:
        """Return the record of a vote for the candidate of `request`, in the request's term."""
        return cls(request.term, request.header.id, request.header.address, nonce=request.nonce)

    def max_term_at(self, index: int) -> int:
        """Return an upper bound for the term of the entry at `index`, for use if it is corrupt."""
        return self.log_end.term if index <= self.log_end.index else self.term

    def save(self, stable: StableStore) -> None:
        """Make the record durable; runs on the disk thread."""
        record = encode_hard_state(
            self.term, self.voted_for, self.voted_for_address, self.log_end, self.nonce
        )
        stable.set(HARD_STATE_KEY, record)

    @classmethod
    def load(cls, stable: StableStore) -> HardState:
        """Read the record from the stable store. An empty store yields term 0."""
        none: tuple[int, str, str, EntryID, int] | None = None
        fields = read_value(stable, HARD_STATE_KEY, decode_hard_state, none)
        return cls(*fields) if fields else cls._load_legacy(stable)

    @classmethod
    def _load_legacy(cls, stable: StableStore) -> HardState:
        """Read the term and vote from the keys that hashicorp/raft uses.

        hashicorp/raft records a vote by address instead of id, so the candidate is unknown.
        """
        term = _get_uint64(stable, LEGACY_TERM_KEY)
        if term and _get_uint64(stable, LEGACY_VOTE_TERM_KEY) == term:
            return cls(term, UNKNOWN_CANDIDATE)
        return cls(term)


def _get_uint64(stable: StableStore, key: bytes) -> int:
    return read_key(stable.get_uint64, key) or 0


def load_cluster_id(stable: StableStore) -> str | None:
    """Return the stored cluster id, or None if the node does not have one yet."""
    return read_value(stable, CLUSTER_ID_KEY, bytes.decode, "") or None


def save_committed_configuration(stable: StableStore, index: int) -> None:
    """Persist the index of the latest committed configuration. Runs on the disk thread.

    Without it, a restarted server would still treat the voters of the previous configuration as
    voters (thesis 4.1).
    """
    stable.set_uint64(COMMITTED_CONFIGURATION_KEY, index)


def mark_restore_started(stable: StableStore, snapshot: EntryID) -> None:
    """Persist that the state machine is about to restore a snapshot. Runs on the disk thread.

    A crash during the restore leaves the state machine partly restored. If this marker is present
    at startup, the node restores the newest snapshot regardless of its settings.
    """
    stable.set(RESTORE_KEY, encode_entry_id(snapshot))


def mark_restore_finished(stable: StableStore, snapshot: EntryID) -> None:
    """Record that the restore of `snapshot` has finished. Runs on the disk thread.

    This clears the marker that `mark_restore_started` wrote, unless another restore has started
    since.
    """
    if load_unfinished_restore(stable) == snapshot != NO_ENTRY:
        stable.set(RESTORE_KEY, encode_entry_id(NO_ENTRY))


def load_unfinished_restore(stable: StableStore) -> EntryID:
    """Return the last entry of the snapshot whose restore has not finished, or `NO_ENTRY`."""
    return read_value(stable, RESTORE_KEY, decode_entry_id, NO_ENTRY)


def load_own_cluster_ids(stable: StableStore) -> set[str]:
    """Return the cluster's id, and the one that it had before its latest recovery."""
    former = read_value(stable, RECOVERY_KEY, lambda data: str(loads(data)[0]), "")
    return {each for each in (load_cluster_id(stable), former) if each}


def load_committed_configuration(stable: StableStore) -> int:
    """Return the stored index of the latest committed configuration, or 0."""
    return _get_uint64(stable, COMMITTED_CONFIGURATION_KEY)


class PublishedState(NamedTuple):
    """An immutable copy of the part of a node's state that any thread may read."""

    role: RaftState = RaftState.FOLLOWER
    term: int = NO_TERM
    leader_id: ServerID = ""
    leader_address: ServerAddress = ""
    commit_index: int = NO_INDEX
    applied_index: int = NO_INDEX
    last_log: EntryID = NO_ENTRY
    last_snapshot: EntryID = NO_ENTRY
    last_contact: float | None = None
    configuration: Configuration = EMPTY_CONFIGURATION
    configuration_index: int = NO_INDEX


class NodeState:
    """The part of a node's state that any thread may read without a lock.

    The main thread writes it, with two exceptions: a transport thread calls `try_record_heartbeat`,
    and the FSM thread calls `set_applied`. Only the node's own threads take the lock, so it is safe
    to read the state in a signal handler.

    Invariants: the term and the commit index never decrease. Neither does the last snapshot, unless
    it came from a user restore that was never committed.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = runtime.lock()  # held while role, term or leader change, and for a heartbeat
        self.role = RaftState.FOLLOWER
        self.term = NO_TERM  # the latest durable term
        self.commit_index = NO_INDEX
        self.applied_index = NO_INDEX  # the last index that the FSM has finished applying
        self.last_contact: float | None = None  # time of the last leader contact; None if never
        self.leader: tuple[ServerAddress, ServerID] = ("", "")  # empty while none is known
        self.leader_header = RPCHeader()  # of the leader that this server most recently followed
        self.leader_report = ServerReport()  # of that leader; a heartbeat sets it under the lock
        self.leader_since = runtime.monotonic()  # when the known leader last changed
        # For lease reads, this server promises to vote only for its leader for a while. This holds
        # that leader's id and the time at which the promise expires (see `LeasePromise`).
        self.lease_promise: tuple[ServerID, float] = ("", 0.0)
        self._last_log = NO_ENTRY
        self._last_snapshot = NO_ENTRY
        self._latest_configuration: tuple[Configuration, int] = (EMPTY_CONFIGURATION, NO_INDEX)
        self._waiters = Waiters(runtime)  # threads blocked in `wait_for_leader`
        self.history: deque[LeadershipEvent] = deque(maxlen=_MAX_HISTORY_EVENTS)

    def published(self) -> PublishedState:
        """Return a copy of the published state, without taking a lock.

        The fields are read repeatedly until two consecutive readings agree. If they keep changing,
        the last reading is returned after a bounded number of attempts.
        """
        now = self._read()
        for _ in range(_MAX_READ_ATTEMPTS):
            before, now = now, self._read()
            if now == before:
                break
        return now

    def _read(self) -> PublishedState:
        (address, server_id), (configuration, index) = self.leader, self._latest_configuration
        return PublishedState(
            self.role,
            self.term,
            server_id,
            address,
            self.commit_index,
            self.applied_index,
            self._last_log,
            self._last_snapshot,
            self.last_contact,
            configuration,
            index,
        )

    def last_log_index(self) -> int:
        """Return the index of the last log entry."""
        return self._last_log.index

    def leaderless_seconds(self) -> float:
        """Return how many seconds the node has been without a known leader, or 0 if it has one."""
        return 0.0 if self.leader[1] else self._runtime.monotonic() - self.leader_since

    def set_role(self, role: RaftState) -> bool:
        """Set the role, and always forget the known leader. Return True if the role changed."""
        with self._lock:
            changed = self.role is not role
            self.role = role
            if self.leader != ("", ""):
                self.leader = ("", "")
                self.leader_since = self._runtime.monotonic()
        self._waiters.wake_all()
        return changed

    def has_vote(self, server_id: ServerID) -> bool:
        """Return True if a server is a voter in the latest configuration."""
        return self._latest_configuration[0].has_vote(server_id)

    def address_of(self, server_id: ServerID) -> ServerAddress:
        """Return a server's address in the latest configuration, or "" if it is not a member."""
        server = self._latest_configuration[0].server(server_id)
        return "" if server is None else server.address

    def set_leader(self, server_id: ServerID, address: ServerAddress) -> bool:
        """Set the known leader. Return True if it changed."""
        if self.leader == (address, server_id):
            return False
        with self._lock:
            self.leader = (address, server_id)
            self.leader_since = self._runtime.monotonic()
        self._waiters.wake_all()
        return True

    def record_event(self, text: str) -> None:
        """Add an event to the leadership history."""
        now = self._runtime.wall_time_ns() / 1e9
        self.history.append(LeadershipEvent(now, self.term, text))

    def set_term(self, term: int) -> None:
        """Publish the current term, which must already be durable."""
        with self._lock:
            if term < self.term:
                raise RaftInternalError(f"term must not decrease from {self.term} to {term}")
            self.term = term

    def set_commit_index(self, index: int) -> None:
        """Publish the commit index, which must never decrease."""
        if index < self.commit_index:
            raise RaftInternalError(
                f"commit index must not decrease from {self.commit_index} to {index}"
            )
        self.commit_index = index

    def set_applied(self, index: int) -> None:
        """Publish the last index that the FSM has applied. A failed restore resets it to 0."""
        self.applied_index = index

    def set_last_log(self, last: EntryID) -> None:
        """Publish the term and index of the last log entry."""
        self._last_log = last

    def set_last_snapshot(self, last: EntryID, *, replaces: bool = False) -> None:
        """Publish the newest snapshot. An older snapshot is ignored unless `replaces` is True."""
        if replaces or last.index > self._last_snapshot.index:
            self._last_snapshot = last

    def set_configuration(self, configuration: Configuration, index: int) -> None:
        """Publish the latest configuration, committed or not."""
        self._latest_configuration = (configuration, index)

    def try_record_heartbeat(
        self,
        term: int,
        leader_id: ServerID,
        address: ServerAddress,
        now: float,
        promised_until: float = 0.0,
        report: ServerReport | None = None,
    ) -> bool:
        """Record a heartbeat from the leader without involving the main thread. Thread-safe.

        If `promised_until` is set, also promise not to elect another leader before that time.

        Return False, and record nothing, unless this node already follows that leader in that term.
        The main thread must then handle the heartbeat.
        """
        with self._lock:
            if self.role is not RaftState.FOLLOWER or self.term != term:
                return False
            if self.leader != (address, leader_id):
                return False
            self.last_contact, self.leader_report = now, report or self.leader_report
            if promised_until:
                self.lease_promise = (leader_id, max(promised_until, self.lease_promise[1]))
            return True

    def wait_for_leader(self, timeout: float | None) -> tuple[ServerAddress, ServerID] | None:
        """Block until a leader is known, and return it. Return None on timeout or shutdown."""

        def is_unknown() -> bool:
            return not self.leader[1] and self.role is not RaftState.SHUTDOWN

        deadline = Deadline(self._runtime, timeout)
        while is_unknown() and deadline.remaining() != 0.0:
            self._waiters.wait(is_unknown, deadline)
        leader = self.leader
        return leader if leader[1] else None
