"""The leader role: appends commands to the log, replicates them and commits them (§5.3, §5.4.2)."""

from typing import Any

from raft.consensus.batching import make_request_batcher
from raft.consensus.commit_stall import CommitStallDetector
from raft.consensus.core import Core
from raft.consensus.inbox_messages import (
    Apply,
    ChangeConfiguration,
    CommitAdvanced,
    ConfigReloaded,
    FSMRestoreFailed,
    HeartbeatAcknowledged,
    LeaderCallback,
    LogCorrupted,
    Message,
    NewerTermSeen,
    PeerIncarnationSeen,
    ReadBarrier,
    RestoreStored,
    TailWriteFailed,
    TransferLeadership,
    UserRestore,
    VerifyLeader,
)
from raft.consensus.inflight import InFlight, count_local_requests
from raft.consensus.install_snapshot import SnapshotReceiver
from raft.consensus.membership_changes import MembershipChanges
from raft.consensus.reads import LeaderLease, ReadQueue, Verifications
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.peers import Peers, make_replication_context
from raft.consensus.restore.user_restore import UserRestores
from raft.consensus.role import Handler, Role
from raft.consensus.sender_check import is_trusted_sender
from raft.consensus.storage.store_recovery import wait_for_writes
from raft.consensus.storage.writer import Write
from raft.consensus.transfer import LeadershipTransfers
from raft.engine.fsm.restores import describe_fsm_failure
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
    InstallSnapshotRequest,
    ReadIndexRequest,
    ReadIndexResponse,
    Request,
    RequestVoteRequest,
)
from raft.metrics import count
from raft.types import NO_INDEX, LogType, RaftState, ServerID, log_checksum, log_from_fields
lazy from raft.engine.leader_hooks import LeaderHooks

