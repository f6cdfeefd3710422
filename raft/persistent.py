"""The contract for a state machine that keeps its state on disk (thesis 5.2).

Such a machine stores a *position* with its state. At startup the node reads the position, and
either continues from there, restores a snapshot, or refuses a state that belongs to another log.
The node's side is in `raft/engine/fsm/resuming.py`.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raft.encoding.results import Raised
from raft.encoding.sql_control import SQLControl
from raft.errors import FSMHaltError, StateMismatchError
from raft.logs import get_logger
from raft.types import NO_INDEX, NO_TERM, Configuration, Log, LogType

_log = get_logger(__name__)

OPERATION_PREFIX = b"once/"
"""The prefix of `Log.extensions` in entries that open a session or belong to one."""

# The version of the format, and the fields of `Position`.
_POSITION_PATTERN = re.compile(r"1 (\d{1,20}) (\d{1,20}) (\d{1,20}) (.*)", re.DOTALL)
# Stands for a result that a machine has not stored. It is not plain data, so `ExactlyOnce` does not
# cache it, and tells a caller who retries that the command was applied but its result is lost.
_LOST_RESULT = sentinel("_LOST_RESULT")


class Position(NamedTuple):
    """The last log entry that a state includes. Machines store it as text, and never parse it."""

    index: int = NO_INDEX  # type: ignore[assignment]  # shadows `tuple.index`
    term: int = NO_TERM
    checksum: int = 0  # 0 if unknown, as after a restore
    cluster_id: str = ""  # empty if the cluster has no id

    def encode(self) -> str:
        """Return the text that a machine stores."""
        return f"1 {self.index} {self.term} {self.checksum} {self.cluster_id}"

    @classmethod
    def decode(cls, text: object) -> Position:
        """Parse the result of `load_position`. Raise `StateMismatchError` if it is not valid."""
        if text is None or text == "":
            return cls()
        if match := _POSITION_PATTERN.fullmatch(text) if isinstance(text, str) else None:
            return cls(int(match[1]), int(match[2]), int(match[3]), match[4])
        raise StateMismatchError(
            f"load_position() returned {text!r:.100}, which is not a position. It must return the"
            " text of position_after() or store_position() unchanged, or None for an empty state"
        )


@dataclass(slots=True)
class NodeLink:
    """Information that a node shares with its `PersistentFSM` and the wrappers around it."""

    cluster_id: Callable[[], str | None]
    is_machine_fault: Callable[[BaseException], bool]
    # The machine had applied the entries up to this index before the node started.
    skip_upto: int = NO_INDEX
    # Set when `position_after` is first called, or when its absence has been logged.
    is_position_checked: bool = False
    on_effect: Callable[[int, bytes], None] = lambda _index, _effect: None


class PersistentFSM(ABC):
    """Base class for a state machine that keeps its state on disk (not in hashicorp/raft).

    `apply` must store `self.position_after(log)` in the same transaction as the command's changes.
    That transaction need not be synced, because the log still has the command. The node then
    delivers each entry once, even across restarts. `raftsqlite.SQLiteFSM` is a ready-made
    implementation.

        class Account(raft.PersistentFSM):
            def apply(self, log):
                with self.db.transaction():
                    self.db["balance"] += int(log.data)
                    self.db["position"] = self.position_after(log)

            def load_position(self):
                return self.db.get("position")

            def store_position(self, position):
                self.db["position"] = position
                self.db.sync()

    Open your files in `load_position`, because the node holds the lock on its stores by then.
    `restore` must replace the state atomically. To convert an existing state machine, start it with
    empty files: data without a position would get its commands a second time.

    At startup, a state that includes the newest snapshot gets only the entries after its position.
    If the state is empty or older, or a restore was interrupted, the node restores the snapshot
    first. A state that belongs to another cluster or log, or is ahead of the log, raises
    `StateMismatchError`: move it away, and the node rebuilds it. This also holds after
    `recover_cluster` and `raft restore`.

    Only `ExactlyOnce` and `SharedMachine` can wrap this machine. Store a result with its command if
    `needs_result(log)`. Without `load_result`, a retry after a restart raises `AnswerLostError`,
    and the command still takes effect once.
    """

    _node_link: NodeLink | None = None
    _sql_control: SQLControl | None = None  # only `SQLiteFSM` has one
    # If set, the machine calls `_report_effect` for each command and migration, and its `restore`
    # converts nothing. Only the effects of machines with equal values can be compared.
    _effect_basis = ""

    @abstractmethod
    def load_position(self) -> str | None:
        """Return the stored position, or None if the state is empty.

        The node calls this at startup, before any method that reads or changes the state.
        """

    @abstractmethod
    def store_position(self, position: str, /) -> None:
        """Replace the stored position, and make it and all earlier changes durable.

        The node calls this before `snapshot` and after `restore`.
        """

    def position_after(self, log: Log) -> str:
        """Return the position to store with the changes of `log`, or of a batch that it ends."""
        link = self._node_link
        if link is None and log.index <= Position.decode(self.load_position()).index:
            raise FSMHaltError(
                f"entry {log.index} was delivered twice, because the node cannot see that"
                f" {type(self).__name__} is a PersistentFSM. Pass it to the node directly, or"
                " wrapped only in ExactlyOnce or SharedMachine"
            )
        if link is not None:
            link.is_position_checked = True
        cluster_id = link and link.cluster_id()
        return Position(log.index, log.term, log.checksum, cluster_id or "").encode()

    def is_machine_fault(self, error: BaseException) -> bool:
        """Return True if the node halts when a command raises `error` (see `FSM.apply`).

        Such a command is delivered again after a restart, so do not store its position.
        """
        link = self._node_link
        return not isinstance(error, Exception) if link is None else link.is_machine_fault(error)

    def needs_result(self, log: Log) -> bool:
        """Return True if the node may call `load_result` for this command after a restart."""
        return log.extensions.startswith(OPERATION_PREFIX)

    def load_result(self, log: Log) -> Any:
        """Return the result of a command that was applied before the restart, or its `Raised`.

        `ExactlyOnce` needs it to answer a retry. Raise `KeyError` if the result was not stored: the
        retry then fails with an error which says that the command was applied.
        """
        raise KeyError(log.index)

    def discard_results(self, index: int) -> None:  # noqa: B027 - subclasses may omit it
        """Delete the stored results of the commands up to `index`. Called before `snapshot`."""

    def _report_effect(self, log: Log, effect: bytes) -> None:
        """Pass the hash of an entry's effect to the node. If this raises, do not commit."""
        if self._node_link is not None:
            self._node_link.on_effect(log.index, effect)

    def _stored_result_bytes(self) -> int:
        """Return the size of the stored results, if the machine knows it. Called on any thread."""
        return 0

    def _set_standby(self, *, is_standby: bool) -> None:  # noqa: B027 - subclasses may omit it
        """Note whether the node stands by, in which case the state is outdated or wrong."""

    def migrate(self, log: Log, version: int) -> None:  # noqa: B027 - subclasses may omit it
        """Convert the state to a new `VersionedFSM.version`, at the entry that activates it.

        Unlike `use_version`, this is called once for a state. Store `position_after(log)` with the
        changes. If this method raises, the node halts, and calls it again after a restart.
        """

    def close(self) -> None:  # noqa: B027 - subclasses may omit it
        """Release the machine's files. The node calls this when it has stopped using them."""


