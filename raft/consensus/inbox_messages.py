"""The messages in the main thread's inbox: client requests and internal control messages.

The RPCs that peers send are defined in `raft.messages`.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from raft.consensus.backpressure import ApplyWindow, ByteBudget
from raft.encoding.refusals import Cause
from raft.errors import LogCorruptError
from raft.futures import Future, IndexFuture
from raft.messages import RPC, IncarnationRecord, ProgramInfo, RPCHeader, SnapshotReader
from raft.runtime import Deadline
from raft.types import (
    ChangeKind,
    Configuration,
    LogType,
    ServerAddress,
    ServerID,
    SnapshotMeta,
    check_cluster_id,
    check_type,
)

# ---- client requests ----


@dataclass(slots=True, eq=False)
class Apply:
    """A request to append a command or a barrier. It also tracks the entry while in flight."""

    type: LogType
    data: bytes
    extensions: bytes = b""
    future: IndexFuture[Any] = field(default_factory=IndexFuture)  # the leader's own has no caller
    budget: ByteBudget | None = None
    origin: ServerID = ""  # the member that forwarded the command and awaits its commit, if any
    window: ApplyWindow | None = None  # set if the caller is paced
    is_call: bool = False  # from `Raft.call`, so it takes turns with the commands of `apply`

    def size(self) -> int:
        """Return the bytes counted against `Config.max_pending_bytes`."""
        return len(self.data) + len(self.extensions)

    def succeed(self, value: Any = None) -> None:
        """Complete the caller's future with `value`, and release the command's byte budget."""
        self.future.respond(value)
        self.release()

    def fail(self, error: BaseException) -> None:
        """Fail the caller's future with `error`, and release the command's byte budget."""
        self.future.fail(error)
        self.release()

    def release(self) -> None:
        """Stop counting the command as pending."""
        budget = self.budget  # read once, because an interrupted caller also fails its command
        if budget is not None:
            budget.release(len(self.data) + len(self.extensions), self)
        if self.window is not None:
            self.window.release(self)


class _ClientRequest:
    """Base class for client requests whose caller waits on a future."""

    __slots__ = ()
    future: Future[Any]

    def fail(self, error: BaseException) -> None:
        """Fail the caller's future with `error`."""
        self.future.fail(error)


@dataclass(slots=True)
class ChangeConfiguration(_ClientRequest):
    """A request to change one member. It waits until the previous change is committed."""

    kind: ChangeKind
    server_id: ServerID
    address: ServerAddress
    prev_index: int
    future: IndexFuture[None]
    deadline: Deadline
    catch_up: bool = False  # add a new voter as a non-voter first, and promote it once caught up

    def __post_init__(self) -> None:
        check_type("server_id", self.server_id, str)
        check_type("address", self.address, str)
        check_type("prev_index", self.prev_index, int)
        # A huge integer would raise when the main thread formats it.
        if not 0 <= self.prev_index < 2**63:
            raise ValueError(
                "prev_index must be the index of a configuration, or 0 to skip the check"
            )


@dataclass(slots=True)
class Bootstrap(_ClientRequest):
    """A request to give an uninitialized node its first configuration."""

    configuration: Configuration
    cluster_id: str | None
    future: Future[None]

    def __post_init__(self) -> None:
        check_cluster_id(self.cluster_id)


@dataclass(slots=True)
class VerifyLeader(_ClientRequest):
    """A request to confirm with a quorum that this node is still the leader."""

    future: Future[None]


@dataclass(slots=True)
class ReadBarrier(_ClientRequest):
    """A request to confirm leadership, and then wait until the FSM is up to date for a read."""

    future: IndexFuture[int]
    origin: ServerID = ""  # the follower that will serve the read; empty for a read on the leader
    # If True, this is a lease read: it needs no heartbeat round while a quorum has promised not to
    # elect another leader.
    lease: bool = False


@dataclass(slots=True)
class TransferLeadership(_ClientRequest):
    """A request to transfer leadership. An empty `server_id` selects the most up-to-date voter."""

    server_id: ServerID
    address: ServerAddress
    future: Future[None]

    def __post_init__(self) -> None:
        check_type("server_id", self.server_id, str)
        check_type("address", self.address, str)


@dataclass(slots=True)
class UserRestore(_ClientRequest):
    """A request to replace the state of the whole cluster with the caller's snapshot."""

    meta: SnapshotMeta
    reader: SnapshotReader
    future: IndexFuture[None]
    is_forced: bool = False  # replace the state even if it cannot be saved

    def __post_init__(self) -> None:
        check_type("meta", self.meta, SnapshotMeta)
        for name in ("index", "size", "version"):
            check_type(f"the snapshot's {name}", getattr(self.meta, name), int)


