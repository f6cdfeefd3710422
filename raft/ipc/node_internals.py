"""The private parts of a node that the endpoint is allowed to use.

The protocol below makes that dependency explicit. Everything else in the engine is private to
`Raft`.
"""

from collections.abc import Callable
from typing import Protocol

from raft.config import Config
from raft.encoding.entries import pack_entries
from raft.encoding.sql_control import Action, parse_control_entry
from raft.engine.determinism.result_checks import ACCEPT
from raft.engine.forwarding.forwarder import Forwarder
from raft.engine.forwarding.leader_client import LeaderClient
from raft.engine.forwarding.peer_answers import PeerAnswers
from raft.engine.forwarding.read_index import FollowerReads
from raft.engine.fsm.runner import FsmRunner
from raft.engine.versions.tracker import VersionTracker
from raft.errors import LogNotFoundError, NotAppliedError, NotLeaderError, OutcomeUnknownError
from raft.interfaces import FSM, LogStore, SnapshotStore, Transport
from raft.messages import RPC, RPCHeader, SnapshotReader
from raft.node import Raft
from raft.runtime import Deadline
from raft.status.expiry import Expiry
from raft.types import LogType, SnapshotMeta

_ENTRY_TIMEOUT, _POLL_INTERVAL = 30.0, 0.05  # seconds
# The limits of one `read_log` request. Decoding a batch holds the GIL, so it must be small.
_READ_ENTRIES, _READ_BYTES = 512, 256 * 1024


class NodeInternals(Protocol):
    """The node components that the endpoint uses. Each class documents its own thread safety."""

    config: Config
    header: RPCHeader  # the header of this server's RPCs
    transport: Transport
    leader_client: LeaderClient  # sends requests to the leader
    forwarder: Forwarder  # forwards commands to the leader
    peer_answers: PeerAnswers  # serves clients during a snapshot
    follower_reads: FollowerReads  # runs read barriers on a follower
    fsm: FsmRunner  # runs queries against the state machine
    features: VersionTracker  # has the state machine of `raft.shared`, if there is one
    log_store: LogStore  # the endpoint must not write to it
    snapshots: SnapshotStore
    fsm_layers: tuple[FSM, ...]  # the state machine, followed by the ones that it wraps
    session_holders: dict[object, object]  # the endpoint of each connection that has a session
    failed_endpoints: dict[str, str]  # the error by address; any of them makes the node not ready
    endpoint_expiries: dict[object, list[Expiry]]  # of each TLS endpoint and its connections
    # Handles admin requests forwarded by other servers. Set by an endpoint; must not block.
    admin_request_handler: Callable[[RPC, bool], None] | None

    def not_leader_error(self) -> NotLeaderError:
        """Return the `NotLeaderError` with which this server rejects a leader-only request."""


def internals_of(node: Raft) -> NodeInternals:
    """Return the node's internal components, limited to those that the endpoint may use."""
    return node._core


def force_restore(node: Raft, meta: SnapshotMeta, reader: SnapshotReader) -> None:
    """Like `Raft.restore`, but replace the state even if it cannot be saved."""
    node._restore(meta, reader, None, is_forced=True)


def replaced_snapshot(node: Raft) -> SnapshotMeta | None:
    """Return the snapshot of the state that the latest restore under this node has replaced."""
    return node._checked_core.snapshotter.kept_states.replaced


def accept_results(node: Raft) -> int:
    """End the findings about different results on all servers. Return the barrier's index."""
    barrier = node._submit_apply(LogType.BARRIER, b"", ACCEPT, _ENTRY_TIMEOUT)
    barrier.result(_ENTRY_TIMEOUT)
    return barrier.index()


def abort_sql(node: Raft, index: int, is_forced: bool = False) -> bool:
    """End the SQL command at `index` on all servers. Return False if one had completed it."""
    core, deadline = node._core, Deadline(node._core.runtime, _ENTRY_TIMEOUT)
    if core.leadership is None:
        raise core.not_leader_error()
    if (sql := core.features.sql) is None:
        raise NotAppliedError("only a command of a SQLiteFSM can be aborted")
    is_pending = core.state.applied_index < index <= core.state.commit_index
    if not is_pending or core.raft_log.entries(index, 1, 1)[0].type is not LogType.COMMAND:
        raise NotAppliedError(f"entry {index} is not a command that the leader has yet to complete")
    if is_forced:
        sql.forced_abort = index
    elif absent := ", ".join(sql.find_absent(index)):
        raise NotAppliedError(
            f"the leader cannot reach {absent}, which may have completed and acknowledged entry"
            f" {index}. Start any server that is down. Otherwise `raft abort {index} --yes` rolls"
            " the command back, even if it was acknowledged"
        )
    sql.abort_request = scanned = index
    while not deadline.is_over() and not core.main_exited.wait(_POLL_INTERVAL):
        is_applied = core.state.applied_index >= index
        while (count := min(log_range(node)[1] - scanned, _READ_ENTRIES)) > 0:
            for log in core.raft_log.entries(scanned + 1, count, _READ_BYTES):
                scanned, (action, number) = log.index, parse_control_entry(log) or (None, 0)
                if action in (Action.ABORT, Action.RESUME) and number >= index:
                    return (action, number) == (Action.ABORT, index)
        if is_applied:
            return False
    raise OutcomeUnknownError(
        f"entry {index} is still running, so try again. It ends once all servers that are up have"
        " paused it, which needs a command that runs SQL"
    )


def log_range(node: Raft) -> tuple[int, int]:
    """Return the first index of the log, and the last one that is known to be committed."""
    log = node._core.raft_log
    first = log.first_index() or log.snapshot_boundary().index + 1
    return first, min(node._core.known_committed_index(), log.last_index())


def read_log(node: Raft, first: int, last: int) -> tuple[bytes, list[int]]:
    """Return a packed batch of committed entries from the start of a range, and their marks."""
    count = min(last, log_range(node)[1]) - first + 1
    if count < 1:
        raise LogNotFoundError(f"entry {first} is not known to be committed")
    # A tuple would replace the batch that `pack_entries` caches for replication.
    logs = list(node._core.raft_log.entries(first, min(count, _READ_ENTRIES), _READ_BYTES))
    return pack_entries(logs), [node._core.fsm.checks.record.mark(log.index) for log in logs]


def list_snapshots(node: Raft) -> list[tuple[int, str]]:
    """Return the last index and the id of each committed snapshot, oldest first."""
    return sorted((i.index, i.id) for i in node._core.snapshots.list() if not i.unsettled)
