"""What every role does alike: the loop, and what it answers to everybody."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

from raft.engine.core import Core, Pause, StoppingError
from raft.engine.diagnostics.explain import tell_state
from raft.engine.inbox_messages import (
    Bootstrap,
    ClientMessage,
    ConfigReloaded,
    DigestTaken,
    FSMPoisoned,
    LogCorrupted,
    Message,
    ReadConfirmed,
    RestoreStored,
    SnapshotReceived,
    SnapshotTaken,
    TailWriteFailed,
)
from raft.engine.lifecycle.bootstrap import bootstrap_here
from raft.engine.receivers.append_entries import receive_append_entries
from raft.engine.receivers.install_snapshot import SnapshotReceiver
from raft.engine.receivers.request_vote import (
    receive_request_pre_vote,
    receive_request_vote,
    receive_timeout_now,
)
from raft.engine.receivers.sender_check import check_leader, receive_errand
from raft.engine.store_recovery import Remedy, remedy_for
from raft.engine.validation import check_request
from raft.errors import (
    LogCorruptError,
    NotLeaderError,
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
    ErrandRequest,
    ForwardRequest,
    ForwardResponse,
    InstallSnapshotRequest,
    ReadIndexRequest,
    ReadIndexResponse,
    Request,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RPCHeader,
    SettingsRequest,
    SettingsResponse,
)
from raft.metrics import measure
from raft.types import NO_INDEX, PROTOCOL_VERSION, RaftState

Handler = Callable[[Any], None]


class Role:
    """One stay in a role: built on entering it, dropped on leaving. Main thread only."""

    role: ClassVar[RaftState]

    def __init__(self, core: Core, snapshots: SnapshotReceiver) -> None:
        self.core = core
        self.snapshots = snapshots
        self.deadline: float | None = None
        # Whatever has no row here is for another role: a client is refused, the rest is dropped.
        self.handlers: dict[type[Any], Handler] = {
            RPC: self.on_rpc,
            Bootstrap: self.on_bootstrap,
            SnapshotTaken: self.on_snapshot_taken,
            SnapshotReceived: snapshots.finish,
            FSMPoisoned: self.on_fsm_poisoned,
            TailWriteFailed: self.on_tail_write_failed,
            LogCorrupted: self.on_log_corrupted,
            DigestTaken: self.on_digest_taken,
            RestoreStored: self.on_restore_stored,
            ConfigReloaded: self.on_reload,
            ReadConfirmed: self.on_read_confirmed,
        }

    def run(self) -> None:
        """Answer messages until the role ends; then clean up whatever the role held."""
        core = self.core
        take = core.inbox.take
        if core.saturation is not None:
            take = core.saturation.asleep_in(take)
        core.inbox.serve = self.serve
        try:
            self.enter()
            while self.core.state.role is self.role and not self.core.inbox.closed:
                message = take(until=self.deadline)
                if message is not None:
                    self.handle(message)
                elif self.is_due():
                    self.on_deadline()
        finally:
            self.leave()

    def serve(self, message: Message) -> None:
        """Handle a message on the thread that brought it, which has the main thread's turn."""
        core, planned = self.core, self.deadline
        if core.saturation is not None:
            core.saturation.working()
        try:
            self.handle(message)
        except StoppingError:
            return  # the main thread ends by itself
        except BaseException as error:  # noqa: BLE001 - the node halts, as if the main thread had died
            core.threads.on_crash("main", error)
        finally:
            if core.saturation is not None:
                core.saturation.sleeping()
        is_earlier = self.deadline is not None and (planned is None or self.deadline < planned)
        if is_earlier or core.state.role is not self.role:
            core.inbox.poke()

    def on_bootstrap(self, message: Bootstrap) -> None:
        """Give this node its first configuration, if it is blank; or it has that already."""
        bootstrap_here(self.core, message.configuration, message.cluster_id)
        message.future.respond(None)

    def is_due(self) -> bool:
        """Tell whether the deadline has passed."""
        return self.deadline is not None and self.core.runtime.monotonic() >= self.deadline

    def handle(self, message: Message) -> None:
        """Have a message answered; a request is answered whatever goes wrong."""
        try:
            self.handlers.get(type(message), self.core.refuse)(message)
        except RaftError as error:
            if isinstance(message, SnapshotReceived):
                message.rpc.respond(None, error)
            elif isinstance(message, RPC):
                message.respond(None, error)
            elif isinstance(message, ClientMessage):
                message.fail(error)
            if isinstance(error, (StoppingError, RaftInternalError)):
                raise
            if isinstance(error, LogCorruptError):
                self.on_log_corrupted(LogCorrupted(error))
            is_loud = not isinstance(message, RPC) or self.core.complaints.admits()
            say = self.core.logger.warning if is_loud else self.core.logger.debug
            say("request failed error=%s", error)
        except Exception as error:
            # The node halts. Only this caller is in nobody's hands any more.
            if isinstance(message, ClientMessage):
                message.fail(
                    ShutdownOutcomeUnknownError(f"the node failed on this request: {error!r}")
                )
            raise

    def enter(self) -> None:
        """Begin the role."""

    def leave(self) -> None:
        """Let go of everything the role held."""

    def on_deadline(self) -> None:
        """Act on the deadline having passed, and set the next."""

    # ---- requests of peers ----

    def on_rpc(self, rpc: RPC) -> None:
        """Answer a peer's request."""
        request = rpc.command
        self.check_sender(request)
        if isinstance(request, AppendEntriesRequest):
            with measure(self.core.metrics, "raft.rpc.appendEntries"):
                receive_append_entries(self.core, rpc, request)
        elif isinstance(request, RequestVoteRequest):
            with measure(self.core.metrics, "raft.rpc.requestVote"):
                receive_request_vote(self.core, rpc, request)
        elif isinstance(request, RequestPreVoteRequest):
            with measure(self.core.metrics, "raft.rpc.requestPreVote"):
                receive_request_pre_vote(self.core, rpc, request)
        elif isinstance(request, InstallSnapshotRequest):
            self.snapshots.begin(rpc, request)
        elif isinstance(request, ForwardRequest):
            self.on_forward(rpc, request)
        elif isinstance(request, ReadIndexRequest):
            self.on_read_index(rpc, request)
        elif isinstance(request, SettingsRequest):
            self.on_settings(rpc, request)
        elif isinstance(request, ErrandRequest):
            receive_errand(self.core, rpc, request.header.id)
        else:
            receive_timeout_now(self.core, rpc, request)

    def on_forward(self, rpc: RPC, request: ForwardRequest) -> None:
        """Refuse commands: another server leads, or none."""
        rpc.respond(ForwardResponse(*self._not_leading()))

    def on_read_index(self, rpc: RPC, request: ReadIndexRequest) -> None:
        """Refuse to say what may be read: another server leads, or none."""
        rpc.respond(ReadIndexResponse(*self._not_leading()))

    def on_settings(self, rpc: RPC, request: SettingsRequest) -> None:
        """Change settings of this node, as the leader has been asked to have all do."""
        core, sender = self.core, request.header.id
        if sender != core.state.leader()[1]:
            raise NotLeaderError(f"{core.local_id} does not follow {sender}")
        core.settings.change(dict(request.settings), may_wait=False)
        rpc.respond(SettingsResponse(core.header))

    def _not_leading(self) -> tuple[RPCHeader, int, int, str]:
        core = self.core
        return core.header, core.state.term, NO_INDEX, f"{core.local_id} does not lead"

    def check_sender(self, request: Request) -> None:
        """Raise for what no honest server of this protocol sends; it decides nothing."""
        version = request.header.protocol_version
        if version != PROTOCOL_VERSION:
            raise UnsupportedProtocolError(
                f"unsupported protocol version {version}: only {PROTOCOL_VERSION} is spoken."
                " Install the newer version of raft-threads on both"
            )
        core = self.core
        check_request(core.state.term, request)
        if isinstance(request, AppendEntriesRequest | InstallSnapshotRequest):
            check_leader(core, request)

    # ---- the rest ----

    def on_read_confirmed(self, message: ReadConfirmed) -> None:
        """Answer readers once the state machine has come so far (6.4).

        It may have come further by a user restore that may yet turn out never to have happened.
        """
        core = self.core
        for future in message.futures:
            if core.pending_restore.meta is None:
                core.fsm.answer_when_applied(message.index, future)
            else:
                future.fail(RestoreInProgressError("a snapshot restored here is not committed yet"))

    def on_snapshot_taken(self, message: SnapshotTaken) -> None:
        """Compact the log behind a snapshot of our own."""
        self.core.snapshot_taken(message.meta)

    def on_restore_stored(self, message: RestoreStored) -> None:
        """Leadership ended while a user's snapshot was copied: it is not used."""
        if message.meta is not None:
            self.core.pending_restore.forget(message.meta)

    def on_fsm_poisoned(self, message: FSMPoisoned) -> None:
        """A node whose FSM is broken, or too old, neither campaigns nor leads.

        The only voter ends if it is too old: nobody else would lead meanwhile.
        """
        core, error = self.core, message.error
        core.logger.error("fsm is poisoned error=%s", error)
        tell_state(core)
        has_others = core.membership.latest.has_other_voter(core.local_id) or core.state.leader()[1]
        if isinstance(error, TooOldError) and not has_others:
            core.threads.on_crash("fsm", error)

    def on_tail_write_failed(self, message: TailWriteFailed) -> None:
        """Trust the stores no more until they are read anew, also when leadership ended first.

        What such a write has left may look like durable entries (law 6, durable first).
        """
        self.core.set_fault(message.error)

    def on_log_corrupted(self, message: LogCorrupted) -> None:
        """Do without a spoiled entry (departure 16, checksums).

        If a leader has to send it again, the follower sees to that, as after a write that failed.
        """
        core, error = self.core, message.error
        found = remedy_for(core, error.index)
        core.logger.error("log is damaged error=%s remedy=%s", error, found.name)
        if found is Remedy.DROP:
            core.disk.submit_background(lambda: core.raft_log.compact_step(error.index))
        elif found is Remedy.SNAPSHOT:
            core.snapshotter.take_now(lambda _: None)
        elif found is Remedy.FETCH:
            core.set_fault(error)
        else:
            raise RaftInternalError(f"{error}, and no other voter has it: restore a backup")

    def on_reload(self, message: ConfigReloaded) -> None:
        """Settings were changed: go by the new ones from now on."""
        tell_state(self.core)

    def report_stall(self, seconds: float) -> None:
        """Say that this process did not run for a while, and what is likely to have held it."""
        core = self.core
        if core.snapshotter.was_persisting(core.runtime.monotonic() - seconds):
            cause = "FSMSnapshot.persist held the interpreter, see `raft help state-machines`"
        else:
            cause = "the interpreter was held, or the machine paused or is overloaded"
        core.last_pause = Pause(core.runtime.monotonic(), seconds, cause)
        core.logger.warning("process was stalled seconds=%.3f likely_cause=%s", seconds, cause)

    def on_digest_taken(self, message: DigestTaken) -> None:
        """Tell the digest with every message from now on: so the leader hears of it."""
        self.core.advertise_digest(message.index, message.digest)
