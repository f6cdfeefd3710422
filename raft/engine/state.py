"""The numbers of a node: the durable vote record, and what everybody may read."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from raft.codec import decode_hard_state, encode_hard_state
from raft.errors import KeyNotFoundError, ProtocolError, RaftInternalError, StoreError
from raft.interfaces import StableStore
from raft.messages import RequestVoteRequest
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

HARD_STATE_KEY = b"HardState"
CLUSTER_ID_KEY = b"ClusterID"
RESTORE_KEY = b"RestoreBegun"
COMMITTED_CONFIGURATION_KEY = b"CommittedConfiguration"

# The original's keys, read once when a store was filled by an importer.
LEGACY_TERM_KEY = b"CurrentTerm"
LEGACY_VOTE_TERM_KEY = b"LastVoteTerm"

T = TypeVar("T")

_MOST_READINGS = 10  # of all numbers, until two are alike
_MOST_EVENTS = 50

UNKNOWN_CANDIDATE = "\x00unknown"
"""Stands for a vote whose candidate cannot be told: no server has this id."""


def read_value(stable: StableStore, key: bytes, decode: Callable[[bytes], T], default: T) -> T:
    """Return a value of the stable store, decoded; `default` if the store has none.

    Raises `StoreError` for a value that this library has not written.
    """
    try:
        data = stable.get(key)
    except KeyNotFoundError:
        return default
    try:
        return decode(data)
    except (ValueError, TypeError, ProtocolError) as error:
        raise StoreError(
            f"the store holds {data[:40]!r} under {key.decode()}, which this library has not"
            f" written: {error}. Rebuild this server (`raft help backup`)"
        ) from error


def encode_entry_id(entry: EntryID) -> bytes:
    """Return the bytes that `decode_entry_id` reads."""
    return b"%d %d" % (entry.term, entry.index)


def decode_entry_id(data: bytes) -> EntryID:
    """Return the term and index of an entry; `ValueError` for anything else."""
    term, index = data.split()
    return EntryID(int(term), int(index))


@dataclass(frozen=True, slots=True)
class HardState:
    """Term and vote: one durable record, written before any answer that rests on it (§5.2).

    A vote belongs to its term: a record with a new term and no vote is how the vote is cleared.
    """

    term: int = NO_TERM
    voted_for: ServerID = ""
    voted_for_address: ServerAddress = ""
    # Where the log ended when this was written. No entry up to there is of a later term.
    log_end: EntryID = field(default=NO_ENTRY, compare=False)
    nonce: int = field(default=0, compare=False)  # of the request that has got the vote

    @classmethod
    def voting_for(cls, request: RequestVoteRequest) -> HardState:
        """Return the record that gives a candidate the vote of its term."""
        return cls(request.term, request.header.id, request.header.address, nonce=request.nonce)

    def latest_term_at(self, index: int) -> int:
        """Return the latest term that an entry can have which cannot be read."""
        return self.log_end.term if index <= self.log_end.index else self.term

    def save(self, stable: StableStore) -> None:
        """Make the record durable; runs on the disk thread."""
        record = encode_hard_state(
            self.term, self.voted_for, self.voted_for_address, self.log_end, self.nonce
        )
        stable.set(HARD_STATE_KEY, record)

    @classmethod
    def load(cls, stable: StableStore) -> HardState:
        """Return the durable record; that of a blank store has term 0."""
        none: tuple[int, str, str, EntryID, int] | None = None
        fields = read_value(
            stable, HARD_STATE_KEY, lambda data: decode_hard_state(data) if data else none, none
        )
        return cls(*fields) if fields else cls._load_legacy(stable)

    @classmethod
    def _load_legacy(cls, stable: StableStore) -> HardState:
        """Read the original's three keys. Its vote names an address only: cast for nobody known."""
        term = _get_uint64(stable, LEGACY_TERM_KEY)
        if term and _get_uint64(stable, LEGACY_VOTE_TERM_KEY) == term:
            return cls(term, UNKNOWN_CANDIDATE)
        return cls(term)


def _get_uint64(stable: StableStore, key: bytes) -> int:
    try:
        return stable.get_uint64(key)
    except KeyNotFoundError:
        return 0


def load_cluster_id(stable: StableStore) -> str | None:
    """Return the id of the cluster this data belongs to, None when it has none yet."""
    return read_value(stable, CLUSTER_ID_KEY, bytes.decode, "") or None


def note_committed_configuration(stable: StableStore, index: int) -> None:
    """Keep up to where configurations are known to be committed; runs on the disk thread.

    Else a server that starts would take the voters of the one before for voters still (4.1).
    """
    stable.set_uint64(COMMITTED_CONFIGURATION_KEY, index)


def note_restore(stable: StableStore, snapshot: EntryID) -> None:
    """Remember that the state machine is about to take over a snapshot; the disk thread.

    Until that has ended its own state is neither the old one nor the new one. So the next start
    restores the newest snapshot, whatever the settings say.
    """
    stable.set(RESTORE_KEY, encode_entry_id(snapshot))


def end_restore(stable: StableStore, snapshot: EntryID) -> None:
    """Forget it, unless another restore has begun meanwhile; the disk thread."""
    if restore_under_way(stable) == snapshot != NO_ENTRY:
        stable.set(RESTORE_KEY, encode_entry_id(NO_ENTRY))


def restore_under_way(stable: StableStore) -> EntryID:
    """Return which snapshot the state machine was taking over, or `NO_ENTRY`."""
    return read_value(stable, RESTORE_KEY, decode_entry_id, NO_ENTRY)


