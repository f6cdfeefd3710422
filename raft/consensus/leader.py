"""The leader role: appends commands to the log, replicates them and commits them (§5.3, §5.4.2)."""

import math
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from raft.consensus.batching import make_request_batcher
from raft.consensus.commit_stall import CommitStallDetector
from raft.consensus.core import Core
from raft.consensus.current_leadership import HeartbeatReport
from raft.consensus.inbox_messages import (
    Apply,
    BatchApplied,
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
    SnapshotNeeded,
    TailWriteFailed,
    TransferLeadership,
    UserRestore,
    VerifyLeader,
)
from raft.consensus.inflight import InFlight, count_local_requests
from raft.consensus.install_snapshot import SnapshotReceiver
from raft.consensus.membership_changes import MembershipChanges
from raft.consensus.reads import (
    LeaderLease,
    ReadQueue,
    Verifications,
    report_contacts,
)
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.peers import Peers, make_replication_context
from raft.consensus.request_vote import reason_not_to_lead
from raft.consensus.restore.user_restore import UserRestores
from raft.consensus.role import Handler, Role
from raft.consensus.sender_check import is_trusted_sender
from raft.consensus.state import HardState
from raft.consensus.storage.store_recovery import wait_for_writes
from raft.consensus.storage.writer import Write
from raft.consensus.transfer import LeadershipTransfers
from raft.encoding.shared_format import shared_version_of
from raft.engine.append_gate import NOTHING_COMMITTED, AppendGate
from raft.engine.autopilot.catch_up import CatchUpSnapshots
from raft.engine.autopilot.handover import (
    CaretakerHandover,
    ClockJumpHandover,
    HealthHandover,
    LostSnapshotRecovery,
    PriorityHandover,
)
from raft.engine.determinism.result_comparison import ResultComparison
from raft.engine.forwarding.forward_queue import Forwarded, ForwardQueue
from raft.engine.forwarding.forwarded_commands import (
    admit_forwarded_commands,
    complete_forwarded_commands,
    to_apply_requests,
)
from raft.engine.fsm.frozen_clock import FrozenClock
from raft.engine.fsm.restores import describe_fsm_failure
from raft.engine.fsm.timers import LeaderTimers
from raft.engine.overload.admission import Command, CommandAdmission
from raft.engine.releases.deployments import Deployments
from raft.engine.releases.effect_log import EffectLog
from raft.engine.releases.labels import ReleaseReport
from raft.engine.versions.sql_coordinator import SQLCoordinator
from raft.engine.versions.upgrades import Upgrades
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
from raft.futures import Future, IndexFuture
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
from raft.status.release_state import ReleaseState
from raft.types import (
    NO_INDEX,
    LogType,
    Peer,
    RaftState,
    ServerID,
    log_checksum,
    log_from_fields,
)
from raft.watching.poller import CONFIRM_INTERVAL

# Only these requests can show that there is, or will be, another leader.
_ELECTORAL_REQUESTS = AppendEntriesRequest, InstallSnapshotRequest, RequestVoteRequest


