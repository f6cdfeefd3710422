"""The leader role: appends commands to the log, replicates them and commits them (§5.3, §5.4.2)."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from raft.engine.batching import make_crowd
from raft.engine.core import Core
from raft.engine.fsm.restores import describe_poison
from raft.engine.inbox_messages import (
    Apply,
    BeatAnswered,
    ChangeConfiguration,
    CommitAdvanced,
    ConfigReloaded,
    ForLeader,
    FSMPoisoned,
    LogCorrupted,
    Message,
    NewerTermSeen,
    PeerMet,
    ReadBarrier,
    RestoreStored,
    SnapshotWanted,
    TailWriteFailed,
    TransferLeadership,
    UserRestore,
    VerifyLeader,
)
from raft.engine.log.writer import Write
from raft.engine.receivers.install_snapshot import SnapshotReceiver
from raft.engine.receivers.sender_check import is_believed
from raft.engine.replication.commitment import Commitment
from raft.engine.roles.base import Handler, Role
from raft.engine.roles.leadership.commit_stall import CommitWatch
from raft.engine.roles.leadership.forwarded_commands import (
    forwarded_applies,
    forwarded_refusal,
    let_go_of_forwarded,
)
from raft.engine.roles.leadership.frozen_clock import FrozenClock
from raft.engine.roles.leadership.handover import FullDisk, LostSnapshot, Preference, SetClock
from raft.engine.roles.leadership.inflight import InFlight, callers
from raft.engine.roles.leadership.lease import Lease, Reads, Verifications, report_contacts
from raft.engine.roles.leadership.membership_changes import Changes
from raft.engine.roles.leadership.peers import Peers, make_links
from raft.engine.roles.leadership.timers import Due
from raft.engine.roles.leadership.transfer import Transfers
from raft.engine.roles.leadership.upgrades import Upgrades
from raft.engine.roles.leadership.user_restore import UserRestores
from raft.engine.store_recovery import wait_for_writes
from raft.errors import (
    AbortedByRestoreError,
    LeadershipLostError,
    NotAppliedError,
    NotLeaderError,
    RaftError,
    RaftInternalError,
    RestoreInProgressError,
    ShutdownOutcomeUnknownError,
    StorageFailedError,
)
from raft.futures import IndexFuture
from raft.messages import (
    RPC,
    AppendEntriesRequest,
    ForwardRequest,
    ForwardResponse,
    InstallSnapshotRequest,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestVoteRequest,
    RPCHeader,
)
from raft.metrics import count
from raft.types import NO_INDEX, LogType, Peer, RaftState, ServerID, log_checksum, log_of


class Leader(Role):
    """The leader role for a single term. All leader state is dropped when the node steps down."""

    role = RaftState.LEADER

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        super().__init__(core, snapshots)
        # The leader's term is fixed when it wins the election, even if the node's current term
        # changes later.
        self.term = core.hard_state.term
        # The index of the first entry of this term. Until that entry commits, the leader commits no
        # earlier entry (§5.4.2), starts no membership change (thesis 4.1) and serves no read
        # (thesis 6.4).
        self.start_index = core.raft_log.last_index() + 1
        self.commitment = Commitment(
            core.runtime,
            core.membership.latest,
            self.start_index,
            self._announce_commit,
            self._announce_reached,
        )
        self.inflight = InFlight(core.metrics)  # client requests whose entries are uncommitted
        # The most recently submitted write of the log tail. Entries that are appended before this
        # write starts are included in it (group commit).
        self.tail_write: Write | None = None
        self.lease = Lease(core.config.leader_lease_timeout, core.runtime.monotonic())
        # The error that ended leadership. In-flight requests fail with it.
        self.loss: RaftError | None = None
        # Heartbeats carry the verification sequence number, and each new read increments it.
        verifications = Verifications()
        links = make_links(
            core,
            self.commitment,
            verify_sequence=lambda: verifications.sequence,
            overdue=self._seconds_overdue,
        )
        self.peers = Peers(core, links, self.commitment)
        self.reads = Reads(
            core, self.start_index, self.peers, self.commitment, verifications, self._sync_clock
        )
        self.watch = CommitWatch(core, self.commitment, self.peers)
        self.transfers = Transfers(core, self.term, self.commitment, self.peers, self.reads.lease)
        self.preference = Preference(core)
        self.full_disk = FullDisk(core, self.transfers)
        dispatch = self._dispatch_one
        self.due = Due(core, self.term, dispatch)
        self.upgrades = Upgrades(core, self.start_index, self.peers, self.due, dispatch)
        self.frozen_clock = FrozenClock(core, self.due, self.upgrades, dispatch)
        self.restores = UserRestores(
            core, self.term, dispatch, self._give_way_to_restore, self.upgrades
        )
        self.lost_snapshot = LostSnapshot(
            core, self.term, self.peers, self.transfers, self.restores
        )
        self.clock = SetClock(core, self.due, self.transfers)
        self.changes = Changes(core, self.commitment, self.peers, dispatch, self._may_change)
        self.handlers |= self._leader_handlers()

    def _leader_handlers(self) -> dict[type[Any], Handler]:
        """Return the handlers of the messages that only a leader accepts."""
        return {
            Apply: self.on_apply,
            ChangeConfiguration: self.on_change,
            VerifyLeader: self.reads.add,
            ReadBarrier: self.reads.add,
            TransferLeadership: self.on_transfer,
            UserRestore: self.on_user_restore,
            CommitAdvanced: self.on_commit,
            ForLeader: self.on_duty,
            SnapshotWanted: self.lost_snapshot.wanted,
            NewerTermSeen: self.on_newer_term,
            BeatAnswered: self.on_beat,
            PeerMet: self.reads.met,
        }

    # ---- entering and leaving ----

    def enter(self) -> None:
        """Start replication, and append a no-op to commit an entry of this term (§5.4.2, §8)."""
        core = self.core
        core.leadership = self
        count(core.metrics, "raft.state.leader")
        core.announce_leadership(True)
        self.peers.follow(core.membership.latest)
        self.lease.renew(core.runtime.monotonic(), core.config.heartbeat_timeout)
        self._rearm()
        core.inbox.crowd = make_crowd(core.config.max_append_entries, core.runtime)
        core.budget.watch(core.raft_log.surplus)
        self._dispatch([Apply(LogType.NOOP, b"", b"", IndexFuture())])
        self.upgrades.begin()

    def leave(self) -> None:
        """Stop replication, fail all pending requests, and wait for the running log write.

        Entries whose write has not started are dropped. The next role must not make any decision
        until the running write has finished, because that write may still change the log.
        """
        core = self.core
        self._look_for_stall()  # a pause of this process may be why leadership was lost
        core.inbox.crowd = None
        core.budget.watch()
        self.peers.stop()
        self.abandon()
        # Clear the reference only now: if an earlier step raises, shutdown needs it to call
        # `abandon`.
        core.leadership = None
        # Reset the last contact time, so that the follower waits a full timeout before it
        # campaigns.
        core.state.touch(core.runtime.monotonic())
        address, server_id = core.state.leader()
        if (address, server_id) == (core.header.address, core.local_id):
            core.set_leader("", "")
        core.announce_leadership(False)
        core.raft_log.drop_tail()
        if not core.inbox.closed:
            wait_for_writes(core)

    def abandon(self) -> None:
        """Fail all pending requests because leadership has ended.

        Requests that are already in the log fail with an unknown outcome. Requests that were not
        started fail with an error that is safe to retry.
        """
        lost: RaftError = self.loss or LeadershipLostError("leadership lost while committing log")
        if self.core.inbox.closed:
            lost = ShutdownOutcomeUnknownError(
                "the node was shut down before the entry was committed"
            )
        self.inflight.fail_all(lost)
        refusal = self.core.not_leader()
        self.changes.abandon(refusal, lost)
        self.reads.fail_all(lost if self.core.inbox.closed else refusal)
        self.transfers.leave(lost)
        self.restores.leave(lost)

    def _step_down(self, why: RaftError | str) -> None:
        """Become a follower. If `why` is an error, in-flight requests fail with it."""
        self.loss = why if isinstance(why, RaftError) else None
        self.core.state.note(f"{self.core.local_id} leads no longer: {why}")
        self.core.become(RaftState.FOLLOWER)

    def handle(self, message: Message) -> None:
        """Handle a message, then start any unblocked membership change and update the deadline."""
        super().handle(message)
        if self.core.state.role is self.role:
            self.changes.advance()
        self._rearm()

    # ---- the `Leadership` protocol (thread-safe) ----

    def peer_states(self) -> tuple[Peer, ...]:
        """Return the replication state of each peer."""
        return self.peers.states()

    def peer_headers(self) -> list[RPCHeader]:
        """Return the header of each peer's latest response."""
        return self.peers.headers()

    def peer_indexes(self) -> list[int]:
        """Return the last index that each reachable peer has, or will soon have."""
        return self.peers.indexes()

    def transfer_target(self) -> ServerID:
        """Return the target of the leadership transfer in progress, or "" if there is none."""
        return self.transfers.target()

    # ---- commands ----

    def on_apply(self, message: Apply) -> None:
        """Append a command in one batch with the commands queued behind it (group commit)."""
        config = self.core.config
        limit = config.max_append_entries - 1
        max_bytes = config.max_append_bytes - message.size()
        rest = self.core.inbox.take_applies(limit, max_bytes)
        refusal = self._refusal() or self.full_disk.refusal()
        if refusal is None:
            self.frozen_clock.sync(is_write=True)
            self._dispatch([message, *rest])
            self.core.inbox.note_left(len(rest) + 1)
            return
        for apply in (message, *rest):
            apply.fail(refusal)

    def on_forward(self, rpc: RPC, request: ForwardRequest) -> None:
        """Append the commands that a member has forwarded, either all of them or none.

        The response carries only the first index. The member's own FSM computes the results.
        """
        core = self.core
        if error := self._refusal() or self.full_disk.refusal():
            answer = ForwardResponse(core.header, self.term, 0, str(error))
        elif refusal := forwarded_refusal(core, request, self.upgrades):
            answer = ForwardResponse(core.header, self.term, 0, *refusal)
        else:
            self.frozen_clock.sync(is_write=True)
            first = self._dispatch(forwarded_applies(core, request)) - len(request.commands) + 1
            answer = ForwardResponse(core.header, self.term, first)
        rpc.respond(answer)

    def on_read_index(self, rpc: RPC, request: ReadIndexRequest) -> None:
        """Respond with the read index once a quorum has confirmed this leader (thesis 6.4)."""
        core, sender = self.core, request.header.id
        future: IndexFuture[int] = IndexFuture()

        def answer(_: object) -> None:
            error = future.exception()
            index = NO_INDEX if error is not None else future.result()
            rpc.respond(ReadIndexResponse(core.header, self.term, index, str(error or "")))

        future.add_done_callback(answer)
        if core.membership.latest.server(sender) is None:
            future.fail(NotLeaderError(f"{sender} is not a member"))
        else:
            self.reads.add(ReadBarrier(future, sender))

    def _sync_clock(self) -> int:
        """Return the index that reads must wait for after a test has moved the clock, or 0."""
        return NO_INDEX if self._refusal() else self.frozen_clock.sync()

    def _dispatch_one(self, apply: Apply) -> int:
        return self._dispatch([apply])

    def _dispatch(self, applies: list[Apply]) -> int:
        """Append entries to the log, then replicate them and write them to disk in parallel.

        Return the index of the last entry.
        """
        core, waiting = self.core, self.inflight.entries
        began, now = self.inflight.begin(), self.due.now()
        first = core.raft_log.last_index() + 1
        # Register the requests first, so that their futures complete even if a later step raises.
        waiting.extend(enumerate(applies, first))
        logs = []
        for index, apply in enumerate(applies, first):
            content = (index, self.term, apply.type, apply.data, apply.extensions, now)
            logs.append(log_of((*content, log_checksum(*content))))
            apply.future.set_index(index)
        core.raft_log.append(logs)
        self.peers.kick()  # start replication first, as it takes longer than the local write
        if self.tail_write is None or self.tail_write.begun:
            self.tail_write = core.disk.submit("entries", self._store_tail, self._tail_written)
        core.state.set_last_log(core.raft_log.last())
        self.inflight.dispatched(began, index, len(logs))
        return index

    # ---- on the disk thread ----

    def _store_tail(self) -> None:
        """Write all entries that are not durable yet, including any appended since submission."""
        self.core.raft_log.store_tail(self.commitment.commit_index)

    def _tail_written(self, write: Write) -> None:
        """Advance the leader's own match index after a log write, or report that the write failed.

        The leader's copy counts toward a quorum only once it is durable, and only in the term that
        started the write.
        """
        if write.error is not None:
            self.core.inbox.post(TailWriteFailed(write.error))
        else:
            self.commitment.match(self.core.local_id, self.core.raft_log.durable_index())
            self.core.budget.look_again()

    def on_tail_write_failed(self, message: TailWriteFailed) -> None:
        """Step down after a failed log write, so that nothing more is appended in this term.

        Peers may already have the entries, and no other content may get the same index and term.
        """
        super().on_tail_write_failed(message)
        self._step_down(StorageFailedError(f"the leader's disk failed: {message.error}"))

    def on_log_corrupted(self, message: LogCorrupted) -> None:
        """Handle a corrupt entry, and step down if it must be fetched from the next leader."""
        super().on_log_corrupted(message)
        if self.core.fault is not None:
            self._step_down(StorageFailedError(f"the leader's disk failed: {message.error}"))

    # ---- committing ----

    def _announce_commit(self) -> None:
        self.core.inbox.tell(CommitAdvanced(self.term))

    def _announce_reached(self, server_id: ServerID, index: int) -> None:
        self.core.inbox.post(ForLeader(self.term, partial(self._reached, server_id, index)))

    def on_commit(self, message: CommitAdvanced) -> None:
        """Advance the commit index, and pass the committed requests to the FSM thread."""
        if message.term != self.term:
            return
        core = self.core
        upto = self.commitment.acknowledge()
        if upto > core.state.commit_index:
            committed = self.inflight.committed(upto)
            core.inbox.note_answered(callers(committed))
            own, members = let_go_of_forwarded(core, committed)
            core.apply_committed(upto, own)
            for member in members:
                self.peers.kick(member)  # the member's caller is waiting for the new commit index
        self.reads.answer_confirmed()
        if core.membership.is_stable() and not core.membership.latest.has_vote(core.local_id):
            self._leave_cluster()

    def _leave_cluster(self) -> None:
        """Step down because this leader's own removal or demotion has been committed.

        Send the commit index to the peers first. Until they learn of the commit, they would follow
        any server that holds this node's certificate.
        """
        core = self.core
        self.peers.kick()
        if core.config.shutdown_on_remove and not core.membership.latest.server(core.local_id):
            core.request_shutdown()
        self._step_down("it is no longer a voter")
        core.logger.info("removed ourself, gave up leadership")

    def on_duty(self, message: ForLeader) -> None:
        """Run a callback that another thread has posted, unless it belongs to an earlier term."""
        if message.term == self.term:
            message.go_on()

    # ---- membership, transfer, user restore ----

    def _may_change(self) -> bool:
        """Return True if a membership change may start now.

        The previous change and an entry of this term must both be committed (thesis 4.1), and no
        leadership transfer or user restore may be blocking new entries.
        """
        core = self.core
        is_ready = core.membership.is_stable() and core.state.commit_index >= self.start_index
        return is_ready and self._refusal() is None

    def on_change(self, message: ChangeConfiguration) -> None:
        """Queue a membership change until the previous one is committed (thesis 4.1)."""
        if refusal := self._refusal():
            message.fail(refusal)
        else:
            self.changes.add(message)

    def on_transfer(self, message: TransferLeadership) -> None:
        """Start a leadership transfer. New entries are rejected until the transfer ends."""
        if refusal := self._refusal():
            message.fail(refusal)
            return
        self.transfers.begin(message)
        if refusal := self._refusal():
            self.changes.refuse_all(refusal)

    def _reached(self, server_id: ServerID, index: int) -> None:
        """Resume any transfer or promotion that was waiting for a peer to replicate `index`."""
        self.transfers.reached(server_id, index)
        self.changes.reached(server_id, index)

    def _refusal(self) -> NotAppliedError | None:
        """Return the error for new entries during a transfer or restore, or None to accept them."""
        return self.transfers.refusal() or self.restores.refusal()

    def on_user_restore(self, message: UserRestore) -> None:
        """Start a user restore, which replaces the cluster's state with the caller's snapshot."""
        if refusal := self._refusal() or self.full_disk.refusal():
            message.fail(refusal)
            return
        self.restores.check(message)
        self.restores.begin(message)

    def _give_way_to_restore(self) -> NotAppliedError | None:
        """Fail the pending requests that a user restore is about to overwrite, and return None.

        During a leadership transfer, change nothing and return the error that rejects the restore.
        """
        if refusal := self.transfers.refusal():
            return refusal
        self.core.inbox.note_answered(callers(self.inflight.entries))
        self.inflight.fail_all(AbortedByRestoreError("aborted: a snapshot is being restored"))
        self.changes.refuse_all(RestoreInProgressError("a snapshot is being restored"))
        return None

    def on_restore_stored(self, message: RestoreStored) -> None:
        """Continue a user restore once its snapshot is stored, or discard a stale snapshot."""
        if message.term != self.term or not self.restores.stored(message):
            super().on_restore_stored(message)

    # ---- leadership checks ----

    def on_beat(self, message: BeatAnswered) -> None:
        """Count a heartbeat response toward the confirmation of pending reads."""
        if message.term == self.term:
            # A response from before a process pause must not confirm a read that is served after
            # the pause.
            self._look_for_stall()
            self.reads.confirm(message.server_id, message.sequence, message.incarnation)

    def _look_for_stall(self) -> None:
        """Detect a pause of this process, and if there was one, confirm pending reads again."""
        now = self.core.runtime.monotonic()
        if now >= self.lease.look_at and (stalled := self.lease.note_tick(now)):
            self.reads.start_over()
            self.report_stall(stalled)

    def on_newer_term(self, message: NewerTermSeen) -> None:
        """Step down if a member has reported a newer term (§5.1). Removed servers are ignored."""
        sender = message.server_id
        is_member = self.core.membership.latest.server(sender) is not None
        if message.term == self.term and is_member and self.peers.believes(sender):
            # Requeue the message, so that the follower adopts the term after the leader has cleaned
            # up.
            self.core.inbox.post(message)
            self._step_down(f"{sender} is in a later term")
            self.peers.deposed_by(sender, message.incarnation, message.seen)

    def on_deadline(self) -> None:
        """Run the leader's periodic work, and step down if a disk, commit or lease check fails."""
        self.changes.expire()
        now = self.core.runtime.monotonic()
        self._look_for_stall()
        self.peers.on_tick()
        self.due.on_tick(is_refused=self._refusal() is not None)
        if self.transfers.target():
            self.transfers.on_tick(now)
        elif preferred := self.preference.look(now):
            self.transfers.prefer(preferred)
        is_busy = self._refusal() is not None
        if not is_busy:
            self.upgrades.on_tick()
            self.frozen_clock.on_tick()
        self.full_disk.on_tick(now, is_busy=is_busy)
        if not self.core.disk.is_fit():
            # Step down even if the stalled write has since finished, or the failed write was a
            # background job.
            self._step_down(StorageFailedError("the leader's disk has failed or stalled"))
            self.core.logger.error("local disk failed or stalled, stepped down")
        elif why := self.watch.on_tick(now) or self.clock.on_tick(now, is_busy=is_busy):
            self._step_down(why)
        elif self.lease.is_over(now):
            self._check_lease()
        self._rearm()

    def _check_lease(self) -> None:
        core, latest = self.core, self.core.membership.latest
        now = core.runtime.monotonic()
        contacts = self.peers.last_contacts()
        in_contact, again = self.lease.look_for_quorum(latest, core.local_id, contacts, now)
        if core.metrics is not None:
            report_contacts(core.metrics, latest, core.local_id, contacts)
        if in_contact:
            self.lease.renew(now, again)
        else:
            self._step_down("it has lost contact with a majority")
            core.logger.warning("failed to contact quorum of nodes, stepped down")
            count(core.metrics, "raft.transition.leader_lease_timeout")

    def _seconds_overdue(self) -> float:
        """Return how far the main thread is past its deadline; negative before it. Any thread."""
        return self.core.runtime.monotonic() - (self.deadline or math.inf)

    def _rearm(self) -> None:
        """Set `deadline` to the next lease check, or to an earlier deadline of a component."""
        moments = (*self.changes.moments(), *self.transfers.moments(), *self.due.moments())
        self.deadline = min([self.lease.look_at, *moments])

    def on_reload(self, message: ConfigReloaded) -> None:
        """Send heartbeats now, so that a reloaded heartbeat interval takes effect immediately."""
        super().on_reload(message)
        self.peers.beat_now()

    # ---- RPCs from peers ----

    def on_rpc(self, rpc: RPC) -> None:
        """Handle an RPC. If it deposes this leader, step down and requeue it for the follower."""
        request = rpc.command
        self.check_sender(request)
        if (
            isinstance(request, AppendEntriesRequest | InstallSnapshotRequest)
            and request.term == self.term
        ):
            self._reject_second_leader(rpc)
        elif _deposes(self.core, self.term, rpc):
            self.core.inbox.put_back(rpc)
            self._step_down(f"{request.header.id} is in a later term")
        else:
            super().on_rpc(rpc)

    def _reject_second_leader(self, rpc: RPC) -> None:
        """Reject a request from another leader of this term, which breaks election safety (§5.2).

        The error is sent but not raised, because raising it would halt this node. The fault may lie
        with the sender alone, such as a clone of a server or a member of another cluster, and its
        request must not stop a healthy leader. The sender's transport reports a `RemoteError`.
        """
        core = self.core
        core.logger.error(
            "rejected request from a second leader in the same term id=%s", rpc.command.header.id
        )
        rpc.respond(None, RaftInternalError(f"{core.local_id} is already the leader of this term"))

    def on_fsm_poisoned(self, message: FSMPoisoned) -> None:
        """Step down, because a leader whose FSM has failed cannot return results to clients."""
        self._step_down(describe_poison(message.error))
        super().on_fsm_poisoned(message)


def _deposes(core: Core, term: int, rpc: RPC) -> bool:
    """Return True if `rpc` forces the leader of `term` to step down."""
    request = rpc.command
    if isinstance(request, AppendEntriesRequest | InstallSnapshotRequest):
        return request.term > term
    if isinstance(request, RequestVoteRequest):
        if not request.leadership_transfer or request.term <= term:
            return False
        return is_believed(core, request.header.id)
    return False


def run_leader(core: Core, snapshots: SnapshotReceiver) -> None:
    """Run the leader role until the node steps down or stops."""
    Leader(core, snapshots).run()
