"""`Core`: Raft's components in one node, and the state transitions that the roles share.

Role loops, RPC handlers and anything that only one role needs live elsewhere. This package reaches
the library's additions only through `Core.hooks` and `Leader.hooks`.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from raft.consensus.backpressure import ByteBudget
from raft.consensus.configurations import Membership
from raft.consensus.context import NodeContext
from raft.consensus.disk_loss.commit_history import CommitHistory
from raft.consensus.disk_loss.first_election import FirstElection
from raft.consensus.disk_loss.incarnations import CommitFloor, Epochs, Incarnations
from raft.consensus.election_history import ElectionHistory
from raft.consensus.inbox import Inbox, fail_request
from raft.consensus.inbox_messages import (
    Apply,
    Bootstrap,
    ClientMessage,
    ControlMessage,
    Message,
    TailWriteFailed,
)
from raft.consensus.lease_promise import LeasePromise
from raft.consensus.replication.replication_lag import ReplicationLag
from raft.consensus.replication.silences import Silences
from raft.consensus.state import CLUSTER_ID_KEY, HardState, NodeState, save_committed_configuration
from raft.consensus.storage.compaction import Compaction
from raft.consensus.storage.corruption import CorruptionTracker
from raft.consensus.storage.pending_restore import PendingRestore
from raft.consensus.storage.raft_log import RaftLog
from raft.consensus.storage.writer import DiskWriter, Write
from raft.consensus.validation import check_term
from raft.engine.fsm.runner import FsmRunner
from raft.engine.fsm.snapshotter import Snapshotter
from raft.errors import (
    ClusterMismatchError,
    NotLeaderError,
    ShutdownOutcomeUnknownError,
    StorageFailedError,
)
from raft.interfaces import LogStore, SnapshotStore, StableStore, Transport
from raft.logs import Logger
from raft.messages import RPC, RequestVoteRequest, RPCHeader, ServerReport
from raft.metrics import Saturation, timed
from raft.observer import LatestValue, LeaderObservation
from raft.runtime import Event, ThreadGroup, Throttle
from raft.types import NO_ENTRY, EntryID, LogType, RaftState, ServerAddress, ServerID, SnapshotMeta
lazy from raft.consensus.leader import Leader
lazy from raft.engine.hooks import NodeHooks


class StoppingError(ShutdownOutcomeUnknownError):
    """Raised on the main thread to abandon a wait for a disk write during shutdown.

    The write may still complete, so the caller who requested it gets an unknown outcome.
    """


class ProcessPause(NamedTuple):
    """A period in which this process did not run, for example because its VM was suspended."""

    ended_at: float
    seconds: float
    cause: str


class NodeLogger(Logger):
    """A logger that prefixes every message with the node's id and current term."""

    __slots__ = ("_node", "_state")

    def __init__(self, logger: logging.Logger, node: ServerID, state: NodeState) -> None:
        super().__init__(logger)
        self._node = node.replace("%", "_")  # the prefix becomes part of a %-format string
        self._state = state

    def prefix(self) -> str:
        return f"node={self._node} term={self._state.term} "


