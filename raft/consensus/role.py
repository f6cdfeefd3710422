"""The base class of the Raft roles, with their common event loop and message handlers."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar

from raft.consensus.append_entries import receive_append_entries
from raft.consensus.bootstrap import bootstrap_running_node
from raft.consensus.core import Core, ProcessPause, StoppingError
from raft.consensus.inbox import fail_request
from raft.consensus.inbox_messages import (
    Bootstrap,
    ClientMessage,
    ConfigReloaded,
    FSMRestoreFailed,
    LogCorrupted,
    Message,
    ReadConfirmed,
    ReportChanged,
    RestoreStored,
    SnapshotReceived,
    SnapshotTaken,
    TailWriteFailed,
)
from raft.consensus.install_snapshot import SnapshotReceiver
from raft.consensus.request_vote import (
    receive_request_pre_vote,
    receive_request_vote,
    receive_timeout_now,
)
from raft.consensus.sender_check import check_leader
from raft.consensus.storage.store_recovery import CorruptionRemedy, remedy_for
from raft.consensus.validation import check_request
from raft.errors import (
    LogCorruptError,
    RaftError,
    RaftInternalError,
    RestoreInProgressError,
    ShutdownOutcomeUnknownError,
    TooOldError,
    UnsupportedProtocolError,
)
from raft.messages import (
    RPC,
    AppendEntriesRequest,
    InstallSnapshotRequest,
    ReadIndexRequest,
    ReadIndexResponse,
    Request,
    RequestPreVoteRequest,
    RequestVoteRequest,
    TimeoutNowRequest,
)
from raft.metrics import measure, timed
from raft.types import NO_INDEX, PROTOCOL_VERSION, RaftState

Handler = Callable[[Any], None]


class Role:
    """The base class of `Follower`, `Candidate` and `Leader`.

    An instance is created when the node enters a role, and dropped when it leaves the role. Only
    the thread that holds the role lock may use it, which is usually the node's main thread.
    """

    role: ClassVar[RaftState]

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        self.core = core
        self.snapshots = snapshots
        self.deadline = math.inf  # when to call `on_deadline`
        # Ends `run` although the node keeps its role, so that a new instance can take over.
        self.is_superseded = False
        # Message types without a handler are meant for another role. Such a message is rejected if
        # it is a client request, and dropped otherwise.
        self.handlers: dict[type[Any], Handler] = {
            RPC: self.on_rpc,
            Bootstrap: self.on_bootstrap,
            SnapshotTaken: lambda taken: core.on_snapshot_taken(
                taken.meta, taken.previous_index, is_interim=taken.is_interim
            ),
            SnapshotReceived: snapshots.finish,
            FSMRestoreFailed: self.on_fsm_failed,
            TailWriteFailed: self.on_tail_write_failed,
            LogCorrupted: self.on_log_corrupted,
            RestoreStored: self.on_restore_stored,
            ConfigReloaded: self.on_reload,
            ReadConfirmed: self.on_read_confirmed,
            ReportChanged: lambda _: core.hooks.update_report(),
        }
        append, vote = partial(receive_append_entries, core), partial(receive_request_vote, core)
        # The additions receive the requests of all other types.
        self._receivers: dict[type[Any], Callable[[RPC, Any], None]] = {
            AppendEntriesRequest: timed(core.metrics, "raft.rpc.appendEntries", append),
            RequestVoteRequest: timed(core.metrics, "raft.rpc.requestVote", vote),
            RequestPreVoteRequest: self.on_pre_vote,
            InstallSnapshotRequest: snapshots.begin,
            ReadIndexRequest: self.on_read_index,
            TimeoutNowRequest: partial(receive_timeout_now, core),
        }

    def run(self) -> None:
        """Handle inbox messages until the role changes or the node stops, then call `leave`."""
        core = self.core
        take = core.inbox.take
        if core.saturation is not None:
            take = core.saturation.wrap_idle_wait(take)
        core.inbox.inline_handler = self.handle_inline
        try:
            self.enter()
            while core.state.role is self.role and not (core.inbox.closed or self.is_superseded):
                message = take(until=self.deadline)
                if message is not None:
                    self.handle(message)
                elif core.runtime.monotonic() >= self.deadline:
                    self.on_deadline()
        finally:
            self.leave()

    def handle_inline(self, message: Message) -> None:
        """Handle a message inline, on the thread that delivered it.

        The caller holds the role lock. Wake the main thread if the role has changed or the deadline
        has moved earlier.
        """
        core, previous_deadline = self.core, self.deadline
        if core.saturation is not None:
            core.saturation.working()
        try:
            self.handle(message)
        except StoppingError:
            return  # the main thread notices the shutdown on its own
        except BaseException as error:  # noqa: BLE001 - the node halts, as if the main thread had died
            core.threads.on_crash("main", error)
        finally:
            if core.saturation is not None:
                core.saturation.sleeping()
        if self.deadline < previous_deadline or core.state.role is not self.role:
            core.inbox.poke()

    def on_bootstrap(self, message: Bootstrap) -> None:
        """Store the cluster's initial configuration on this node, unless it is already stored."""
        bootstrap_running_node(self.core, message.configuration, message.cluster_id)
        message.future.respond(None)

    def handle(self, message: Message) -> None:
        """Pass a message to its handler. If the handler raises, fail the request with the error.

        `StoppingError`, `RaftInternalError` and exceptions that are not a `RaftError` are
        re-raised.
        """
        try:
            self.handlers.get(type(message), self.core.reject_not_leader)(message)
        except RaftError as error:
            fail_request(message, error)
            if isinstance(error, (StoppingError, RaftInternalError)):
                raise
            if isinstance(error, LogCorruptError):
                self.on_log_corrupted(LogCorrupted(error))
            should_warn = not isinstance(message, RPC) or self.core.rpc_log_throttle.allow()
            log = self.core.logger.warning if should_warn else self.core.logger.debug
            log("request failed error=%s", error)
        except Exception as error:
            # The node is about to halt. This request has already left the inbox, so shutdown would
            # not fail its future.
            if isinstance(message, ClientMessage):
                message.fail(
                    ShutdownOutcomeUnknownError(f"the node failed handling this request: {error!r}")
                )
            raise

    def enter(self) -> None:
        """Set up the role before the first message is handled. Subclasses override this method."""

    def leave(self) -> None:
        """Release the role's resources when its loop exits. Subclasses override this method."""

    def on_deadline(self) -> None:
        """Handle the expiry of `deadline`, and set the next one. Subclasses override this."""

    # ---- RPCs from peers ----

    def on_rpc(self, rpc: RPC) -> None:
        """Validate an RPC from a peer, and pass it to the receiver for its request type."""
        request = rpc.command
        self.check_sender(request)
        if receive := self._receivers.get(type(request)):
            receive(rpc, request)
        else:
            self.core.hooks.on_request(self, rpc, request)

    def on_pre_vote(self, rpc: RPC, request: RequestPreVoteRequest) -> None:
        """Respond to a pre-vote request. Subclasses extend this method."""
        with measure(self.core.metrics, "raft.rpc.requestPreVote"):
            receive_request_pre_vote(self.core, rpc, request)

    def on_read_index(self, rpc: RPC, request: ReadIndexRequest) -> None:
        """Reject a read index request, because this node is not the leader."""
        core, reason = self.core, f"{self.core.local_id} does not lead"
        rpc.respond(ReadIndexResponse(core.header, core.state.term, NO_INDEX, reason))

    def check_sender(self, request: Request) -> None:
        """Raise if a request is invalid, or comes from an incompatible or untrusted sender.

        The check does not change this node's term, vote or log.
        """
        version = request.header.protocol_version
        if version != PROTOCOL_VERSION:
            raise UnsupportedProtocolError(
                f"unsupported protocol version {version}: this server supports only version"
                f" {PROTOCOL_VERSION}. Install the newer version of raft-threads on both servers"
            )
        core = self.core
        check_request(core.state.term, request)
        if isinstance(request, (AppendEntriesRequest, InstallSnapshotRequest)):
            check_leader(core, request)

    # ---- internal messages ----

    def on_read_confirmed(self, message: ReadConfirmed) -> None:
        """Complete reads that the leader has confirmed, once the FSM has applied their read index.

        See thesis 6.4. While a user restore (`Raft.restore`) is not committed, the FSM holds state
        that may still be rolled back. A read index after that restore is safe, because the FSM
        reaches it only with committed state. With an earlier index, the reads would see the
        restore, so they fail.
        """
        core = self.core
        restored = core.pending_restore.meta
        for future in message.futures:
            if restored is None or message.index > restored.index:
                core.fsm.notify_when_applied(message.index, future)
            else:
                future.fail(
                    RestoreInProgressError(
                        "the snapshot restored on this node is not committed yet"
                    )
                )

    def on_restore_stored(self, message: RestoreStored) -> None:
        """Discard the snapshot that `Raft.restore` stored, because this node no longer leads."""
        if message.meta is not None:
            self.core.pending_restore.discard(message.meta)

    def on_fsm_failed(self, message: FSMRestoreFailed) -> None:
        """Log that the FSM cannot apply entries, and report this to the peers.

        The FSM has either failed or is too old for the log, so this node cannot lead. A sole voter
        whose FSM is too old halts, because no other server could lead in its place.
        """
        core, error = self.core, message.error
        if not core.hooks.report_fsm_failure(error):
            return
        if isinstance(error, TooOldError) and core.is_alone() and not core.state.leader[1]:
            core.threads.on_crash("fsm", error)

    def on_tail_write_failed(self, message: TailWriteFailed) -> None:
        """Mark the stores as faulty after a log write that this node started as leader has failed.

        The mark stays until the stores are reloaded, and is set even if leadership has already
        ended. A failed write may leave entries that look durable but are not, and only durable
        entries may be acknowledged.
        """
        self.core.set_storage_error(message.error)

    def on_log_corrupted(self, message: LogCorrupted) -> None:
        """Recover from a corrupt log entry: compact it away, take a snapshot, or fetch it again.

        To fetch the entry from a leader, the stores are marked as faulty. The follower then
        recovers as it does after a failed write. Raise `RaftInternalError` if no other voter has
        the entry.
        """
        core, error = self.core, message.error
        remedy = remedy_for(core, error.index)
        core.logger.error("log is damaged error=%s remedy=%s", error, remedy.name)
        if remedy is CorruptionRemedy.DROP:
            core.disk.submit_background(lambda: core.raft_log.compact_step(error.index))
        elif remedy is CorruptionRemedy.SNAPSHOT:
            core.snapshotter.take_now()
        elif remedy is CorruptionRemedy.FETCH:
            core.set_storage_error(error)
        else:
            raise RaftInternalError(
                f"{error}, and no other voter has it: restore a backup"
            ) from error

    def on_reload(self, message: ConfigReloaded) -> None:
        """React to reloaded settings. Subclasses extend this method."""
        self.core.hooks.update_report()

    def report_process_pause(self, seconds: float) -> None:
        """Record and log that this process was paused for `seconds`, with the likely cause."""
        core = self.core
        cause = core.hooks.explain_pause(seconds)
        core.last_pause = ProcessPause(core.runtime.monotonic(), seconds, cause)
        core.logger.warning("process was stalled seconds=%.3f likely_cause=%s", seconds, cause)
