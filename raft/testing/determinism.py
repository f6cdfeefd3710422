"""Check that a state machine behaves identically in two Python interpreters.

A state machine must be deterministic: the same commands must produce the same results and state on
every server. Real servers differ in their hash seed, time zone and clock, so this module applies
the same commands in two subprocesses with such differences, and compares the outcomes.
"""

import io
import logging
import multiprocessing
import os
import pickle
import random
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from raft._snapshot_file import write_view
from raft.encoding.results import Raised
from raft.engine.determinism.state_hash import MemorySink
from raft.engine.fsm.faults import is_machine_fault
from raft.engine.fsm.streams import RestoreReader
from raft.errors import SnapshotError, StateMismatchError
from raft.interfaces import (
    FSM,
    ComparableFSM,
    FSMSnapshot,
    VersionedFSM,
    fsm_layers,
    take_fsm_snapshot,
)
from raft.logs import Logger
from raft.persistent import NodeLink, PersistentFSM, Position
from raft.runtime import THREADS
from raft.status.machine_status import WithStatus
from raft.types import NO_INDEX, NO_TERM, Configuration, Log, SnapshotMeta

Commands = Callable[[random.Random], bytes]
View = Callable[[Any], object]

# The hash seeds give sets different iteration orders. The time zones are 26 hours apart, so the two
# processes never have the same local date.
_ENVIRONMENTS = (
    {"PYTHONHASHSEED": "1", "TZ": "WEST+12"},
    {"PYTHONHASHSEED": "2", "TZ": "EAST-14"},
)
_IDENTITY_EQ: Any = object.__eq__  # the default `__eq__`, which compares by identity
_PROGRAMMING_ERRORS = ("AttributeError", "NameError", "UnboundLocalError", "ImportError")
_COMMAND_TIMEOUT = 60.0  # seconds allowed per command, including interpreter startup


class NotDeterministicError(AssertionError):
    """Two replicas diverged after the same commands.

    The message names the first command at which they differed.
    """


class Failure(NamedTuple):
    """The type name and message of an exception that a command raised or returned."""

    kind: str
    text: str


def with_newest_rules(fsm: FSM) -> FSM:
    """Switch `fsm` to its newest version, as a new cluster would, and return it."""
    for each in fsm_layers(fsm):
        if isinstance(each, VersionedFSM):
            each.use_version(each.version)
    return fsm


def _persistent_layer(fsm: FSM) -> PersistentFSM | None:
    return next((each for each in fsm_layers(fsm) if isinstance(each, PersistentFSM)), None)


def new_replica(make_fsm: Callable[[], FSM]) -> FSM:
    """Create a state machine, and prepare it as the node of a new cluster would.

    Raises `StateMismatchError` if it is a `PersistentFSM` whose files are already in use.
    """
    fsm = make_fsm()
    if (persistent := _persistent_layer(fsm)) is not None:
        persistent._node_link = NodeLink(lambda: None, partial(is_machine_fault, halt_on=None))
        if persistent.load_position():
            persistent.close()
            raise StateMismatchError(
                f"make_fsm returned a {type(persistent).__name__} that already has a state. Each"
                " replica needs its own files: give it a new folder in every call of make_fsm"
            )
        if (sql := persistent._sql_control) is not None:
            sql.start_rules(Log(NO_INDEX, NO_TERM))
            sql.set_budget(Log(NO_INDEX, NO_TERM), sql.report().max_steps)
        if isinstance(persistent, VersionedFSM) and persistent.version:
            persistent.migrate(Log(NO_INDEX, NO_TERM), persistent.version)
        persistent.store_position(Position().encode())  # marks the files as in use
    return with_newest_rules(fsm)


def close_replica(fsm: FSM) -> None:
    """Release the files of a `PersistentFSM`. Do nothing for any other state machine."""
    if (persistent := _persistent_layer(fsm)) is not None:
        persistent.close()


def comparable_bytes(fsm: FSM) -> bytes:
    """Return the bytes of a snapshot, or the digest of a `PersistentFSM` or a `StateMachine`.

    Their snapshots differ between equal states: by a file's layout, or by shared constants.
    """
    *_, application = fsm_layers(fsm)
    if not isinstance(application, PersistentFSM | WithStatus) or not isinstance(
        fsm, ComparableFSM
    ):
        return snapshot_bytes(fsm)
    digest: Any = fsm.digest()
    return bytes(digest.result(_COMMAND_TIMEOUT) if isinstance(digest, Future) else digest)


def snapshot_bytes(fsm: FSM) -> bytes:
    """Take a snapshot of the state machine, and return its serialized bytes."""
    view = take_fsm_snapshot(fsm)
    try:
        return persisted(view)
    finally:
        view.release()


def persisted(view: FSMSnapshot) -> bytes:
    """Persist a snapshot to memory, and return the bytes that it wrote."""
    sink = MemorySink()
    write_view(view, sink)
    if sink.closed:
        raise SnapshotError("failed to persist snapshot: the FSM cancelled it")
    return sink.getvalue()