@dataclass(slots=True)
class Core(NodeContext):
    """Raft's components in one node, and the state transitions that any role may make.

    Main thread only, unless noted otherwise. Throughout the engine, "main thread" means the thread
    that holds the role lock (see `role_lock.py`).

    Fields without a default are set once, when the node is assembled; only `header` and `report`
    are replaced later. Each remaining field is assigned by a single module.
    """

    logger: NodeLogger
    threads: ThreadGroup
    inbox: Inbox
    budget: ByteBudget  # limits the bytes of pending commands, including forwarded ones
    state: NodeState
    disk: DiskWriter
    log_store: LogStore  # write only through `disk`, and read through `raft_log`
    raft_log: RaftLog
    stable: StableStore
    snapshots: SnapshotStore
    transport: Transport
    fsm: FsmRunner
    silences: Silences  # how long no leader has heard from each member
    replication_lag: ReplicationLag
    snapshotter: Snapshotter
    compaction: Compaction
    leader_ch: LatestValue
    local_id: ServerID
    header: RPCHeader  # identifies this server in every message that it sends
    report: ServerReport  # what the additions tell the peers
    membership: Membership
    main_exited: Event  # set once the main thread has left its role loop
    pending_restore: PendingRestore  # a snapshot from `Raft.restore` that is not committed yet
    corruption: CorruptionTracker  # tracks log entries that were lost to disk corruption
    incarnations: Incarnations  # Records which data directory of each voter counts toward a quorum.
    # The recent history of this data directory, used to detect a rollback to an older copy.
    epochs: Epochs
    # The highest commit index that leaders have reported. The local log may not reach it yet.
    commit_floor: CommitFloor
    commit_history: CommitHistory  # summarizes the committed entries, to detect lost writes
    elections: ElectionHistory
    first_election: FirstElection
    # This server's promise not to elect another leader for a while, which lease reads rely on.
    lease_promise: LeasePromise
    # Limits the rate of log messages about peer requests, which can be very frequent.
    rpc_log_throttle: Throttle
    # The member addresses passed to `open_node`. The configuration in the log may have different
    # addresses, or omit some of these servers.
    seed_addresses: Mapping[ServerID, ServerAddress]
    request_shutdown: Callable[[], None]  # never blocks
    hooks: NodeHooks = field(init=False)  # set once, at the end of the assembly
    hard_state: HardState = field(default_factory=HardState)  # the term and vote as stored on disk
    cluster_id: str | None = None  # None until the node is bootstrapped or adopts a leader's id
    # The storage error that made the stores untrustworthy, if any. Until they are reloaded, the
    # node makes no decision that depends on them: it does not vote, campaign or acknowledge
    # entries.
    storage_error: BaseException | None = None
    last_pause: ProcessPause | None = None
    restored_at: float = 0.0  # the time of day at which a user's latest restore was committed
    has_news: bool = True  # True if no leader has fetched the present `report`
    # The terms of the last two heartbeats, or None for one that announced no user restore.
    # The last one alone would not do, because it may be an older one that has arrived late.
    restoring_terms: tuple[int | None, int | None] = None, None
    leadership: Leader | None = None  # None unless this server leads; any thread may read it
    held_changes: tuple[str, ...] = ()  # what each held membership change of a leader waits for
    saturation: Saturation | None = None  # measures how busy the main thread is

    def is_alone(self) -> bool:
        """Return True if no other server has a vote in the latest configuration."""
        return not self.membership.latest.has_other_voter(self.local_id)

    def seconds_since_contact(self, last_contact: float) -> float:
        """Return the seconds since a peer's last contact. Thread-safe.

        If this process was paused after that contact, count from the end of the pause instead.
        """
        resumed_at = 0.0 if self.last_pause is None else self.last_pause.ended_at
        return max(0.0, self.runtime.monotonic() - max(last_contact, resumed_at))

    def peer_indexes(self) -> list[int]:
        """Return the last log index of each reachable peer; empty unless this server leads."""
        return [] if self.leadership is None else self.leadership.peers.indexes()

    def advertise_incarnation(self, incarnation: str) -> None:
        """Put the data directory's new id in future message headers. The id must be durable."""
        self.header = replace(self.header, incarnation=incarnation)
        self.hooks.on_new_incarnation(incarnation)
        self.commit_history.set_incarnation(incarnation)

    # ---- state transitions ----

    def become(self, role: RaftState) -> None:
        """Switch to `role` and forget the known leader. Every role change is logged here."""
        if self.state.set_role(role):
            self.emit(role)
            self.logger.info("entering state role=%s", role)

    def become_follower(self, term: int, vote: RequestVoteRequest | None = None) -> None:
        """Become a follower in `term` (§5.1).

        If the term is newer than the current one, first persist it together with `vote`.
        """
        self.adopt_term(term, vote)
        self.become(RaftState.FOLLOWER)

    def adopt_term(self, term: int, vote: RequestVoteRequest | None = None) -> None:
        """Persist `term` if it is newer. The same write records `vote`, or clears the old vote."""
        check_term(self.hard_state.term, term)
        if term > self.hard_state.term:
            self.save_hard_state(HardState(term) if vote is None else HardState.voting_for(vote))

    def save_hard_state(self, hard_state: HardState, *, keeps_log: bool = True) -> None:
        """Persist the term and vote, then publish them.

        The record includes the position of the last log entry. Pass `keeps_log=False` to omit that
        position when entries up to it are about to be replaced.

        Raises:
            StorageFailedError: the write failed. The published term and vote are unchanged.
        """
        hard_state = replace(
            hard_state, log_end=self.corruption.last_entry_for_voting() if keeps_log else NO_ENTRY
        )
        began = self.runtime.monotonic()
        self.write("vote record", lambda: hard_state.save(self.stable))
        self.elections.record_vote_write(self.runtime.monotonic() - began)
        self.publish_hard_state(hard_state)

    def publish_hard_state(self, hard_state: HardState) -> None:
        """Make a term and vote take effect in memory. They must already be durable."""
        self.hard_state = hard_state
        self.state.set_term(hard_state.term)

    def set_leader(self, server_id: ServerID, address: ServerAddress) -> None:
        """Record the current leader and notify observers. Empty strings mean that none is known."""
        if self.state.set_leader(server_id, address):
            self.emit(LeaderObservation(address, server_id))
            if server_id:
                self.elections.record_leader()
                self.state.record_event(f"{server_id} leads, at {address}")
                self.hooks.on_leader_known()

    def follow_leader(self, leader: RPCHeader, report: ServerReport | None = None) -> None:
        """Record the sender of a request in the current term as the leader.

        Any such request counts as contact, even a rejected one. Otherwise a follower whose log does
        not match yet would keep starting elections.
        """
        state = self.state
        if write := self.commit_floor.observe_leader(state.term):
            self.write("first leader", write)
        if report is not None or leader.id != state.leader_header.id:
            state.leader_report = report or ServerReport()
        state.leader_header = leader
        if state.leader != (leader.address, leader.id):
            self.set_leader(leader.id, leader.address)
        state.last_contact = self.runtime.monotonic()

    def announce_leadership(self, leads: bool) -> None:
        """Publish whether this node leads on `leader_ch` and `Config.notify_ch`. Never blocks."""
        self.leader_ch.put(leads)
        if self.config.notify_ch is not None:
            try:
                self.config.notify_ch.put(leads)
            except Exception as error:  # noqa: BLE001 - the application may shut its queue down
                self.logger.warning("notify_ch refused a value error=%r", error)

    # ---- disk writes (the main thread waits on its inbox, so that it notices shutdown) ----

    def write(self, name: str, action: Callable[[], None]) -> None:
        """Run `action` as a serialized disk write, and block until it is durable.

        Raises:
            StorageFailedError: the write failed. `storage_error` stays set until the stores are
                reloaded.
            StoppingError: the node is shutting down. The write may still complete.
        """
        inbox, role_lock = self.inbox, self.inbox.role_lock
        if role_lock.is_held_inline:
            # The main thread may exit during this write, and the caller must then change no more
            # state. Set the flag before checking `closed`. The main thread reads the two in the
            # opposite order, so at least one thread sees the other's change.
            role_lock.inline_write_in_progress = True
            write = None if inbox.closed else self.disk.write_inline(name, action)
            role_lock.inline_write_in_progress = False
            if write is None or inbox.closed:
                raise StoppingError("the node is shut down")
        else:
            write = self.wait_for_write(self.disk.submit(name, action, self.on_write_done))
        if write.error is not None:
            self.storage_error = write.error
            raise StorageFailedError(f"{name} could not be stored: {write.error}") from write.error

    def write_then_post(self, name: str, action: Callable[[], None], done: ControlMessage) -> None:
        """Start a leader's write. Post `done` once it is durable, or else `TailWriteFailed`."""

        def on_done(write: Write) -> None:
            self.inbox.post(done if write.error is None else TailWriteFailed(write.error))

        self.disk.submit(name, action, on_done)

    def set_storage_error(self, error: BaseException | None) -> None:
        """Stop trusting the stores because of `error`. Pass None only after rereading them."""
        self.storage_error = error

    def on_write_done(self, _: Write) -> None:
        """Wake the main thread from `wait_for_write`. Runs on the disk thread after a write."""
        self.inbox.poke()

    def wait_for_write(self, write: Write) -> Write:
        """Block until `write` finishes. It must have been submitted with `on_write_done`.

        While waiting, reject client requests and leave all other messages in the inbox.
        """
        # Defer bootstrap requests: this write may store the configuration that they ask for.
        bootstraps: list[Bootstrap] = []
        try:
            while not write.done:
                message = self.inbox.take(None, only_clients=True)
                if self.inbox.closed and not write.done:
                    raise StoppingError("the node is shut down")
                if isinstance(message, Bootstrap):
                    bootstraps.append(message)
                elif message is not None:
                    self.reject_not_leader(message)
        finally:
            if bootstraps:
                self.inbox.requeue_clients(bootstraps)
        return write

    def truncate_log(self, first: int) -> None:
        """Delete the entries from `first` on, and undo their configurations."""
        if first <= self.hard_state.log_end.index:
            self.save_hard_state(self.hard_state, keeps_log=False)
        self.write("truncation", lambda: self.raft_log.truncate(first))
        self.incarnations.truncate(first)
        self.membership.truncate(first)
        self.publish_log()

    def drop_log(self, boundary: EntryID) -> None:
        """Delete the whole log, which a durable snapshot ending at `boundary` has replaced."""
        drop = timed(self.metrics, "raft.removeOldLogs", lambda: self.raft_log.drop_all(boundary))
        self.write("drop log", drop)

    def mark_configuration(self) -> None:
        """Store the latest configuration's index, if needed, before a follower acknowledges."""
        if write := self.corruption.prepare_configuration_mark(self.membership.latest_index):
            self.write("configuration mark", write)

    def publish_log(self) -> None:
        """Publish the last log entry and the latest configuration to other threads."""
        self.state.set_last_log(self.raft_log.last())
        self.state.set_configuration(self.membership.latest, self.membership.latest_index)

    # ---- cluster id check ----

    def adopt_cluster_id(self, rpc: RPC) -> None:
        """Check the cluster id of a leader's request, and adopt it if this node has none.

        Call this before acknowledging the request. Raises `ClusterMismatchError` if the ids differ.
        """
        sender_cluster_id = rpc.cluster_id
        if sender_cluster_id is None or sender_cluster_id == self.cluster_id:
            return
        if self.cluster_id is not None:
            raise ClusterMismatchError(
                f"this server belongs to cluster {self.cluster_id}, but the sender belongs to"
                f" {sender_cluster_id}: check addresses and data directories"
            )
        self.write(
            "cluster id", lambda: self.stable.set(CLUSTER_ID_KEY, sender_cluster_id.encode())
        )
        self.publish_cluster_id(sender_cluster_id)

    def publish_cluster_id(self, cluster_id: str | None) -> None:
        """Make a cluster id take effect in memory. It must already be durable."""
        self.cluster_id = cluster_id

    # ---- commits and snapshots ----

    def apply_committed(
        self, upto: int, applies: Sequence[tuple[int, Apply]] = (), *, wake: bool = True
    ) -> None:
        """Publish a new commit index, and pass it to `FsmRunner.commit`. Never waits."""
        self.state.set_commit_index(upto)
        entry = self.raft_log.cached(upto)
        self.commit_history.on_commit(entry)
        self.elections.record_commit()
        if self.membership.commit(upto):
            self.incarnations.forget_removed(self.membership.latest)
            if forget_removed := getattr(self.transport, "_forget_removed", None):
                forget_removed(self.membership.latest)
            index = self.membership.latest_index
            self.disk.submit(
                "committed configuration", lambda: save_committed_configuration(self.stable, index)
            )
        _, leader_id = self.state.leader
        if (
            leader_id != self.local_id
            and not self.membership.may_lead(leader_id)
            # A follower that is catching up may have an old configuration without the leader. The
            # leader was a member when its term began, so only a commit in the current term proves
            # that it was removed.
            and entry is not None
            and entry.term == self.state.term
        ):
            # The leader's removal is committed, so stop following it. Its TLS certificate may now
            # belong to someone else.
            self.set_leader("", "")
        if (restored := self.pending_restore.meta) and upto >= restored.index:
            self.restored_at = self.runtime.wall_time_ns() / 1e9
            self.state.record_event(f"a restore has replaced the state, at entry {restored.index}")
            self.pending_restore.settle(restored)
        self.fsm.commit(upto, applies, wake=wake)

    def known_committed_index(self) -> int:
        """Return the highest index that this node knows to be committed."""
        if self.pending_restore.meta is not None:
            return self.state.commit_index
        return max(self.state.commit_index, self.raft_log.snapshot_boundary().index)

    def on_snapshot_taken(
        self, meta: SnapshotMeta, previous: int | None = None, *, is_interim: bool = False
    ) -> None:
        """Record a new local snapshot, and schedule compaction of the entries that it covers.

        `previous` is the index of the last regular snapshot, in case interim ones have followed it.
        """
        last = meta.last
        older = self.raft_log.snapshot_boundary().index if previous is None else previous
        # Set the boundary before compacting the log, because replication threads read it.
        self.raft_log.set_snapshot_boundary(last)
        self.state.set_last_snapshot(last)
        if self.raft_log.ends_before_boundary():
            # The snapshot covers entries that never became durable and have since been dropped.
            # Appending to the remaining log would leave a gap.
            self.drop_log(self.raft_log.snapshot_boundary())
            self.publish_log()
        self.corruption.clear_if_repaired()
        self.compaction.update_size_limit(meta)
        if is_interim:
            return
        # A sole voter compacts only up to the previous snapshot. If the newest snapshot turns out
        # to be corrupt, no other server could supply the data.
        upto = older if older and self.is_alone() and not self.disk.is_full else meta.index
        self.compaction.compact(upto, self.peer_indexes())

    # ---- rejecting requests ----

    def not_leader_error(self, refused: LogType | None = None) -> NotLeaderError:
        """Return a `NotLeaderError` that names the current leader, if one is known."""
        address, server_id = self.state.leader
        problem, advice = self.hooks.explain_refusal(refused)
        if not problem:
            return NotLeaderError(leader_id=server_id, leader_address=address, advice=advice)
        if server_id == self.local_id:
            return NotLeaderError(problem)
        return NotLeaderError(problem, server_id, address)  # admin requests can still go there

    def reject_not_leader(self, message: Message) -> None:
        """Fail a client request with `NotLeaderError`. Other kinds of message are ignored."""
        if isinstance(message, Apply):
            message.fail(self.not_leader_error(message.type))
        elif isinstance(message, ClientMessage):
            message.fail(self.not_leader_error())

    def fail_queued_requests(self) -> None:
        """Fail every request that remains in the closed inbox with a shutdown error."""
        for message in self.inbox.drain():
            fail_request(message, self.inbox.closed_error())
