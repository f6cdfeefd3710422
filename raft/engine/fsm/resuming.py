"""The node's side of the `PersistentFSM` contract: where a state on disk stands in the log.

Three rules keep that state and the log in step:

- The machine gets only entries that are on the local disk, so a crash never leaves it ahead of the
  log. A state that is ahead belongs to another log, or the log has lost entries.
- A restore is followed by `store_position`, and the stable store marks the restore until then. So
  the position inside a snapshot, which may come from another cluster, is never relied on.
- While the wrappers replay entries that the machine already has, the machine is ahead of them. The
  node takes no snapshot and computes no digest until they have caught up.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial

from raft.consensus.storage.raft_log import RaftLog
from raft.engine.fsm.faults import is_machine_fault, safe_repr
from raft.errors import FSMFailedError, StateMismatchError
from raft.interfaces import FSM, SnapshotStore, fsm_layers
from raft.logs import get_logger
from raft.persistent import NodeLink, PersistentFSM, Position
from raft.runtime import reraise_if_thread_exit
from raft.types import NO_INDEX, EntryID, Log

_log = get_logger(__name__)

_ADVICE = (
    "Nothing was changed. If this is the wrong state or the wrong folder, correct the path."
    " Otherwise move the state machine's files away and start again: the node then rebuilds them"
    " from its snapshot and log, or from the leader. Keep those files: if a single server has lost"
    " its log, they are the only copy of the data, and the node starts empty"
)


class PersistentState:
    """Tracks the position of a `PersistentFSM`. Used by the same threads as `Applier`."""

    def __init__(self, fsm: PersistentFSM, halt_on: tuple[type[BaseException], ...] | None) -> None:
        self._fsm = fsm
        self._link = NodeLink(lambda: None, partial(is_machine_fault, halt_on=halt_on))
        self._at_start = Position()  # empty once a restore has begun
        self._reached = Position()  # the last entry that the node has passed, of any type

    @classmethod
    def find(
        cls, fsm: FSM, halt_on: tuple[type[BaseException], ...] | None
    ) -> PersistentState | None:
        """Return a tracker if `fsm` is or wraps a `PersistentFSM`, and otherwise None."""
        *_, innermost = fsm_layers(fsm)
        return cls(innermost, halt_on) if isinstance(innermost, PersistentFSM) else None

    @property
    def skip_upto(self) -> int:
        """The index up to which the machine had applied the log before this start."""
        return self._link.skip_upto

    # ---- startup ----

    def load(
        self, cluster_id: Callable[[], str | None], own_ids: Collection[str], *, is_valid: bool
    ) -> None:
        """Attach to the machine and read its position.

        `own_ids` are the ids that this node's cluster has or had. Pass `is_valid=False` after an
        interrupted restore, so that the state counts as empty.
        """
        self._link.cluster_id = cluster_id
        self._fsm._node_link = self._link
        text = self._fsm.load_position()
        stored = Position.decode(text) if is_valid else Position()
        if stored.cluster_id and own_ids and stored.cluster_id not in own_ids:
            raise self._mismatch(
                f"belongs to cluster {stored.cluster_id}, and this node to cluster {cluster_id()}"
            )
        self._at_start, self._link.skip_upto = stored, stored.index

    def report_effects_to(self, record: Callable[[int, bytes], None]) -> None:
        """Pass the index and the effect of each entry to `record`, before the machine commits."""
        self._link.on_effect = record

    def covers(self, snapshot: EntryID) -> bool:
        """Return True if the state includes everything up to the last entry of a snapshot."""
        return EntryID(self._at_start.term, self._at_start.index) >= snapshot

    def is_unchanged(self) -> bool:
        """Return True if the machine still has the state that it had at the start, and has one."""
        return NO_INDEX < self.skip_upto >= self._reached.index

    def check_log(self, log: RaftLog, former_end: EntryID) -> None:
        """Raise `StateMismatchError` unless the state was built from `log`.

        `former_end` is where a corrupt log used to end. A leader resends those entries, and
        `before_apply` checks them then.
        """
        stored, boundary = self._at_start, log.snapshot_boundary()
        last = EntryID(stored.term, stored.index)
        if stored.index == NO_INDEX or last == boundary:
            return
        if stored.index > log.last_index():
            if last > former_end:
                raise self._mismatch(
                    f"has applied entry {stored.index}, but this node's log ends at entry"
                    f" {log.last_index()}"
                )
        elif stored.index <= boundary.index or self._contradicts(
            log.entries(stored.index, 1, 1)[0]
        ):
            raise self._mismatch(f"was built from another log: its entry {stored.index} differs")

    def _contradicts(self, log: Log) -> bool:
        """Return True if `log` cannot be among the entries that the state was built from."""
        stored = self._at_start
        if log.index != stored.index:
            return log.index < stored.index and log.term > stored.term
        has_checksums = log.checksum and stored.checksum
        return log.term != stored.term or bool(has_checksums and log.checksum != stored.checksum)

    def _mismatch(self, problem: str) -> StateMismatchError:
        return StateMismatchError(f"the state of {type(self._fsm).__name__} {problem}. {_ADVICE}")

    # ---- entries ----

    def before_apply(self, logs: Sequence[Log]) -> None:
        """Note a batch. Halt the node if it would skip an entry that the state does not include."""
        if logs[0].index <= self.skip_upto:
            for log in filter(self._contradicts, logs):
                error = self._mismatch(f"was built from another log: its entry {log.index} differs")
                raise FSMFailedError(str(error), log.index) from error
        self._reached = Position(logs[-1].index, logs[-1].term, logs[-1].checksum)

    def migrate(self, log: Log, version: int) -> None:
        """Let the machine convert its state at a version entry. Any exception halts the node."""
        if log.index <= self.skip_upto:
            return
        try:
            self._fsm.migrate(log, version)
        except BaseException as error:
            reraise_if_thread_exit(error)
            raise FSMFailedError(
                f"the migration to version {version} raised {safe_repr(error)} at entry"
                f" {log.index}, so this node stopped before it applied anything later. Fix the"
                " migration on every node, or this machine if it is at fault, and restart",
                log.index,
            ) from error

    # ---- snapshots ----

    def before_restore(self) -> None:
        """Forget the position at startup, because the state is about to be replaced."""
        self._at_start, self._link.skip_upto = Position(), NO_INDEX

    def after_restore(self, last: EntryID) -> None:
        """Store the position of a restored snapshot, which ends with `last`."""
        self._reached = Position(last.index, last.term)
        self.store_position()
        self.set_standby(is_standby=False)

    def set_standby(self, *, is_standby: bool) -> None:
        """Tell the machine whether the node stands by, so that it can refuse local reads."""
        try:
            self._fsm._set_standby(is_standby=is_standby)
        except OSError:
            _log.exception("failed to record whether the state may be read")

    def store_position(self) -> None:
        """Make the machine store the node's position, which entries that it never sees advance."""
        position = self._reached._replace(cluster_id=self._link.cluster_id() or "")
        self._fsm.store_position(position.encode())

    def stored_result_bytes(self) -> int:
        """Return the size of the results that only snapshots let the machine drop. Thread-safe."""
        return self._fsm._stored_result_bytes()

    def before_snapshot(self, snapshots: SnapshotStore) -> None:
        """Drop the results that no start can replay, and store the position of the snapshot."""
        if indexes := [meta.index for meta in snapshots.list() if not meta.unsettled]:
            self._fsm.discard_results(min(indexes))
        self.store_position()

    def on_stop(self) -> None:
        """Store the position, so that other code knows that the state has every command."""
        if self._reached.index > self.skip_upto:
            try:
                self.store_position()
            except Exception:  # noqa: BLE001 - user code must not keep the node from stopping
                _log.exception("failed to store the state machine's position")

    def close(self) -> None:
        """Let the machine release its files. A failure is only logged."""
        try:
            self._fsm.close()
        except Exception:  # noqa: BLE001 - user code must not keep the stores from closing
            _log.exception("failed to close the state machine")