# Only these requests can show that there is, or will be, another leader.
_ELECTORAL_REQUESTS = AppendEntriesRequest, InstallSnapshotRequest, RequestVoteRequest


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
            lambda: core.inbox.handle_or_post(CommitAdvanced(self.term)),
            self._on_peer_reached_index,
        )
        self.inflight = InFlight(core.metrics)  # client requests whose entries are uncommitted
        # The most recently submitted disk write of new log entries. Entries that are appended
        # before this write starts are included in it (group commit).
        self.tail_write: Write | None = None
        self.lease = LeaderLease(core.config.leader_lease_timeout, core.runtime.monotonic())
        # The error that ended leadership. In-flight requests fail with it.
        self.step_down_error: RaftError | None = None
        # Each new read increments a sequence number. Heartbeats carry that number, so a response
        # shows which reads it confirms.
        verifications = Verifications(core.membership.member_table())

        def hooks() -> LeaderHooks:  # they need the following components, and so are built later
            return self.hooks

        links = make_replication_context(
            core,
            self.commitment,
            verify_sequence=lambda: verifications.sequence,
            overdue=lambda: core.runtime.monotonic() - self.deadline,
            is_restoring=lambda: self.restores.is_loading(),
            hooks=hooks,
        )
        self.peers = Peers(core, links, self.commitment)
        self.reads = ReadQueue(
            core, self.start_index, self.peers, self.commitment, verifications, hooks
        )
        self.transfers = LeadershipTransfers(
            core, self.term, self.commitment, self.peers, self.reads.lease, hooks
        )
        self.restores: UserRestores = UserRestores(
            core,
            self.term,
            self.dispatch_one,
            self._abort_pending_for_restore,
            self.reads.add,
            hooks,
        )
        self.hooks: LeaderHooks = core.hooks.for_leader(self)
        self.changes = MembershipChanges(
            core,
            self.commitment,
            self.peers,
            self.dispatch_one,
            self._may_change_membership,
            self.hooks,
        )
        self.stall_detector = CommitStallDetector(
            core, self.commitment, self.peers, self.restores.awaits_commit
        )
        self.handlers |= self._leader_handlers() | self.hooks.handlers()

    def _leader_handlers(self) -> dict[type[Any], Handler]:
        """Return the handlers of the messages that only a leader accepts."""
        return {
            Apply: self.on_apply,
            ChangeConfiguration: self.on_membership_change,
            VerifyLeader: self.reads.add,
            ReadBarrier: self.reads.add,
            TransferLeadership: self.on_transfer,
            UserRestore: self.restores.begin,
            CommitAdvanced: self.on_commit,
            LeaderCallback: self.on_leader_callback,
            NewerTermSeen: self.on_newer_term,
            HeartbeatAcknowledged: self.on_heartbeat_response,
            PeerIncarnationSeen: self.reads.on_peer_identified,
        }

    # ---- entering and leaving ----

    def enter(self) -> None:
        """Start replication, and append a no-op to commit an entry of this term (§5.4.2, §8)."""
        core = self.core
        previous, core.leadership = core.leadership, self
        if isinstance(previous, Leader) and previous.is_superseded:
            self.inflight = previous.inflight  # see `next_term.py`
        else:
            count(core.metrics, "raft.state.leader")
            core.announce_leadership(True)
            core.inbox.batcher = make_request_batcher(core.config.max_append_entries, core.runtime)
        core.silences.begin_term()
        self.peers.set_configuration(core.membership.latest)
        self.lease.renew(core.runtime.monotonic(), core.config.heartbeat_timeout)
        self._update_deadline()
        core.budget.limit_unwritten(is_on=True)
        no_op = Apply(LogType.NOOP, b"")
        self.dispatch([no_op, *self.hooks.first_entries()])
        self.hooks.on_started()

    def leave(self) -> None:
        """Stop replication, fail all pending requests, and wait for the running log write.

        Entries whose write has not started are dropped. The next role must not make any decision
        until the running write has finished, because that write may still change the log.
        """
        core = self.core
        if self.is_superseded:
            self.peers.stop()
            self._abandon_operations(LeadershipLostError("the leader has started a new term"))
            return
        self._check_for_process_pause()  # a pause of this process may be why leadership was lost
        core.inbox.batcher = None
        core.budget.limit_unwritten(is_on=False)
        if core.inbox.is_stopping_cleanly:
            self.peers.send_last_batch()
        self.peers.stop()
        self.abandon()
        # Clear `core.leadership` only after the steps above. If one of them raises, shutdown uses
        # that field to call `abandon`.
        core.leadership = None
        if core.metrics is not None:  # the thread of the gauges may hang on a stalled disk
            core.metrics.set_gauge("raft.takesWrites", 0.0)
        # Reset the last contact time, so that the follower waits a full timeout before it
        # campaigns.
        core.state.last_contact = core.runtime.monotonic()
        if core.state.leader == (core.header.address, core.local_id):
            core.set_leader("", "")
        core.announce_leadership(False)
        core.raft_log.stop_tail_writes()
        if not core.inbox.closed:
            wait_for_writes(core)

    def abandon(self) -> None:
        """Fail all pending requests because leadership has ended.

        Requests that are already in the log fail with an unknown outcome. Requests that were not
        started fail with an error that is safe to retry.
        """
        lost: RaftError = self.step_down_error or self.restores.leadership_lost_error()
        if self.core.inbox.closed:
            lost = ShutdownOutcomeUnknownError(
                "the node was shut down before the entry was committed"
            )
        self.inflight.fail_all(lost)
        self._abandon_operations(lost)

    def _abandon_operations(self, lost: RaftError) -> None:
        """Fail the pending requests other than appended entries, because this term has ended."""
        refusal = self.core.not_leader_error()
        self.hooks.abandon(refusal)
        self.changes.abandon(refusal, lost)
        self.reads.fail_all(lost if self.core.inbox.closed else refusal)
        self.transfers.on_leadership_lost(lost)
        self.restores.on_leadership_lost(lost)

    def step_down(self, reason: RaftError | str) -> None:
        """Become a follower. If `reason` is an error, in-flight requests fail with it."""
        self.step_down_error = reason if isinstance(reason, RaftError) else None
        self.core.state.record_event(f"{self.core.local_id} leads no longer: {reason}")
        self.core.become(RaftState.FOLLOWER)

    def handle(self, message: Message) -> None:
        """Handle a message, then start any unblocked membership change and update the deadline."""
        super().handle(message)
        if self.is_leading():
            self.changes.advance()
        self.hooks.after_message()
        self._update_deadline()

    def is_leading(self) -> bool:
        """Return False once this leader has stepped down, or has started the next term."""
        return self.core.state.role is self.role and not self.is_superseded

    # ---- commands ----

    def on_apply(self, message: Apply) -> None:
        """Append a command in one batch with the commands queued behind it (group commit)."""
        config = self.core.config
        limit = config.max_append_entries - 1
        max_bytes = config.max_append_bytes - message.size()
        # The hook passes each command to `dispatch`, now or later, or fails it.
        self.hooks.admit([message, *self.core.inbox.take_applies(limit, max_bytes)])

    def dispatch_one(self, apply: Apply) -> int:
        """Like `dispatch`, for one entry."""
        return self.dispatch([apply])

    def dispatch(self, applies: list[Apply]) -> int:
        """Append entries to the log, then replicate them and write them to disk in parallel.

        Return the index of the last entry.
        """
        core, waiting = self.core, self.inflight.entries
        began, now = core.runtime.monotonic(), self.hooks.timestamp()
        first = core.raft_log.last_index() + 1
        # Register the requests first, so that their futures complete even if a later step raises.
        waiting.extend(enumerate(applies, first))
        logs = []
        for index, apply in enumerate(applies, first):
            content = (index, self.term, apply.type, apply.data, apply.extensions, now)
            logs.append(log_from_fields((*content, log_checksum(*content))))
            apply.future.set_index(index)
        core.raft_log.append(logs)
        # Start replication first, as it takes longer than the local write.
        self.peers.send_entries(self.hooks.waiting_peers(applies))
        if self.tail_write is None or self.tail_write.begun:
            self.tail_write = core.disk.submit("entries", self._store_tail, self._on_tail_written)
        core.state.set_last_log(core.raft_log.last())
        self.inflight.record_dispatch(began, index, len(logs))
        self.hooks.on_dispatched(index, began)
        return index

    # ---- on the disk thread ----

    def _store_tail(self) -> None:
        """Write all entries that are not durable yet, even those appended after this was queued."""
        core, before = self.core, self.core.raft_log.durable_index()
        if core.raft_log.store_tail(self.commitment.commit_index) > before and core.fsm.persistent:
            core.fsm.wake()  # a machine with state on disk applies only durable entries
        # `membership` learns of a new configuration too late: after its entry was appended.
        configuration_index = self.commitment.configuration_index or core.membership.latest_index
        if store_mark := core.corruption.prepare_configuration_mark(configuration_index):
            store_mark()

    def _on_tail_written(self, write: Write) -> None:
        """Advance the leader's own match index after a log write, or report that the write failed.

        The leader's copy counts toward a quorum only once it is durable, and only in the term that
        started the write.
        """
        if write.error is not None:
            self.core.inbox.post(TailWriteFailed(write.error))
        else:
            self.commitment.match(self.core.local_id, self.core.raft_log.durable_index())
            self.core.budget.wake_waiters()

    def on_tail_write_failed(self, message: TailWriteFailed) -> None:
        """Step down after a failed log write, so that nothing more is appended in this term.

        Peers may already have the entries that failed to be written. Appending others in their
        place would give two different entries the same index and term.
        """
        super().on_tail_write_failed(message)
        self.step_down(StorageFailedError(f"the leader's disk failed: {message.error}"))

    def on_log_corrupted(self, message: LogCorrupted) -> None:
        """Handle a corrupt entry, and step down if it must be fetched from the next leader."""
        super().on_log_corrupted(message)
        if self.core.storage_error is not None:
            self.step_down(StorageFailedError(f"the leader's disk failed: {message.error}"))

    # ---- committing ----

    def on_commit(self, message: CommitAdvanced) -> None:
        """Advance the commit index, and pass the committed requests to the FSM thread."""
        if message.term != self.term:
            return
        core = self.core
        upto = self.commitment.acknowledge()
        if upto > core.state.commit_index:
            if core.state.commit_index < self.start_index:
                self.peers.kick()  # calls from the previous term wait for this commit
            committed = self.inflight.pop_committed(upto)
            core.inbox.record_completed(count_local_requests(committed))
            own, members = self.hooks.before_commit(upto, committed)
            core.apply_committed(upto, own, wake=not members)
            self.hooks.after_commit(upto, committed, members)
        self.reads.serve_confirmed()
        if core.membership.is_stable() and not core.membership.latest.has_vote(core.local_id):
            self._leave_cluster()

    def _leave_cluster(self) -> None:
        """Step down because this leader's own removal or demotion has been committed.

        The commit index is sent to the peers first. Until they learn that the change is committed,
        they would accept as leader any server that holds this node's TLS certificate.
        """
        core = self.core
        self.peers.kick()
        must_stop = core.config.shutdown_on_remove and not core.membership.latest.server(
            core.local_id
        )
        if must_stop:  # an embedded node's web server keeps running, and needs to know why
            core.inbox.failure = "it was removed as the leader. Restart it before you add it again"
            core.logger.warning("shutting down, because %s", core.inbox.failure)
        self.step_down("it is no longer a voter")
        self.transfers.name_successor(core.request_shutdown if must_stop else lambda: None)
        core.logger.info("this node is no longer a voter, gave up leadership")

    def on_leader_callback(self, message: LeaderCallback) -> None:
        """Run a callback that another thread has posted, unless it belongs to an earlier term."""
        if message.term == self.term:
            message.callback()

    # ---- membership, transfer, user restore ----

    def _may_change_membership(self) -> bool:
        """Return True if a membership change may start now.

        The previous change and an entry of this term must both be committed (thesis 4.1), and no
        leadership transfer or user restore may be blocking new entries. The hooks reject only
        the users' changes, because a wiped voter may be the only one that can take over.
        """
        core = self.core
        is_ready = core.membership.is_stable() and core.state.commit_index >= self.start_index
        return is_ready and not (self.transfers.rejection() or self.restores.rejection())

    def on_membership_change(self, message: ChangeConfiguration) -> None:
        """Queue a membership change until the previous one is committed (thesis 4.1)."""
        if refusal := self.hooks.rejection():
            message.fail(refusal)
        else:
            self.changes.add(message)

    def on_transfer(self, message: TransferLeadership) -> None:
        """Start a leadership transfer. New entries are rejected until the transfer ends."""
        if refusal := self.hooks.rejection():
            message.fail(refusal)
            return
        self.hooks.check_successor(message.server_id)
        self.transfers.begin(message)
        if refusal := self.hooks.rejection():
            self.changes.reject_queued(refusal)

    def _on_peer_reached_index(self, server_id: ServerID, index: int) -> None:
        """Resume any transfer or promotion that waits for a peer to store `index`. Any thread."""

        def resume() -> None:
            self.transfers.on_peer_reached_index(server_id, index)
            self.changes.on_peer_reached_index(server_id, index)

        self.core.inbox.post(LeaderCallback(self.term, resume))

    def _abort_pending_for_restore(self) -> NotAppliedError | None:
        """Fail the pending requests, because a restored snapshot is about to replace the log.

        Return None on success. If a leadership transfer is in progress, the restore must not
        proceed: leave the requests pending, and return the error to fail the restore with.
        """
        if refusal := self.transfers.rejection():
            return refusal
        self.core.inbox.record_completed(count_local_requests(self.inflight.entries))
        self.inflight.fail_all(AbortedByRestoreError("aborted: a snapshot is being restored"))
        self.changes.reject_queued(RestoreInProgressError("a snapshot is being restored"))
        return None

    def on_restore_stored(self, message: RestoreStored) -> None:
        """Continue `Raft.restore` now that its snapshot is stored.

        If the message belongs to a restore that has already ended, discard the snapshot.
        """
        if message.term != self.term or not self.restores.on_snapshot_stored(message):
            super().on_restore_stored(message)

    # ---- leadership checks ----

    def on_heartbeat_response(self, message: HeartbeatAcknowledged) -> None:
        """Count a heartbeat response toward the confirmation of pending reads."""
        if message.term == self.term:
            # A response from before a process pause must not confirm a read that is served after
            # the pause.
            self._check_for_process_pause()
            self.reads.confirm(message.server_id, message.sequence, message.incarnation)

    def _check_for_process_pause(self) -> None:
        """Check whether this process was paused. If so, pending reads need new heartbeats."""
        now = self.core.runtime.monotonic()
        if now >= self.lease.next_check_at and (stalled := self.lease.detect_pause(now)):
            self.reads.require_new_round()
            self.report_process_pause(stalled)

    def on_newer_term(self, message: NewerTermSeen) -> None:
        """Step down if a member has reported a newer term (§5.1). Removed servers are ignored."""
        sender = message.server_id
        is_member = self.core.membership.latest.server(sender) is not None
        if message.term == self.term and is_member and self.peers.accepts_term_from(sender):
            # Requeue the message. This node adopts the term as a follower, after the leader role
            # has cleaned up.
            self.core.inbox.post(message)
            self.step_down(f"{sender} is in a later term")
            self.peers.record_deposed_by(sender, message.incarnation, message.newer_term)

    def on_deadline(self) -> None:
        """Run the leader's periodic work, and step down if a disk, commit or lease check fails."""
        now = self.core.runtime.monotonic()
        self.peers.send_batches()
        self.changes.expire()
        self._check_for_process_pause()
        self.peers.on_tick()
        self.transfers.on_tick(now)
        if self._check_progress(now):
            self.changes.readmit_wiped_voter()
        if self.core.state.role is self.role and self.lease.is_expired(now):
            self._check_lease()
        self.hooks.after_message()
        self._update_deadline()

    def _check_progress(self, now: float) -> bool:
        """Step down if nothing can be stored, committed or applied. Return `is_leading`."""
        if not self.core.disk.is_healthy():
            # Step down even if the disk was only stalled and the write has since finished. A failed
            # background write is a reason to step down, too.
            self.step_down(StorageFailedError("the leader's disk has failed or stalled"))
            self.core.logger.error("local disk failed or stalled, stepped down")
            return False
        if reason := self.stall_detector.on_tick(now) or self.hooks.on_tick(now):
            self.step_down(reason)
        return self.is_leading()

    def _check_lease(self) -> None:
        core, latest = self.core, self.core.membership.latest
        now = core.runtime.monotonic()
        contacts = self.peers.last_contacts()
        counted = self.restores.excuse_stalled(contacts, self.peers)
        in_contact, next_check = self.lease.check_quorum(latest, core.local_id, counted, now)
        if core.metrics is not None:
            for server_id in filter(latest.has_vote, contacts):
                core.metrics.measure_since("raft.leader.lastContact", contacts[server_id])
        if in_contact:
            self.lease.renew(now, next_check)
        else:
            self.step_down("it has lost contact with a majority")
            core.logger.warning("failed to contact quorum of nodes, stepped down")
            count(core.metrics, "raft.transition.leader_lease_timeout")

    def _update_deadline(self) -> None:
        """Set `deadline` to the earliest deadline of any component."""
        self.deadline = min(
            self.lease.next_check_at,
            self.peers.batch_due_at,
            self.changes.deadline(),
            self.transfers.deadline(),
            self.hooks.deadline(),
        )

    def on_reload(self, message: ConfigReloaded) -> None:
        """Send heartbeats now, so that a reloaded heartbeat interval takes effect immediately."""
        super().on_reload(message)
        self.peers.heartbeat_now()

    # ---- RPCs from peers ----

    def on_rpc(self, rpc: RPC) -> None:
        """Handle an RPC from a peer.

        If the RPC deposes this leader, step down and requeue the RPC for the follower role.
        """
        request = rpc.command
        if not isinstance(request, _ELECTORAL_REQUESTS):
            super().on_rpc(rpc)
            return
        self.check_sender(request)
        if not isinstance(request, RequestVoteRequest) and request.term == self.term:
            self._reject_second_leader(rpc)
        elif request.term > self.term and _deposes_leader(self.core, request):
            self.core.inbox.put_back(rpc)
            self.step_down(f"{request.header.id} is in a later term")
        else:
            super().on_rpc(rpc)

    def _reject_second_leader(self, rpc: RPC) -> None:
        """Reject a request from another leader of this term, which breaks election safety (§5.2).

        The error is sent to the other leader, whose transport reports a `RemoteError`. It is not
        raised here, because that would halt this node. The fault may lie with the sender alone,
        which could be a clone of a server or a member of another cluster. Such a sender must not be
        able to stop a healthy leader.
        """
        core = self.core
        core.logger.error(
            "rejected request from a second leader in the same term id=%s", rpc.command.header.id
        )
        rpc.respond(None, RaftInternalError(f"{core.local_id} is already the leader of this term"))

    def on_fsm_failed(self, message: FSMRestoreFailed) -> None:
        """Step down, because a leader whose FSM has failed cannot return results to clients."""
        if not self.hooks.may_lead_without_fsm():
            self.step_down(describe_fsm_failure(message.error))
            if self.core.hooks.is_standby():  # it did not know that when it was elected
                self.transfers.name_successor(lambda: None)
        super().on_fsm_failed(message)

    def on_read_index(self, rpc: RPC, request: ReadIndexRequest) -> None:
        """Respond with the read index once a quorum has confirmed this leader (thesis 6.4)."""
        core, sender = self.core, request.header.id
        future: IndexFuture[int] = IndexFuture()

        def respond(_: object) -> None:
            error = future.exception()
            index = NO_INDEX if error is not None else future.result()
            rpc.respond(ReadIndexResponse(core.header, self.term, index, str(error or "")))

        future.add_done_callback(respond)
        self.hooks.on_read(request)
        if core.membership.latest.server(sender) is None:
            future.fail(NotLeaderError(f"{sender} is not a member"))
        elif request.seen_term == self.term and self.reads.is_quorum_with(request.header):
            self.reads.add_confirmed(ReadBarrier(future, sender))
        else:
            self.reads.add(ReadBarrier(future, sender))
            if not future.done() and not core.membership.latest.has_vote(sender):
                # It can store the entries that it lacks while the heartbeats are on their way.
                self.peers.announce_commit(sender, core.state.commit_index)


def _deposes_leader(core: Core, request: Request) -> bool:
    """Return True if an electoral request of a later term forces the leader to step down."""
    if isinstance(request, RequestVoteRequest):
        return request.leadership_transfer and is_trusted_sender(core, request.header.id)
    return True


def run_leader(core: Core, snapshots: SnapshotReceiver) -> None:
    """Run the leader role until the node steps down or stops: hashicorp/raft's `runLeader`.

    Its `leaderLoop` is `Role.run` in `role.py`. The cases of Go's `select` are the table
    `handlers`, which `Role.__init__` fills and `Leader._leader_handlers` extends.
    """
    leader = Leader(core, snapshots)
    leader.run()
    while leader.is_superseded:
        leader = Leader(core, snapshots)
        leader.run()