class _TimedComponent(NamedTuple):
    """A part of the leader that has work to do at certain times."""

    # Return when a tick is needed, or infinity. This runs after every message, so it must be fast,
    # and `getattr` is faster than a lambda.
    # It is None if the regular ticks, which the lease causes, are always enough.
    deadline: Callable[[], float] | None
    # Do the work that is due at the given time. This runs at the deadline of any component.
    on_tick: Callable[[float], object]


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
            self._post_peer_reached_index,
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
        links = make_replication_context(
            core,
            self.commitment,
            verify_sequence=lambda: verifications.sequence,
            overdue=self._seconds_overdue,
            is_restoring=lambda: self.restores.is_loading(),
            on_snapshot_wanted=lambda: self.catch_up.wake(),
        )
        self.peers = Peers(core, links, self.commitment)
        dispatch = self._dispatch_one
        self.timers = LeaderTimers(core, self.term, dispatch)
        self.upgrades = Upgrades(core, self.start_index, self.peers, self.timers, dispatch)
        self.reads = ReadQueue(
            core,
            self.start_index,
            self.peers,
            self.commitment,
            verifications,
            self._prepare_read,
            self.upgrades.read_floor,
        )
        self.transfers = LeadershipTransfers(
            core, self.term, self.commitment, self.peers, self.reads.lease, self._append_waiting
        )
        # The gate and the deployments consult each other, so the gate is looked up late.
        self.effect_log: EffectLog | None = None
        if (effects := core.features.effects) is not None:
            self.effect_log = EffectLog(
                core,
                effects,
                self.peers,
                self.transfers,
                dispatch,
                is_busy=lambda: self.gate.rejection() is not None,
            )
        core.features.release.led_term = self.term
        self.deployments = Deployments(
            core,
            self.peers,
            self.transfers,
            dispatch,
            is_busy=lambda: self.gate.blocks_release_entries(),
            fail_held=lambda error: self.gate.fail_held(error),
            effect_log=self.effect_log,
        )
        self.restores: UserRestores = UserRestores(
            core,
            self.term,
            dispatch,
            self._abort_pending_for_restore,
            self.upgrades,
            self.deployments.label_for_restore,
            self.reads.add,
        )
        self.changes = MembershipChanges(
            core,
            self.commitment,
            self.peers,
            self.upgrades,
            dispatch,
            self._may_change_membership,
            self.deployments.reason_to_keep_vote,
            self.deployments.prepare_to_leave,
        )

        # hashicorp/raft lacks the remaining components, and a first reading can skip them.
        self.stall_detector = CommitStallDetector(
            core, self.commitment, self.peers, self.restores.awaits_commit
        )
        self.caretaker = CaretakerHandover(core, self.peers, self.transfers)
        self.priority_handover = PriorityHandover(core)
        self.health_handover = HealthHandover(core, self.peers, self.transfers)
        self.catch_up: CatchUpSnapshots = CatchUpSnapshots(core, self.term, self.peers)
        self.frozen_clock = FrozenClock(core, self.timers, self.upgrades, dispatch)
        self.results = ResultComparison(core, dispatch)
        self.lost_snapshot = LostSnapshotRecovery(
            core, self.term, self.peers, self.transfers, self.restores
        )
        self.clock_jump_handover = ClockJumpHandover(
            core, self.timers, self.transfers, self._vote_for_next_term
        )
        self.forwards = ForwardQueue(
            core.features.shared_fsm,
            lambda: bool(self.inflight.entries),
            core.runtime.monotonic,
            lambda: self.peers.distant_minority,
        )
        self.admission = CommandAdmission(core, self.term)
        self._has_unannounced_commit = False  # see `_announce_shared_commit`
        self._watching_until: dict[ServerID, float] = {}  # of the peers that have watches
        self.gate: AppendGate = AppendGate(
            self.transfers,
            self.restores,
            self.caretaker,
            self.health_handover,
            self.deployments,
            self.upgrades,
            core.inbox,
        )
        self.write_obstacle = NOTHING_COMMITTED
        self.handlers |= self._leader_handlers()
        self._components = self._timed_components()
        self._deadline_sources = [each.deadline for each in self._components if each.deadline]

    def _leader_handlers(self) -> dict[type[Any], Handler]:
        """Return the handlers of the messages that only a leader accepts."""
        return {
            Apply: self.on_apply,
            ChangeConfiguration: self.on_membership_change,
            VerifyLeader: self.reads.add,
            ReadBarrier: self.reads.add,
            TransferLeadership: self.on_transfer,
            UserRestore: self.on_user_restore,
            CommitAdvanced: self.on_commit,
            BatchApplied: lambda _: None,  # `handle` serves the line after each message
            LeaderCallback: self.on_leader_callback,
            SnapshotNeeded: self.lost_snapshot.on_snapshot_needed,
            NewerTermSeen: self.on_newer_term,
            HeartbeatAcknowledged: self.on_heartbeat_response,
            PeerIncarnationSeen: self.reads.on_peer_identified,
        }

    def _timed_components(self) -> list[_TimedComponent]:
        """Return the components that `on_deadline` ticks, in order, with their deadlines.

        hashicorp/raft has only `changes`, `transfers` and `lease`.
        """
        sql = self.upgrades.sql
        sql_deadline = None if sql is None else partial(self._sql_deadline, sql)
        return [
            _TimedComponent(self.forwards.deadline, self._tick_forwards),
            _TimedComponent(self._members_deadline, self._tick_members),
            _TimedComponent(self.deployments.deadline, self._tick_deployments),
            _TimedComponent(self.timers.deadline, self._tick_timers),
            _TimedComponent(partial(getattr, self.results, "deadline"), self._tick_results),
            _TimedComponent(self.transfers.deadline, self._tick_transfers),
            _TimedComponent(sql_deadline, self._tick_additions),
            _TimedComponent(partial(getattr, self.lease, "next_check_at"), self._tick_lease),
            _TimedComponent(partial(getattr, self.admission, "deadline"), self._tick_admission),
        ]

    # ---- entering and leaving ----

    def enter(self) -> None:
        """Start replication, and append a no-op to commit an entry of this term (§5.4.2, §8)."""
        core = self.core
        previous, core.leadership = core.leadership, self
        if isinstance(previous, Leader) and previous.is_superseded:
            self.inflight = previous.inflight  # see `_continue_in_next_term`
        else:
            count(core.metrics, "raft.state.leader")
            core.announce_leadership(True)
            core.inbox.batcher = make_request_batcher(core.config.max_append_entries, core.runtime)
        core.startup_replay.on_elected()
        core.silences.begin_term()
        self.peers.set_configuration(core.membership.latest)
        self.lease.renew(core.runtime.monotonic(), core.config.heartbeat_timeout)
        self._update_deadline()
        core.budget.limit_unwritten(is_on=True)
        no_op = Apply(LogType.NOOP, b"")
        self._dispatch([no_op, *self.upgrades.first_entries()])
        if (sql := self.upgrades.sql) is not None:
            sql.begin()

    def leave(self) -> None:
        """Stop replication, fail all pending requests, and wait for the running log write.

        Entries whose write has not started are dropped. The next role must not make any decision
        until the running write has finished, because that write may still change the log.
        """
        core = self.core
        self.results.log_finding()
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
        core.state.set_last_contact(core.runtime.monotonic())
        address, server_id = core.state.leader()
        if (address, server_id) == (core.header.address, core.local_id):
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
        lost: RaftError = self.step_down_error or LeadershipLostError(
            f"leadership lost while committing log{self.restores.stall_advice()}"
        )
        if self.core.inbox.closed:
            lost = ShutdownOutcomeUnknownError(
                "the node was shut down before the entry was committed"
            )
        self.inflight.fail_all(lost)
        self._abandon_operations(lost)

    def _abandon_operations(self, lost: RaftError) -> None:
        """Fail the pending requests other than appended entries, because this term has ended."""
        refusal = self.core.not_leader_error()
        for rpc, *_ in self.forwards.take():
            rpc.respond(ForwardResponse(self.core.header, self.term, 0, str(refusal)))
        self.gate.held[:0] = self.admission.clear()
        self.gate.requeue_held()
        self.changes.abandon(refusal, lost)
        self.reads.fail_all(lost if self.core.inbox.closed else refusal)
        self.transfers.on_leadership_lost(lost)
        self.restores.on_leadership_lost(lost)

    def _step_down(self, reason: RaftError | str) -> None:
        """Become a follower. If `reason` is an error, in-flight requests fail with it."""
        self.step_down_error = reason if isinstance(reason, RaftError) else None
        self.core.state.record_event(f"{self.core.local_id} leads no longer: {reason}")
        self.core.become(RaftState.FOLLOWER)

    def handle(self, message: Message) -> None:
        """Handle a message, then start any unblocked membership change and update the deadline."""
        super().handle(message)
        if self.core.state.role is self.role and not self.is_superseded:
            self.changes.advance()
        if self.write_obstacle:  # a new obstacle can wait for the next tick, but not its end
            self._update_write_obstacle()
        self._release_held_commands()
        self._update_deadline()

    # ---- commands ----

    def on_apply(self, message: Apply) -> None:
        """Append a command in one batch with the commands queued behind it (group commit)."""
        if self.forwards.deadline() < math.inf:  # a round begins anyway, so waiting gains nothing
            self._append_forwarded(self.forwards.take())
        config = self.core.config
        limit = config.max_append_entries - 1
        max_bytes = config.max_append_bytes - message.size()
        self._admit_local([message, *self.core.inbox.take_applies(limit, max_bytes)])

    def _admit_local(self, batch: list[Apply]) -> None:
        if batch and self.gate.admit(batch):
            self._append_local(self.admission.admit_applies(batch))

    def _append_local(self, batch: list[Apply]) -> None:
        if batch := self.admission.claim(batch):
            self.frozen_clock.sync(is_write=True)
            self.admission.record_appended(batch, self._dispatch(batch) - len(batch) + 1)
            self.core.inbox.record_dispatched(len(batch))

    def _append_from_line(self, commands: list[Command]) -> None:
        # A barrier must follow the earlier commands, which are all local.
        self._append_local([each for each in commands if isinstance(each, Apply)])
        self._append_requests([each for each in commands if isinstance(each, Forwarded)])

    def _append_waiting(self) -> int:
        """Append the waiting local commands before a stop or transfer. Return the last index."""
        if not self.gate.is_closed():
            self._append_from_line(self.admission.take_applies())
        return self.core.raft_log.last_index()

    def _dispatch_one(self, apply: Apply) -> int:
        return self._dispatch([apply])

    def _dispatch(self, applies: list[Apply]) -> int:
        """Append entries to the log, then replicate them and write them to disk in parallel.

        Return the index of the last entry.
        """
        core, waiting = self.core, self.inflight.entries
        began, now = core.runtime.monotonic(), self.timers.now()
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
        self.peers.send_entries(chain((each.origin for each in applies), self._watching_until))
        if self.tail_write is None or self.tail_write.begun:
            self.tail_write = core.disk.submit("entries", self._store_tail, self._on_tail_written)
        core.state.set_last_log(core.raft_log.last())
        self.inflight.record_dispatch(began, index, len(logs))
        self.admission.record_dispatch(index, began)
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
        self._step_down(StorageFailedError(f"the leader's disk failed: {message.error}"))

    def on_log_corrupted(self, message: LogCorrupted) -> None:
        """Handle a corrupt entry, and step down if it must be fetched from the next leader."""
        super().on_log_corrupted(message)
        if self.core.storage_error is not None:
            self._step_down(StorageFailedError(f"the leader's disk failed: {message.error}"))

    # ---- committing ----

    def _post_peer_reached_index(self, server_id: ServerID, index: int) -> None:
        self.core.inbox.post(
            LeaderCallback(self.term, partial(self._on_peer_reached_index, server_id, index))
        )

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
            self.admission.record_commit(upto)
            core.inbox.record_completed(count_local_requests(committed))
            own, members = complete_forwarded_commands(core, committed)
            core.apply_committed(upto, own, wake=not members)
            self._tell_forwarders(committed, members)
            if self.effect_log is not None:
                self.effect_log.on_commit(upto)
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
        self._step_down("it is no longer a voter")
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
        leadership transfer or user restore may be blocking new entries. A caretaker rejects the
        users' changes, but readmits a wiped voter, which may be the only one that can take over.
        """
        core = self.core
        is_ready = core.membership.is_stable() and core.state.commit_index >= self.start_index
        return is_ready and not (self.transfers.rejection() or self.restores.rejection())

    def on_membership_change(self, message: ChangeConfiguration) -> None:
        """Queue a membership change until the previous one is committed (thesis 4.1)."""
        if refusal := self.gate.rejection():
            message.fail(refusal)
        else:
            self.changes.add(message)

    def on_transfer(self, message: TransferLeadership) -> None:
        """Start a leadership transfer. New entries are rejected until the transfer ends."""
        if refusal := self.gate.rejection():
            message.fail(refusal)
            return
        self.transfers.check_backlog(message.server_id)
        self.transfers.begin(message)
        if refusal := self.gate.rejection():
            self.changes.reject_queued(refusal)

    def _on_peer_reached_index(self, server_id: ServerID, index: int) -> None:
        """Resume any transfer or promotion that was waiting for a peer to replicate `index`."""
        self.transfers.on_peer_reached_index(server_id, index)
        self.changes.on_peer_reached_index(server_id, index)

    def on_user_restore(self, message: UserRestore) -> None:
        """Start a user restore, which replaces the cluster's state with the caller's snapshot."""
        if refusal := self.gate.write_rejection():
            message.fail(refusal)
            return
        self.restores.check(message)
        self.restores.begin(message)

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
            self._step_down(f"{sender} is in a later term")
            self.peers.record_deposed_by(sender, message.incarnation, message.newer_term)

    def on_deadline(self) -> None:
        """Run the leader's periodic work, and step down if a disk, commit or lease check fails."""
        now = self.core.runtime.monotonic()
        for component in self._components:
            component.on_tick(now)
        self._update_deadline()

    def _members_deadline(self) -> float:
        timeouts = self.changes.deadlines()
        return min(self.peers.batch_due_at, *timeouts) if timeouts else self.peers.batch_due_at

    def _tick_members(self, _: float) -> None:
        self.peers.send_batches()
        self.changes.expire()
        self._check_for_process_pause()
        self.peers.on_tick()

    def _tick_transfers(self, now: float) -> None:
        if self.transfers.target():
            self.transfers.on_tick(now)
        elif self.restores.is_in_progress():
            pass  # a handover would cancel the restore
        elif preferred := self.priority_handover.select_target(now):
            self.transfers.transfer_to(preferred, "has a higher priority")

    def _tick_lease(self, now: float) -> None:
        is_leading = self.core.state.role is self.role  # an earlier tick may have stepped down
        if is_leading and self.lease.is_expired(now):
            self._check_lease()

    def _check_lease(self) -> None:
        core, latest = self.core, self.core.membership.latest
        now = core.runtime.monotonic()
        contacts = self.peers.last_contacts()
        counted = self.restores.excuse_stalled(contacts, self.peers)
        in_contact, next_check = self.lease.check_quorum(latest, core.local_id, counted, now)
        if core.metrics is not None:
            report_contacts(core.metrics, latest, core.local_id, contacts)
        if in_contact:
            self.lease.renew(now, next_check)
        else:
            self._step_down("it has lost contact with a majority")
            core.logger.warning("failed to contact quorum of nodes, stepped down")
            count(core.metrics, "raft.transition.leader_lease_timeout")

    def _seconds_overdue(self) -> float:
        """Return the seconds by which the main thread has missed its deadline. Thread-safe.

        The result is negative if the deadline has not been reached.
        """
        return self.core.runtime.monotonic() - (self.deadline or math.inf)

    def _update_deadline(self) -> None:
        """Set `deadline` to the earliest deadline of any component."""
        earliest = math.inf
        for source in self._deadline_sources:
            deadline = source()
            if deadline < earliest:  # faster than `min`, and this runs after every message
                earliest = deadline
        self.deadline = earliest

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
        elif _deposes_leader(self.core, self.term, rpc):
            self.core.inbox.put_back(rpc)
            self._step_down(f"{request.header.id} is in a later term")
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
        """Step down, because a leader whose FSM has failed cannot return results to clients.

        A caretaker stays, because it was elected in spite of that failure. A leader that has opened
        another release becomes one, until its successor has the opening entry and takes over.
        """
        if self.core.fsm.standby() and self.transfers.target():
            self.caretaker.is_active = True
        if not self.caretaker.is_active:
            self._step_down(describe_fsm_failure(message.error))
            if self.core.fsm.standby():  # it was elected before it knew of another open release
                self.transfers.name_successor(lambda: None)
        super().on_fsm_failed(message)

    # ---- not in hashicorp/raft: commands and reads of other members ----

    def on_forward(self, rpc: RPC, request: ForwardRequest) -> None:
        """Append the commands that a member has forwarded, now or with those of other members."""
        if request.line and not request.commands:  # it only wants its receipts
            self.admission.read_request(request)
            rpc.respond(ForwardResponse(self.core.header, self.term))
            return
        if request.header.id == self.core.local_id:  # a call must not pass an earlier `apply`
            self._admit_local(self.core.inbox.take_applies(sys.maxsize, sys.maxsize))
        is_alone, is_near = len(self.core.membership.latest.servers) == 1, self.peers.are_near
        self._append_forwarded(self.forwards.add(rpc, request, is_alone=is_alone, is_near=is_near))

    def _append_forwarded(self, batch: list[Forwarded]) -> bool:
        """Append the commands that need not wait in the line. Return True if there were any."""
        if batch and not (self.admission.has_room_for(batch) or self.gate.is_closed()):
            batch = self.admission.admit_requests(batch)
        return self._append_requests(batch)

    def _append_requests(self, batch: list[Forwarded]) -> bool:
        """Append all or none of each request's commands. Return True if any were appended.

        A response carries only the first index. The member's own FSM computes the results.
        """
        core, accepted = self.core, []
        try:
            for rpc, received, refused in batch:
                request = self.upgrades.add_session_limits(received)
                if refused:  # it must not pass an earlier command of its chain
                    rpc.respond(ForwardResponse(core.header, self.term))
                elif reason := self.gate.reason_to_refuse(request, self.term):
                    rpc.respond(ForwardResponse(core.header, self.term, 0, reason))
                elif refusal := admit_forwarded_commands(core, request, self.upgrades):
                    rpc.respond(ForwardResponse(core.header, self.term, 0, *refusal))
                else:
                    accepted.append((rpc, to_apply_requests(core, request)))
            if applies := [each for _, some in accepted for each in some]:
                self.frozen_clock.sync(is_write=True)
                first = self._dispatch(applies) - len(applies) + 1
                self.admission.record_appended(applies, first)
                for rpc, some in accepted:
                    rpc.respond(ForwardResponse(core.header, self.term, first))
                    first += len(some)
        except RaftError as failure:
            for rpc, *_ in batch:
                rpc.respond(None, failure)
            raise
        return bool(accepted)

    def _tell_forwarders(
        self, committed: Sequence[tuple[int, Apply]], members: list[ServerID]
    ) -> None:
        """Send the commit index to the members whose callers wait, unless new entries carry it."""
        held = self.forwards.on_commit()
        is_carried = held and self._append_forwarded(held)
        for member in members:
            if not (is_carried and self.core.membership.latest.has_vote(member)):
                self.peers.kick(member)
        self._announce_shared_commit(committed, members)
        if self._watching_until:
            self._announce_to_watchers()
        if members:
            self.core.fsm.wake()

    def _announce_to_watchers(self) -> None:
        """Like `_announce_shared_commit`, for any entry, but only to peers with watches."""
        now = self.core.runtime.monotonic()
        self._watching_until = {i: end for i, end in self._watching_until.items() if end > now}
        for peer in () if self.inflight.entries else self._watching_until:
            self.peers.announce_commit(peer, self.core.state.commit_index)

    def _announce_shared_commit(
        self, committed: Sequence[tuple[int, Apply]], told: list[ServerID]
    ) -> None:
        """Tell the voters of a commit of `raft.shared`, because their callers may be waiting.

        While further entries are in flight, the message waits for their commit, or newer entries
        carry the commit index. So a busy cluster sends no extra messages. A non-voter whose callers
        wait says so, as if it had watches.
        """
        if self.core.features.shared_fsm is None:
            return
        self._has_unannounced_commit |= any(shared_version_of(each.data) for _, each in committed)
        if self._has_unannounced_commit and not self.inflight.entries:
            self._has_unannounced_commit = False
            self.peers.send_entries(skip=told)

    def on_read_index(self, rpc: RPC, request: ReadIndexRequest) -> None:
        """Respond with the read index once a quorum has confirmed this leader (thesis 6.4)."""
        core, sender = self.core, request.header.id
        future: IndexFuture[int] = IndexFuture()

        def respond(_: object) -> None:
            error = future.exception()
            index = NO_INDEX if error is not None else future.result()
            rpc.respond(ReadIndexResponse(core.header, self.term, index, str(error or "")))

        future.add_done_callback(respond)
        if request.has_watches:
            self._watching_until[sender] = core.runtime.monotonic() + 2 * CONFIRM_INTERVAL
        else:
            self._watching_until.pop(sender, None)
        if self.effect_log is not None:
            self.effect_log.on_read(request.header)
        if core.membership.latest.server(sender) is None:
            future.fail(NotLeaderError(f"{sender} is not a member"))
        elif request.header.release and (response := self._answer_rollout_question(request.header)):
            rpc.respond(response)
        elif request.seen_term == self.term and self.reads.is_quorum_with(request.header):
            self.reads.add_confirmed(ReadBarrier(future, sender))
        else:
            self.reads.add(ReadBarrier(future, sender))
            if not future.done() and not core.membership.latest.has_vote(sender):
                # It can store the entries that it lacks while the heartbeats are on their way.
                self.peers.announce_commit(sender, core.state.commit_index)

    def _prepare_read(self) -> int:
        """Return the index of an entry that new reads must wait for, or 0 if there is none.

        That entry records a time that a test has set with freezegun.
        """
        return NO_INDEX if self.gate.blocks_version_entries() else self.frozen_clock.sync()

    # ---- not in hashicorp/raft: releases, upgrades and handovers ----

    def _answer_rollout_question(self, asker: RPCHeader) -> ReadIndexResponse | None:
        """Tell a stopping server whether it may stop, or a standby or guest whether it is ready.

        Both ask with a read index request, and any index means yes. Return None for a real read.
        """
        report, reason = ReleaseReport.decode(asker.release), None
        if report.is_stopping:
            is_delayed = self.results.delays_stop(asker.id)
            is_granted = self.deployments.may_stop(asker.id, report) and not is_delayed
        elif report.state in (ReleaseState.STANDBY, ReleaseState.GUEST, ReleaseState.OUTVOTED):
            reason = self.deployments.reason_not_ready(asker.id, report)
            is_granted = reason == ""
        else:
            return None
        index = max(self.start_index, self.core.state.commit_index) if is_granted else NO_INDEX
        return ReadIndexResponse(self.core.header, self.term, index, reason or "")

    def _tick_forwards(self, _: float) -> None:
        self._append_forwarded(self.forwards.take_if_due())

    def _tick_deployments(self, _: float) -> None:
        self.deployments.on_tick()

    def _tick_timers(self, _: float) -> None:
        self.timers.on_tick(is_refused=self.gate.blocks_timers())

    def _tick_results(self, now: float) -> None:
        self.results.on_tick(now, is_refused=self.gate.blocks_timers())

    def _tick_admission(self, _: float) -> None:
        self._update_write_obstacle()
        self._release_held_commands()

    def _sql_deadline(self, sql: SQLCoordinator) -> float:
        return math.inf if self.gate.blocks_version_entries() else sql.deadline()

    def _tick_additions(self, now: float) -> None:
        """Run upgrades, handovers and health checks, and step down if a check fails."""
        is_busy = self.gate.rejection() is not None
        if (sql := self.upgrades.sql) is not None and not is_busy:
            sql.decide_on_commands()
        if not self.gate.blocks_version_entries():
            self.upgrades.on_tick()
            self.frozen_clock.on_tick()
            if sql is not None:
                self.reads.serve_confirmed()
        if not is_busy:
            self.catch_up.on_tick()
        self.health_handover.on_tick(now, is_busy=is_busy)
        if not self.core.disk.is_healthy():
            # Step down even if the disk was only stalled and the write has since finished. A failed
            # background write is a reason to step down, too.
            self._step_down(StorageFailedError("the leader's disk has failed or stalled"))
            self.core.logger.error("local disk failed or stalled, stepped down")
            return
        if reason := self.stall_detector.on_tick(now) or self.caretaker.on_tick(now):
            self._step_down(reason)
            return
        self.changes.readmit_wiped_voter()
        self.clock_jump_handover.on_tick(now, is_busy=is_busy)

    def _release_held_commands(self) -> None:
        is_leading = self.core.state.role is self.role and not self.is_superseded
        if self.admission.line.count and is_leading:
            if self.gate.is_closed():
                self.gate.held[:0] = self.admission.clear()  # they are older than the others
            else:
                self._append_from_line(self.admission.take_due())
        if self.gate.held and not self.gate.must_hold():
            self.gate.requeue_held()

    def _update_write_obstacle(self) -> None:
        has_committed = self.core.state.commit_index >= self.start_index
        self.write_obstacle = self.gate.describe_obstacle(has_committed=has_committed)

    def _vote_for_next_term(self) -> None:
        """Store a sole voter's vote for itself in the background, and keep serving meanwhile."""
        core = self.core
        vote = HardState(self.term + 1, core.local_id, core.header.address)

        def on_written(write: Write) -> None:
            if write.error is not None:
                core.inbox.post(TailWriteFailed(write.error))
            else:
                on_elected = partial(self._continue_in_next_term, vote)
                core.inbox.post(LeaderCallback(self.term, on_elected))

        core.disk.submit("vote record", partial(vote.save, core.stable), on_written)

    def _continue_in_next_term(self, vote: HardState) -> None:
        """Let a new `Leader` take over, now that this sole voter's vote for itself is durable.

        The node never leaves the leader state, so no command is rejected. The new leader's no-op
        commits the entries in flight (§5.4.2). If that one vote is no longer a majority, or the
        node is in the middle of something else, it steps down and holds an ordinary election.
        """
        core = self.core
        is_alone = core.membership.eligible_leaders() == (core.local_id,)
        if is_alone and not self.gate.rejection() and not reason_not_to_lead(core):
            core.publish_hard_state(vote)
            core.state.record_event(f"{core.local_id} starts a new term: its wall clock jumped")
            self.is_superseded = True
        else:
            self._step_down("its wall clock jumped")

    # ---- the `Leadership` protocol (thread-safe) ----

    def peer_states(self) -> tuple[Peer, ...]:
        """Return the replication state of each peer."""
        return self.peers.states()

    def peer_headers(self) -> list[RPCHeader]:
        """Return the header of each peer's latest response."""
        return self.peers.headers()

    def heartbeat_reports(self) -> dict[ServerID, HeartbeatReport]:
        """Return what the heartbeats to each peer have shown."""
        return self.peers.heartbeat_reports()

    def peer_indexes(self) -> list[int]:
        """Return each reachable peer's last index, counting a snapshot that is being sent to it."""
        return self.peers.indexes()

    def transfer_target(self) -> ServerID:
        """Return the target of the leadership transfer in progress, or "" if there is none."""
        return self.transfers.target()

    def wait_for_nonvoters(self) -> None:
        """Wait a bounded time until the reachable non-voters have the committed entries."""
        self.peers.wait_for_nonvoters()

    def waiting_commands(self) -> int:
        """Return how many commands wait for room in the log."""
        return self.admission.line.count

    def append_waiting_commands(self) -> Future[int]:
        """Append those of `apply`. The future gets the last index, unless the term ends first."""
        future = Future[int]()
        self.core.inbox.post(
            LeaderCallback(self.term, lambda: future.set_result(self._append_waiting()))
        )
        return future


def _deposes_leader(core: Core, term: int, rpc: RPC) -> bool:
    """Return True if `rpc` forces the leader of `term` to step down."""
    request = rpc.command
    if isinstance(request, AppendEntriesRequest | InstallSnapshotRequest):
        return request.term > term
    if isinstance(request, RequestVoteRequest):
        if not request.leadership_transfer or request.term <= term:
            return False
        return is_trusted_sender(core, request.header.id)
    return False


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