def restore_bytes(fsm: FSM, data: bytes) -> None:
    """Restore a snapshot from the same kind of reader that a node passes."""
    meta = SnapshotMeta("test", NO_INDEX, NO_TERM, Configuration(), NO_INDEX, size=len(data))
    silent = Logger(logging.Logger(__name__, logging.ERROR))  # noqa: LOG001 - outside the tree
    with RestoreReader(THREADS, io.BytesIO(data), meta, silent) as reader:
        fsm.restore(reader)


def outcome_of(fsm: Any, log: Log) -> object:
    """Apply a command, and return its result, or its exception as a `Failure`."""
    try:
        batch = getattr(fsm, "apply_batch", None)
        result = fsm.apply(log) if batch is None else batch([log])[0]
    except Exception as error:  # noqa: BLE001 - exceptions are compared like results
        result = error
    if isinstance(result, Raised):
        result = result.error
    if isinstance(result, BaseException):
        return Failure(type(result).__name__, str(result))
    return result


def result_of(fsm: Any, log: Log) -> object:
    """Apply a command, and return its result or exception in a form that compares by value."""
    result = outcome_of(fsm, log)
    if type(result).__eq__ is _IDENTITY_EQ and result is not None:
        return type(result).__name__, getattr(result, "__dict__", None)
    return result


def check_interpreters(
    make_fsm: Callable[[], FSM], commands: Commands, *, count: int = 200, view: View | None = None
) -> None:
    """Apply the same commands in two processes, and raise `NotDeterministicError` if they diverge.

    Blocks for about a second. The arguments are the same as for `simulate`. Functions and classes
    must be defined at the top level of a module, so that a subprocess can import them.

    An exception raised by a command is compared like any other result. However, `AssertionError` is
    raised if the exception indicates a bug in the state machine, such as a misspelled name, or if
    every command raises.
    """
    try:
        pickle.dumps((make_fsm, commands, view))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise TypeError(
            f"cannot pickle the arguments for a subprocess: {error}. Define make_fsm,"
            " commands and view at the top level of a module"
        ) from error
    arguments = (make_fsm, commands, count, view)
    failures = 0
    with (
        _spawn_replica(_ENVIRONMENTS[0], *arguments) as first,
        _spawn_replica(_ENVIRONMENTS[1], *arguments) as second,
    ):
        for number in range(1, count + 1):
            here, there = _receive(first), _receive(second)
            for what, one, other in zip(("answer", "state"), here[1:], there[1:], strict=True):
                if one != other:
                    raise NotDeterministicError(
                        f"command {number}, {here[0]!r}: the {what} of two interpreters"
                        f" differs: {short(one)} and {short(other)}"
                    )
            if isinstance(here[1], Failure):
                failures += 1
                message = f"command {number}, {here[0]!r}, raised {here[1].kind}: {here[1].text}"
                if here[1].kind in _PROGRAMMING_ERRORS:
                    raise AssertionError(f"{message}. Correct the state machine")
                if failures == count:
                    raise AssertionError(
                        f"{message}. All earlier commands also raised, so nothing was tested."
                        " Correct the state machine or `commands`"
                    )


def short(value: object) -> str:
    """Return `repr(value)`, truncated to 200 characters for use in an error message."""
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:200]}..."


def _receive(pipe: Connection) -> tuple[Any, ...]:
    if not pipe.poll(_COMMAND_TIMEOUT):
        raise TimeoutError(f"a command took longer than {_COMMAND_TIMEOUT:g} s")
    try:
        outcome: tuple[Any, ...] | StateMismatchError = pipe.recv()
    except EOFError:
        raise RuntimeError("a replica process exited unexpectedly: see its output") from None
    if isinstance(outcome, StateMismatchError):
        raise outcome
    return outcome


@contextmanager
def _spawn_replica(environment: dict[str, str], *arguments: Any) -> Iterator[Connection]:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe(duplex=False)
    process = context.Process(target=_run_replica, args=(theirs, *arguments), daemon=True)
    before = {name: os.environ.get(name) for name in environment}
    os.environ.update(environment)  # the child process inherits the environment when it starts
    try:
        process.start()
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
    theirs.close()
    try:
        yield ours
    finally:
        process.kill()  # the child needs no cleanup, and may be stuck in user code
        process.join(_COMMAND_TIMEOUT)
        ours.close()


def _run_replica(
    pipe: Connection,
    make_fsm: Callable[[], FSM],
    commands: Commands,
    count: int,
    view: View | None,
) -> None:
    """Apply the commands in the subprocess, and send each result and state to the parent."""
    try:
        fsm, rng = new_replica(make_fsm), random.Random(0)
        if _persistent_layer(fsm) is not None:
            close_replica(new_replica(make_fsm))  # fails if all replicas would share their files
    except StateMismatchError as error:
        pipe.send(error)
        return
    for index in range(1, count + 1):
        data = commands(rng)
        result = result_of(fsm, Log(index, 1, data=data))
        pipe.send((data, result, (view or comparable_bytes)(fsm)))
