"""Starts the runs of a durable function."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, ParamSpec, Protocol, TypeVar, cast

from raft.encoding.results import Raised, decode_result
from raft.errors import OperationIDError, RaftError
from raft.logs import get_logger
from raft.runtime import calendar_time, frozen_time_ns
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import nanoseconds
from raft.shared.durable.context import ExecutionContext, current_context
from raft.shared.durable.execution import Attempt
from raft.shared.durable.handles import Run
from raft.shared.durable.task_starts import task_starts
from raft.shared.fsm.commands import StartRun
from raft.types import check_name

_log = get_logger(__name__)

P = ParamSpec("P")
T = TypeVar("T")


class StartableFunction(Protocol):
    """The part of a durable function's interface that `Starter` uses."""

    name: str
    _parts: SharedConnection
    _remember: float

    def _check_not_replaced(self) -> None: ...
    def _pack_arguments(
        self, args: Any, named: Any, extra: Mapping[str, Any] | None = None
    ) -> tuple[bytes, bytes]: ...


@dataclass(frozen=True, slots=True)
class Starter(Generic[P, T]):
    """A durable function together with options for starting it. Returned by `Function.using`."""

    _function: StartableFunction
    _id: str
    _delay: float
    _priority: int
    _extra: Mapping[str, Any] | None = None  # stored beside the arguments, for an integration

    def start(self, *args: P.args, **named: P.kwargs) -> Run[T]:
        """Start a run, or return the existing run if the id has already been used.

        Inside a durable function, the start is recorded as a step. Logs a warning if the existing
        run has failed or was cancelled, because nothing will execute it.

        Raises:
            OperationIDError: the existing run has different arguments.
            InvalidConfigError: another function with the same name has replaced this one.
        """
        function, context = self._function, current_context.get()
        function._check_not_replaced()
        data, digest = function._pack_arguments(args, named, self._extra)
        if isinstance(context, Attempt):
            number = self._start_child(context, digest, data)
        else:
            number = self._send(digest, data, 0, self._id)
        run: Run[T] = Run(function._parts, number, function=function.name, id=self._id)
        if context is None and not self._id:
            run._is_unrecorded = threading.current_thread() is not threading.main_thread()
        return run

    def _start_child(self, attempt: Attempt, digest: bytes, data: bytes) -> int:
        name = f"start {self._function.name}"
        send = partial(self._send, digest, data, attempt.run.number)
        if (starts := task_starts.get()) is not None and starts.is_active:
            return starts.start(name, digest, self._id, send)
        work = partial(send, self._id) if self._id else partial(_send_with_step_key, send)
        return int(attempt.step(name, work, (digest, self._id)))

    def _send(self, digest: bytes, data: bytes, parent: int, key: str) -> int:
        function, sent_at = self._function, calendar_time()
        options = nanoseconds(self._delay), self._priority, nanoseconds(function._remember), parent
        number = function._parts.apply_run_command(
            StartRun(function.name, key, digest, data, *options)
        )
        if not number:
            raise OperationIDError(
                f"{function.name} was already started with the id {key!r} and other arguments:"
                " use a different id for each call"
            )
        # A run's number is the time of its start, so a new run needs no query.
        if self._id and (number / 1e6 < sent_at or frozen_time_ns() is not None):
            self._warn_if_failed(number)
        return number

    def _warn_if_failed(self, number: int) -> None:
        function = self._function
        with suppress(RaftError, TimeoutError):  # the start itself has succeeded
            packed = function._parts.query_runs("result", number, is_consistent=False)
            if packed and isinstance(decode_result(packed), Raised):
                _log.warning(
                    "start() executes nothing, because the run with this id was cancelled or has"
                    " failed. Resume it with repeat(), or use another id function=%s id=%r run=%d",
                    *(function.name, self._id, number),
                )


def _send_with_step_key(send: Callable[[str], int]) -> int:
    context = cast(ExecutionContext, current_context.get())
    try:
        return send(context.key_prefix)
    except OperationIDError as error:
        error.add_note(
            "The id is the key of the step that starts this child. If the parent was rewound or"
            " started again, delete its earlier child with free_id=True, and repeat the parent"
        )
        raise


def check_id(id: object) -> str:
    """Return the id of a run as text. Raise `InvalidConfigError` if it cannot be one."""
    key = str(id) if type(id) is int else id
    check_name("the id of a run", key)
    return str(key)
