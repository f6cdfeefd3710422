"""Do two interpreters agree on what a state machine answers and holds?

A state machine must be deterministic: the same commands give the same answers and the same state on
every server. Those servers are different processes, with another hash seed, another time zone and
another moment of the day. So the same commands run through two such processes here.
"""

from __future__ import annotations

import io
import multiprocessing
import os
import pickle
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from raft.interfaces import FSM, FSMSnapshot, VersionedFSM, layers, take_view
from raft.types import Log

Commands = Callable[[random.Random], bytes]
View = Callable[[Any], object]

# Hash seeds and time zones differ so far that sets have another order and days another date.
_WORLDS = (
    {"PYTHONHASHSEED": "1", "TZ": "WEST+12"},
    {"PYTHONHASHSEED": "2", "TZ": "EAST-14"},
)
_BY_IDENTITY: Any = object.__eq__  # how objects compare that define nothing else
_MISTAKES = ("AttributeError", "NameError", "UnboundLocalError", "ImportError")
_SECONDS = 60.0  # that one command may take, the start of the interpreter included


class NotDeterministicError(AssertionError):
    """Two replicas differ after the same commands; the message names the first such command."""


class _Bytes:
    """A snapshot's sink in memory."""

    def __init__(self) -> None:
        self._buffer = io.BytesIO()
        self.write = self._buffer.write
        self.getvalue = self._buffer.getvalue

    def id(self) -> str:
        """Return the id of the only snapshot."""
        return "1"

    def close(self) -> None:
        """Do nothing: the bytes stay."""

    def cancel(self) -> None:
        """Do nothing: the bytes stay."""


class Failure(NamedTuple):
    """An exception as the answer to a command."""

    kind: str
    text: str


def with_newest_rules(fsm: FSM) -> FSM:
    """Return a state machine that goes by its newest version, as in a new cluster."""
    for each in layers(fsm):
        if isinstance(each, VersionedFSM):
            each.use_version(each.version)
    return fsm


def snapshot_bytes(fsm: FSM) -> bytes:
    """Return what a snapshot of the state holds."""
    view = take_view(fsm)
    try:
        return persisted(view)
    finally:
        view.release()


def persisted(view: FSMSnapshot) -> bytes:
    """Return what a view of the state writes."""
    sink = _Bytes()
    view.persist(sink)
    return sink.getvalue()


def answer_of(fsm: Any, log: Log) -> object:
    """Apply a command; return the answer in a form that can be compared, an exception included."""
    try:
        batch = getattr(fsm, "apply_batch", None)
        answer = fsm.apply(log) if batch is None else batch([log])[0]
    except Exception as error:  # noqa: BLE001 - an answer like any other
        answer = error
    if isinstance(answer, BaseException):
        return Failure(type(answer).__name__, str(answer))
    if type(answer).__eq__ is _BY_IDENTITY and answer is not None:
        return type(answer).__name__, getattr(answer, "__dict__", None)
    return answer


def check_interpreters(
    make_fsm: Callable[[], FSM], commands: Commands, *, count: int = 200, view: View | None = None
) -> None:
    """Run commands through two processes; raise `NotDeterministicError` where they differ.

    Blocks for about a second. The arguments are those of `simulate`; functions and classes must be
    at the top level of a module, so that another process can import them.

    An exception is an answer like others. But it raises `AssertionError` if that is a mistake in
    the state machine, such as a misspelt name, or if no command does without one.
    """
    try:
        pickle.dumps((make_fsm, commands, view))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise TypeError(
            f"another interpreter cannot import what it is to run: {error}. Define make_fsm,"
            " commands and view at the top level of a module"
        ) from error
    arguments = (make_fsm, commands, count, view)
    failures = 0
    with _replay(_WORLDS[0], *arguments) as first, _replay(_WORLDS[1], *arguments) as second:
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
                said = f"command {number}, {here[0]!r}, raised {here[1].kind}: {here[1].text}"
                if here[1].kind in _MISTAKES:
                    raise AssertionError(f"{said}. Correct the state machine")
                if failures == count:
                    raise AssertionError(
                        f"{said}. So did all before it: nothing was tested. Correct the state"
                        " machine, or `commands`"
                    )


def short(value: object) -> str:
    """Return a value as a message shows it."""
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:200]}..."


def _receive(pipe: Connection) -> tuple[Any, ...]:
    if not pipe.poll(_SECONDS):
        raise TimeoutError(f"a command took longer than {_SECONDS:g} s")
    try:
        found: tuple[Any, ...] = pipe.recv()
    except EOFError:
        raise RuntimeError("the interpreter of a replica died: see what it printed") from None
    return found


@contextmanager
def _replay(world: dict[str, str], *arguments: Any) -> Iterator[Connection]:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe(duplex=False)
    process = context.Process(target=_run, args=(theirs, *arguments), daemon=True)
    before = {name: os.environ.get(name) for name in world}
    os.environ.update(world)  # a process is given what stands here when it starts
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
        process.kill()  # it has nothing to put in order, and may be in the user's code
        process.join(_SECONDS)
        ours.close()


def _run(
    pipe: Connection,
    make_fsm: Callable[[], FSM],
    commands: Commands,
    count: int,
    view: View | None,
) -> None:
    """Apply the commands and send what came of each; in a process of its own."""
    fsm, chance = with_newest_rules(make_fsm()), random.Random(0)
    for index in range(1, count + 1):
        data = commands(chance)
        answer = answer_of(fsm, Log(index, 1, data=data))
        pipe.send((data, answer, (view or snapshot_bytes)(fsm)))
