"""Everything this library raises at its users, in one tree under `RaftError`.

The tree splits first by what a caller may conclude about a command: `NotAppliedError` means it
certainly has no effect and may be sent again elsewhere; `OutcomeUnknownError` means it may or may
not take effect, now or later. `docs/porting.md` maps the original's error values to these names.
"""

from __future__ import annotations

import os
import traceback

_PACKAGE = os.path.dirname(__file__) + os.sep


class RaftError(Exception):
    """Base of all errors of this library."""

    is_answer = False  # may a state machine answer a command by it?


def own_copy(error: BaseException) -> BaseException:
    """Return an object of its own for one of several callers who get this error of ours.

    Each `raise` adds frames to the object. A shared one would show each caller the variables of all
    others, and keep them in memory. What is not ours is returned as it is.
    """
    if not isinstance(error, RaftError):
        return error
    copy = type(error).__new__(type(error), *error.args)
    copy.__dict__.update(error.__dict__)
    copy.__cause__ = error.__cause__
    return copy


class RaftInternalError(RaftError):
    """A broken invariant: a bug of this library or of a store. The node shuts itself down."""


class RaftShutdownError(RaftError):
    """The node has been shut down. Start a new node over the same stores."""


# ---- what may be concluded about a command ----


class NotAppliedError(RaftError):
    """The command certainly has no effect: it is safe to send it again, elsewhere or later."""


class OutcomeUnknownError(RaftError):
    """The command may or may not take effect. Read the state before sending it again."""


class ResultTimeoutError(OutcomeUnknownError, TimeoutError):
    """`result(timeout)` waited in vain. The request goes on: wait again, or read the state.

    It is not an `EnqueueTimeoutError`, after which the command has no effect.
    """


class NotLeaderError(NotAppliedError):
    """This node does not lead. `Raft.call` forwards commands to the leader, or waits for one.

    `leader_id` and `leader_address` name the leader, and are empty if none is known.
    """

    def __init__(
        self,
        message: str = "node is not the leader",
        leader_id: str = "",
        leader_address: str = "",
        *,
        advice: str = "",
    ) -> None:
        if leader_id:
            message = f"{message}; the leader is {leader_id} at {leader_address}"
        super().__init__(f"{message}. {advice}" if advice else message)
        self.leader_id = leader_id
        self.leader_address = leader_address


class EnqueueTimeoutError(NotAppliedError, TimeoutError):
    """No place in the queue became free within `timeout`. Slow down, or wait longer."""


class LeadershipTransferInProgressError(NotAppliedError):
    """Leadership is being handed over. Send the command again, to the next leader."""


class RestoreInProgressError(NotAppliedError):
    """The leader is taking over a snapshot given to `Raft.restore`. Send the command again soon."""


class RestoreFailedError(NotAppliedError):
    """The leader's state machine could not restore the snapshot given to `Raft.restore`.

    Its `__cause__` is what the state machine, or the snapshot store, raised. Nothing was changed.
    """


class CommandTooLargeError(NotAppliedError, ValueError):
    """The command is larger than `Config.max_command_bytes`. Split it, or store it elsewhere."""


class OperationIDError(NotAppliedError):
    """Another command was sent with this `operation_id`; this one has no effect."""


class SessionForgottenError(NotAppliedError):
    """The session of a client is not known any more. The client opens another by itself."""


class DiskFullError(NotAppliedError):
    """The disk of the leader is (almost) full; nothing was written. Free some space there."""


class ShutdownNotAppliedError(RaftShutdownError, NotAppliedError):
    """The node was shut down before it took the command: it certainly has no effect."""


class ShutdownOutcomeUnknownError(RaftShutdownError, OutcomeUnknownError):
    """The node was shut down while the command was under way: it may or may not take effect."""


class LeadershipLostError(OutcomeUnknownError):
    """Leadership ended while the command was under way: it may or may not take effect."""


class AbortedByRestoreError(OutcomeUnknownError):
    """A user restore dropped what was in flight: it may or may not have taken effect."""


class AnswerLostError(OutcomeUnknownError):
    """The command took effect once (`raft.sessions`), but its answer is not known any more."""


class StorageFailedError(OutcomeUnknownError):
    """The leader's own log store failed; other members may have stored the entry."""


# ---- membership and start-up ----


class NotVoterError(NotAppliedError):
    """The local node is not a voter of the configuration given to `bootstrap_cluster`."""


class CantBootstrapError(NotAppliedError):
    """The node has state already. Bootstrap blank nodes, or again with the same configuration."""


class CantRecoverError(RaftError):
    """The stores hold nothing that a cluster could be recovered from; nothing was changed."""


class ConfigurationChangedError(NotAppliedError, ValueError):
    """The configuration has changed since `prev_index`. Read it again and decide anew."""


class InvalidConfigurationError(NotAppliedError, ValueError):
    """The change would make a configuration that cannot work; the message names the fault."""


class NoSuchServerError(InvalidConfigurationError):
    """No member has this id: it is misspelt, or an earlier call, of unknown outcome, removed it."""


class CatchUpError(RaftError):
    """The new server did not catch up in time and has no vote. If it was added, it is a non-voter.

    Find out why it lags, then call `add_voter` again, or `remove_server`.
    """


class CatchUpInProgressError(CatchUpError):
    """An earlier call has the new server catch up already. This one changes nothing."""


class LeadershipTransferError(RaftError):
    """Leadership was not handed over, or not in time; the message says why. Try again."""


class InvalidConfigError(RaftError, ValueError):
    """A field of `Config`, or an argument, is out of range; the message names it and the bound."""


class ClusterMismatchError(RaftError):
    """Data or peer belong to another cluster. Check addresses and data directories."""


