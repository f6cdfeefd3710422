"""Decides which exceptions of the FSM halt the node, and builds the errors that report a halt.

An exception from `FSM.apply` is normally the command's result, and is the same on every replica. An
exception caused by the local machine, such as a full disk, may occur on only one replica.
Continuing would let the replicas diverge, so the node halts (see "Failures" in
docs/architecture.md).
"""

import errno
from collections.abc import Callable, Sequence

from raft.errors import FSMFailedError, FSMHaltError, RaftError
from raft.interfaces import StableStore
from raft.types import NO_INDEX, Log

HALT_KEY = b"FSMHaltedAt"

_MAX_REPR_LENGTH = 1000  # characters of an exception's repr to include in a message

# An `OSError` halts the node only if its errno indicates a local problem with the disk, free space,
# memory, file descriptors or permissions. ENOENT is not listed, because a missing file that a
# command names is missing on every replica.
_MACHINE_ERRNOS = frozenset(
    {
        errno.EIO,
        errno.ENOSPC,
        errno.EDQUOT,
        errno.EROFS,
        errno.EMFILE,
        errno.ENFILE,
        errno.ENOMEM,
        errno.ENODEV,
        errno.ENXIO,
        errno.ESTALE,
        errno.EACCES,
        errno.EPERM,
    }
)
# SQLite's primary result codes that indicate a problem with the database rather than with the
# statement: BUSY, LOCKED, NOMEM, READONLY, IOERR, CORRUPT, FULL, CANTOPEN, PROTOCOL.
_SQLITE_STATE_CODES = frozenset({5, 6, 7, 8, 10, 11, 13, 14, 15})
# The exception classes that DB-API drivers and ORMs use for problems with the database (PEP 249).
_DRIVER_STATE_ERRORS = frozenset({"OperationalError", "InternalError", "InterfaceError"})


def is_machine_fault(
    error: BaseException, halt_on: tuple[type[BaseException], ...] | None = None
) -> bool:
    """Return True if an exception raised by `FSM.apply` must halt the node.

    If `halt_on` is not None, it replaces the built-in rules.
    """
    if halt_on is not None:
        return isinstance(error, halt_on)
    if isinstance(error, (SystemExit, KeyboardInterrupt)):
        return True
    if isinstance(error, RaftError):
        # Checked before `OSError`, because the library's timeout errors are also `OSError`s.
        return False
    if isinstance(error, OSError):
        return error.errno in _MACHINE_ERRNOS
    if isinstance(error, (MemoryError, FSMHaltError)):
        return True
    names = {kind.__name__ for kind in type(error).__mro__}
    for candidate in (error, *_driver_errors(error, names)):
        code = getattr(candidate, "sqlite_errorcode", None)
        if isinstance(code, int):
            return code & 0xFF in _SQLITE_STATE_CODES
    return not names.isdisjoint(_DRIVER_STATE_ERRORS)


def _driver_errors(error: BaseException, names: set[str]) -> list[BaseException]:
    """Return the driver errors that an ORM error wraps (SQLAlchemy: `orig`; Django: the cause)."""
    if names.isdisjoint(_DRIVER_STATE_ERRORS | {"DatabaseError", "DBAPIError"}):
        return []
    inner = (getattr(error, "orig", None), error.__cause__)
    return [candidate for candidate in inner if isinstance(candidate, BaseException)]


# ---- errors that report a halt ----


class LostWriteError(FSMFailedError):
    """A replayed command has raised, although this server had acknowledged its success."""


def command_halt_error(log: Log, error: BaseException) -> FSMFailedError:
    """Return the error that halts the node when `FSM.apply` hits a fault of the local machine."""
    return FSMFailedError(
        f"FSM.apply raised {safe_repr(error)} for entry {log.index} of term {log.term}, so this"
        f" node stopped before it applied anything later.{_describe_size([log], error)} If this"
        " machine is at fault, fix it and restart the node. If the command is at fault, add"
        " `fsm_halt_on=` to RAFT_CONFIG (in your own Config, fsm_halt_on=()) on every node and"
        " restart them: the exception then becomes the command's result. Run `raft snapshot` on"
        " each before you fix the state machine",
        log.index,
    )


def batch_halt_error(first: Log, last: Log, reason: str) -> FSMFailedError:
    """Return the error that halts the node when `apply_batch` fails.

    It fails if it raises an exception or returns the wrong number of results.
    """
    return FSMFailedError(
        f"FSM.apply_batch {reason} for the entries {first.index} to {last.index}, so this node"
        " stopped before it applied anything later. apply_batch must return one result for each"
        " entry, even for an invalid command: fix it on every node, and restart them",
        first.index,
    )


def batch_fault_error(logs: Sequence[Log], error: BaseException) -> FSMFailedError:
    """Return the error that halts the node when `apply_batch` hits a fault of the local machine."""
    first, last = logs[0], logs[-1]
    return FSMFailedError(
        f"FSM.apply_batch raised {safe_repr(error)} for the entries {first.index} to {last.index},"
        f" so this node stopped before it applied anything later.{_describe_size(logs, error)} This"
        " points to a fault of this machine, such as a full disk: fix it and restart the node",
        first.index,
    )


def _describe_size(logs: Sequence[Log], error: BaseException) -> str:
    """Return a sentence with the size of the largest command, if memory has run out."""
    if not isinstance(error, MemoryError):
        return ""
    largest = max(logs, key=lambda log: len(log.data))
    return (
        f" Memory ran out, and the command in entry {largest.index} has {len(largest.data):,}"
        " bytes: see `raft help limits.md#sizing`."
    )


def configuration_halt_error(log: Log, error: BaseException) -> FSMFailedError:
    """Return the error that halts the node when `store_configuration` raises."""
    return FSMFailedError(
        f"FSM.store_configuration raised {safe_repr(error)} for entry {log.index} of term"
        f" {log.term},"
        " so this node stopped before it applied anything later. It must not raise: fix the method"
        " or this machine, and restart the node",
        log.index,
    )


def safe_repr(error: BaseException) -> str:
    """Return the exception's repr, truncated, or its type name if `__repr__` itself fails."""
    try:
        text = repr(error)
    except Exception:  # noqa: BLE001 - `__repr__` is user code and may raise
        return type(error).__name__
    # Truncate the text, because a decoding error may contain the entire state.
    return text if len(text) <= _MAX_REPR_LENGTH else f"{text[:_MAX_REPR_LENGTH]}..."


# ---- the entry at which the node last halted ----


def record_halt(
    stable: StableStore, write: Callable[[Callable[[], None]], object], error: FSMFailedError
) -> FSMFailedError:
    """Record the index of the entry that halts the node, and return the error to raise.

    If the node halted at the same entry last time, the returned error also says that the entry is
    the likely cause. `write` receives a function, and must call it on a thread that may write to
    the stable store.
    """
    if isinstance(error, LostWriteError):  # the entry has succeeded once, so it is not the cause
        return error
    if halted_at(stable) != error.index:
        write(lambda: stable.set(HALT_KEY, b"%d" % error.index))
        return error
    again = FSMFailedError(
        f"{error}. This node has already stopped at entry {error.index} once, so the cause is"
        " probably the entry itself, not this machine",
        error.index,
    )
    again.__cause__ = error.__cause__
    return again


def halted_at(stable: StableStore) -> int:
    """Return the index of the entry at which the FSM last halted the node, or 0 if it never did."""
    try:
        return int(stable.get(HALT_KEY))
    except Exception:  # noqa: BLE001 - missing key or store error; treated as no halt
        return NO_INDEX