def load_committed_configuration(stable: StableStore) -> int:
    """Return up to where configurations are known to be committed."""
    return _get_uint64(stable, COMMITTED_CONFIGURATION_KEY)


class Published(NamedTuple):
    """What a node says about itself at one moment."""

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
    """The published numbers. The main thread writes; any thread reads, without a lock.

    Exceptions to the one writer: `contact` (a transport's thread) and `set_applied` (the FSM
    thread). A signal handler may read, too: nobody waits for the lock but threads of the node.
    Invariants: term and commit index never fall; nor does the last snapshot, unless it was a user
    restore that turned out never to have happened.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = runtime.lock()  # held while role, term, leader or contact change
        self.role = RaftState.FOLLOWER
        self.term = NO_TERM  # the latest that is durable
        self.commit_index = NO_INDEX
        self.applied_index = NO_INDEX  # how far the FSM has really got
        self.last_contact: float | None = None  # when the leader was last heard; None for never
        self._leader: tuple[ServerAddress, ServerID] = ("", "")
        self.leader_since = runtime.monotonic()  # since when that is so
        # Whom this server has promised to vote for nobody else, and until when (`Promise`).
        self.promised: tuple[ServerID, float] = ("", 0.0)
        self._last_log = NO_ENTRY
        self._last_snapshot = NO_ENTRY
        self._latest: tuple[Configuration, int] = (EMPTY_CONFIGURATION, NO_INDEX)
        self._waiters = Waiters(runtime)  # for a leader
        self.history: deque[LeadershipEvent] = deque(maxlen=_MOST_EVENTS)

    def published(self) -> Published:
        """Return everything as of one moment.

        That is what two readings in a row agree on; somebody who writes all the time gets no more
        than a few of them.
        """
        now = self._read()
        for _ in range(_MOST_READINGS):
            before, now = now, self._read()
            if now == before:
                break
        return now

    def _read(self) -> Published:
        (address, server_id), (configuration, index) = self._leader, self._latest
        return Published(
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

    def leader(self) -> tuple[ServerAddress, ServerID]:
        """Return the known leader's address and id, empty when there is none."""
        return self._leader

    def leaderless_seconds(self) -> float:
        """Return for how long no leader has been known, 0 while one is."""
        return 0.0 if self._leader[1] else self._runtime.monotonic() - self.leader_since

    def set_role(self, role: RaftState) -> bool:
        """Change the role; the known leader is forgotten always. Tell whether the role changed."""
        with self._lock:
            changed = self.role is not role
            self.role = role
            if self._leader != ("", ""):
                self._leader = ("", "")
                self.leader_since = self._runtime.monotonic()
        self._waiters.wake_all()
        return changed

    def set_leader(self, server_id: ServerID, address: ServerAddress) -> bool:
        """Change the known leader; tell whether it is another one."""
        with self._lock:
            if self._leader == (address, server_id):
                return False
            self._leader = (address, server_id)
            self.leader_since = self._runtime.monotonic()
        self._waiters.wake_all()
        return True

    def note(self, text: str) -> None:
        """Keep what has happened to the leadership."""
        now = self._runtime.wall_time_ns() / 1e9
        self.history.append(LeadershipEvent(now, self.term, text))

    def set_term(self, term: int) -> None:
        """Publish a term that is durable."""
        with self._lock:
            if term < self.term:
                raise RaftInternalError(f"term would fall from {self.term} to {term}")
            self.term = term

    def set_commit_index(self, index: int) -> None:
        """Publish how far the log is committed."""
        if index < self.commit_index:
            raise RaftInternalError(f"commit index would fall: {self.commit_index} to {index}")
        self.commit_index = index

    def set_applied(self, index: int) -> None:
        """Publish how far the FSM has really got; a failed restore takes it back to 0."""
        self.applied_index = index

    def set_last_log(self, last: EntryID) -> None:
        """Publish the end of the log."""
        self._last_log = last

    def set_last_snapshot(self, last: EntryID, *, replaces: bool = False) -> None:
        """Publish the newest snapshot; an older one changes nothing, unless it `replaces` it."""
        if replaces or last.index > self._last_snapshot.index:
            self._last_snapshot = last

    def set_configuration(self, configuration: Configuration, index: int) -> None:
        """Publish the latest configuration, committed or not."""
        self._latest = (configuration, index)

    def touch(self, now: float) -> None:
        """Note contact with the leader."""
        with self._lock:
            self.last_contact = now

    def contact(
        self,
        term: int,
        leader_id: ServerID,
        address: ServerAddress,
        now: float,
        promised_until: float = 0.0,
    ) -> bool:
        """Note a heartbeat, and a promise, if nothing else would change by it; any thread.

        False means that the main thread must look at it: other term, other role, other leader.
        """
        with self._lock:
            if self.role is not RaftState.FOLLOWER or self.term != term:
                return False
            if self._leader != (address, leader_id):
                return False
            self.last_contact = now
            if promised_until:
                self.promised = (leader_id, max(promised_until, self.promised[1]))
            return True

    def wait_for_leader(self, timeout: float | None) -> tuple[ServerAddress, ServerID] | None:
        """Wait until a leader is known; None when there was none in time, or the node is down."""

        def is_unknown() -> bool:
            return not self._leader[1] and self.role is not RaftState.SHUTDOWN

        deadline = Deadline(self._runtime, timeout)
        while is_unknown() and deadline.remaining() != 0.0:
            self._waiters.wait(is_unknown, deadline)
        leader = self.leader()
        return leader if leader[1] else None