ClientMessage = (
    Apply
    | ChangeConfiguration
    | Bootstrap
    | VerifyLeader
    | ReadBarrier
    | TransferLeadership
    | UserRestore
)

# ---- control messages (those that are valid for only one term or round carry its number) ----


class ControlMessage:
    """Base class for the messages that the node's own threads post."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class CommitAdvanced(ControlMessage):
    """A quorum has stored more entries, so the leader of `term` can advance its commit index."""

    term: int


@dataclass(frozen=True, slots=True)
class NewerTermSeen(ControlMessage):
    """A peer responded with a newer term, so the leader of `term` must step down (§5.1)."""

    term: int
    newer_term: int
    server_id: ServerID = ""
    incarnation: str = ""


@dataclass(frozen=True, slots=True)
class HeartbeatAcknowledged(ControlMessage):
    """A voter responded to a heartbeat, which confirms the reads numbered up to `sequence`."""

    term: int
    server_id: ServerID
    sequence: int
    incarnation: str = ""


@dataclass(frozen=True, slots=True)
class PeerIncarnationSeen(ControlMessage):
    """A peer has reported its incarnation, the id of its data directory.

    The message is posted again once the leader has durably recorded a new incarnation.
    """

    term: int
    server_id: ServerID
    incarnation: str


@dataclass(frozen=True, slots=True)
class ReportChanged(ControlMessage):
    """The state machine has something to report that the leader is waiting for."""


@dataclass(frozen=True, slots=True)
class BatchApplied(ControlMessage):
    """The state machine has finished a batch, while commands wait for room in the leader's log."""


@dataclass(frozen=True, slots=True)
class LeaderCallback(ControlMessage):
    """A callback to run on the main thread, unless the leadership of `term` has ended."""

    term: int
    callback: Callable[[], None]


@dataclass(frozen=True, slots=True)
class RestoreStored(ControlMessage):
    """The leader of `term` has stored the snapshot of a user restore, or failed with `error`."""

    term: int
    restore: object
    meta: SnapshotMeta | None
    error: Exception | None


@dataclass(frozen=True, slots=True)
class ConfigReloaded(ControlMessage):
    """The settings have changed, so deadlines based on the old timeouts must be recomputed."""


@dataclass(frozen=True, slots=True)
class TailWriteFailed(ControlMessage):
    """A leader's write to its own log failed. Every role must handle this message."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class LogCorrupted(ControlMessage):
    """A thread has read a corrupt entry from the log store."""

    error: LogCorruptError


@dataclass(frozen=True, slots=True)
class VoteReceived(ControlMessage):
    """A voter's response in one election round. If the request failed, `reason` says why."""

    round: int
    server_id: ServerID
    pre_vote: bool
    term: int
    granted: bool
    incarnation: str = ""
    reason: str = ""
    # What the voter remembers about the candidate's data directory, to detect a rollback.
    incarnation_records: tuple[IncarnationRecord, ...] = ()
    is_rolled_back: bool = False
    # Index of the latest configuration that the voter knows to be committed. None if the voter did
    # not respond.
    members_index: int | None = 0
    header: RPCHeader | None = None  # None if the voter did not respond
    is_foreign: bool = False  # True if the request failed because the cluster ids differ
    is_unreachable: bool = False  # True if the voter gave no sign of life
    cause: Cause = Cause.OTHER
    leader: ServerID = ""  # the leader because of which the voter refused
    program: ProgramInfo | None = None


@dataclass(frozen=True, slots=True)
class ReadConfirmed(ControlMessage):
    """The leader returned a read index. The `futures` complete once `index` is applied locally."""

    index: int
    futures: tuple[IndexFuture[int], ...]


@dataclass(frozen=True, slots=True)
class SnapshotTaken(ControlMessage):
    """The snapshot thread has durably stored a local snapshot."""

    meta: SnapshotMeta
    previous_index: int | None = None  # the last entry of the previous regular snapshot
    is_interim: bool = False


@dataclass(frozen=True, slots=True)
class SnapshotNeeded(ControlMessage):
    """The leader of `term` needs a snapshot to send to a peer, but has none that is readable."""

    term: int


@dataclass(frozen=True, slots=True)
class SnapshotReceived(ControlMessage):
    """A snapshot from the leader was stored durably, or receiving it failed with `error`."""

    rpc: RPC
    meta: SnapshotMeta | None
    error: Exception | None
    # The newest committed snapshot in the store, which may be a local one.
    newest: SnapshotMeta | None = None


@dataclass(frozen=True, slots=True)
class FSMRestoreFailed(ControlMessage):
    """Restoring the FSM failed, so it must not apply entries and this node must not lead."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class LeaderExited(ControlMessage):
    """The leader has closed its connections after `last_contact`, and accepts no new one."""

    last_contact: float | None


Message = ControlMessage | ClientMessage | RPC