class UnsupportedProtocolError(RaftError):
    """A peer speaks a protocol version this library does not. Upgrade the older side."""


class ForkedProcessError(RaftError):
    """A node was used in a forked child, where its threads do not exist.

    Create the node after the fork (gunicorn: in `post_fork`, not with `preload_app`;
    uWSGI: with `lazy-apps`).
    """


class DeadlockError(RaftError):
    """FSM code waited for a future of its own node, which only the FSM thread can answer."""


class NoThreadError(RaftError):
    """A thread could not be started, so one operation failed. The node goes on."""


# ---- state machine, snapshots ----


class FSMError(RaftError):
    """`FSM.apply` raised something that the caller cannot get as it is; the message names it.

    It was a `RaftError`, which would lie about the outcome; a `SystemExit`, which would end the
    caller (both are the `__cause__`); or of a class that this process has not imported.
    """


class FSMFailedError(RaftError):
    """The state machine halted this node at the entry `index`; the message says what to do.

    `Raft.failure` holds it; its `__cause__` is what the state machine raised.
    """

    def __init__(self, message: str, index: int = 0) -> None:
        super().__init__(message)
        self.index = index


class FSMHaltError(Exception):
    """Raised by an FSM to halt the node: this machine, not the command, is at fault."""


class NothingNewToSnapshotError(RaftError):
    """Nothing was applied since the last snapshot, so there is nothing to write."""


class SnapshotError(RaftError):
    """A snapshot could not be taken, read or installed; the message says which and why."""


class SnapshotCorruptError(SnapshotError):
    """The content of a snapshot does not match its checksum."""


class SnapshotVersionError(SnapshotError):
    """The snapshot was written by a newer version of this library. Upgrade; nothing was changed."""


class TooOldError(SnapshotError):
    """An entry or a snapshot needs more than this program knows. Install the newer program."""


def too_old(what: str, lacking: str) -> TooOldError:
    """Return the error of a server that waits at an entry or a snapshot."""
    return TooOldError(f"the program of this server is too old: {what} needs {lacking}")


# ---- stores ----


class LogNotFoundError(RaftError, LookupError):
    """The log has no entry at this index: it is above the end, or was never stored."""


class LogCompactedError(LogNotFoundError):
    """The entry was removed by compaction; a snapshot covers it."""


class LogCorruptError(RaftError):
    """A stored entry, at `index`, does not match its checksum: the disk has changed it.

    Other servers send it again. Where there is no other voter, restore a backup of the store.
    """

    def __init__(self, message: str, index: int = 0) -> None:
        super().__init__(message)
        self.index = index


class LogGapError(RaftError):
    """The log does not join the newest snapshot. Rebuild this node (`raft help backup`)."""


class CommittedConflictError(RaftError):
    """A leader offered other content for an entry that is committed here: it is not followed.

    Two clusters got mixed up, or a disk lost what it had acknowledged. Rebuild the server that the
    others contradict (docs/backup.md).
    """


class UnsettledSnapshotError(RaftInternalError):
    """This node holds a user restore that was never committed. The cluster went on without it.

    Remove the server from the cluster, empty its directory, and add it again.
    """


class KeyNotFoundError(RaftError, LookupError):
    """The stable store has no value for this key."""


class StoreError(RaftError):
    """A store could not read or write; the message carries the cause, on the store's own disk."""


class StoreLockedError(StoreError):
    """The store is open already, here or in another process, such as a web server's other worker.

    One process runs a node, with as many threads as it likes. `backup()` copies a live store.
    """


class StoreClosedError(StoreError):
    """The store was closed."""


class LogMovedError(StoreError):
    """The log has moved to a `SegmentLog`: give the node that one as its log store."""


class StoreReadOnlyError(StoreError):
    """The store was opened for reading only. Open it without `read_only` to write."""


class StoreVersionError(StoreError):
    """The file was written by a newer version of this library. Upgrade; nothing was changed."""


class IncompatibleLogStoreError(RaftError):
    """The log store lacks a contract that the configuration asks for."""


# ---- transports ----


class TransportError(RaftError):
    """A remote call failed: no connection, no answer in time, or an error as the answer."""


class TransportShutdownError(TransportError):
    """The transport has been closed."""


class BindError(TransportError, OSError):
    """The transport cannot listen at its address: it is in use, or not of this machine."""


class PeerUnreachableError(TransportError):
    """No connection to the peer could be made."""


class ConnectionLostError(TransportError):
    """The connection broke before the answer came; the peer may still act on the request."""


class RPCTimeoutError(TransportError, TimeoutError):
    """The peer did not answer in time; it may still act on the request."""


class RemoteError(TransportError):
    """The peer answered with an error, which the message quotes."""


class ProtocolError(TransportError):
    """The peer sent bytes that are not of this protocol. The connection is closed."""


class WrongServerError(TransportError):
    """Another server answered at this address. Its answers are ignored."""


class PipelineNotSupportedError(TransportError):
    """The transport declines pipelining; plain calls are used instead."""


class PipelineShutdownError(TransportError):
    """The pipeline has been closed."""


def origin(error: BaseException) -> str:
    """Return where the user's code raised an error: the line that was called, and the last one."""
    lines = [
        f"{frame.f_code.co_filename}:{line}"
        for frame, line in traceback.walk_tb(error.__traceback__)
        if not frame.f_code.co_filename.startswith(_PACKAGE)
    ]
    return ", ".join(dict.fromkeys([*lines[:1], *lines[-1:]])) or "an unknown place"


def describe_error(error: BaseException) -> str:
    """Return the message of an error, or its type if it has none."""
    return str(error) or type(error).__name__