def replay_filter(fsm: object) -> Any:
    """Return the object that must get the entries in place of a `PersistentFSM`, or else None."""
    return _ReplayFilter(fsm) if isinstance(fsm, PersistentFSM) else None


class _ReplayFilter:
    """Keeps the entries that a `PersistentFSM` has already applied away from it.

    The wrappers around the machine keep their state in memory, so they need every entry after the
    snapshot. Call an optional method only if the machine implements it.
    """

    def __init__(self, fsm: Any) -> None:
        self._fsm = fsm

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fsm, name)

    def apply(self, log: Log) -> Any:
        if log.index > self._skip_upto():
            result = self._fsm.apply(log)
            self._check_position_use()
            return result
        result = self._earlier_result(log)
        if isinstance(result, Raised):
            raise result.error
        return result

    def apply_batch(self, logs: Sequence[Log]) -> Sequence[Any]:
        upto = self._skip_upto()
        results = [self._earlier_result(log) for log in logs if log.index <= upto]
        new = logs[len(results) :]
        if new:
            results += self._fsm.apply_batch(new)
            if any(log.type is LogType.COMMAND for log in new):
                self._check_position_use()
        return results

    def store_configuration(self, index: int, configuration: Configuration) -> None:
        if not NO_INDEX < index <= self._skip_upto():
            self._fsm.store_configuration(index, configuration)

    def _check_position_use(self) -> None:
        link: NodeLink | None = self._fsm._node_link
        if link is not None and not link.is_position_checked:
            link.is_position_checked = True
            _log.error(
                "the state machine applied a command without calling position_after(), so a restart"
                " will apply it again (store the position with each command) class=%s",
                type(self._fsm).__name__,
            )

    def _skip_upto(self) -> int:
        link: NodeLink | None = self._fsm._node_link
        return NO_INDEX if link is None else link.skip_upto

    def _earlier_result(self, log: Log) -> Any:
        if not self._fsm.needs_result(log):
            return None
        try:
            return self._fsm.load_result(log)
        except KeyError:
            return _LOST_RESULT
        except Exception as error:
            # This error must not become the command's result, which other servers have too.
            raise FSMHaltError(f"load_result() raised {error!r} for entry {log.index}") from error
