"""Starts the runs of a durable function."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Generic, ParamSpec, Protocol, TypeVar, cast

from raft.encoding.results import Raised, decode_result
from raft.encoding.values import digest_value
from raft.errors import InvalidConfigError, OperationIDError, RaftError
from raft.logs import get_logger
from raft.runtime import calendar_time, frozen_time_ns
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import nanoseconds
from raft.shared.durable.call_lists import (
    Call,
    id_conflict,
    pack_calls,
    reporting_progress,
    split_calls,
)
from raft.shared.durable.context import ExecutionContext, current_context
from raft.shared.durable.execution import Attempt
from raft.shared.durable.handles import Run
from raft.shared.durable.results import StepError
from raft.shared.durable.task_starts import task_starts
from raft.shared.fsm.commands import StartRun, StartRuns
from raft.shared.fsm.run_commands import MAX_STARTS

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
        return self._handle(number, self._id)

    def start_many(
        self, calls: Iterable[tuple[Any, ...]], ids: Iterable[str | int] | None = None
    ) -> list[Run[T]]:
        """Start a run for each tuple of arguments, and return the runs in the same order.

        All calls are checked before any is sent. Up to 1,000 calls share a write, and a write
        starts all of its runs or none. With an id for each call, it is safe to retry after any
        error. Inside a durable function, each 1,000 calls are recorded as one step.

        Raises:
            OperationIDError: an id was already used with other arguments.
            OutcomeUnknownError: some of the runs may have started.
        """
        packed, context = self._pack_calls(calls, ids), current_context.get()
        if isinstance(context, Attempt):
            numbers = self._start_children(context, packed)
        else:
            numbers = self._send_many(packed, 0)
        return [self._handle(number, call.id) for number, call in zip(numbers, packed, strict=True)]

    def _handle(self, number: int, id: str) -> Run[T]:
        run: Run[T] = Run(self._function._parts, number, function=self._function.name, id=id)
        if not id and current_context.get() is None:
            run._is_unrecorded = threading.current_thread() is not threading.main_thread()
        return run

    def _pack_calls(self, calls: object, ids: object) -> list[Call]:
        if self._id:
            raise InvalidConfigError(
                "using(id=...) names one run: pass start_many(calls, ids=[...]) an id for each call"
            )
        function = self._function
        function._check_not_replaced()
        pack = partial(function._pack_arguments, named={}, extra=self._extra)
        return pack_calls(function.name, calls, ids, pack)

    def _start_children(self, attempt: Attempt, calls: list[Call]) -> list[int]:
        if (starts := task_starts.get()) is not None and starts.is_active:
            # A task's retry may have other calls, so each child is identified by its arguments.
            return [
                replace(self, _id=id)._start_child(attempt, digest, data)
                for id, digest, data in calls
            ]
        numbers: list[int] = []
        # Steps are cut by count alone, because the size of a call may differ in a replay.
        for first in range(0, len(calls), MAX_STARTS):
            group = calls[first : first + MAX_STARTS]
            digest = digest_value([call[:2] for call in group])
            send = partial(self._send_children, group, attempt.run.number)
            work = partial(_send_with_step_key, send)
            started = attempt.step(f"start_many {self._function.name}", work, (digest,))
            if len(started) != len(group):
                raise attempt.refuse(
                    StepError(
                        f"start_many() was recorded with {len(started)} calls, but the replay has"
                        f" {len(group)}. Get the list of calls from a step"
                    )
                )
            numbers += started
        return numbers

    def _send_children(self, calls: list[Call], parent: int, prefix: str) -> list[int]:
        named = [call._replace(id=call.id or f"{prefix}-{at}") for at, call in enumerate(calls)]
        return self._send_many(named, parent)

    def _send_many(self, calls: list[Call], parent: int) -> list[int]:
        parts = self._function._parts
        numbers: list[int] = []
        with reporting_progress(calls, numbers):
            if calls and (parts.recently_had_version_4() or parts.has_version_4()):
                for batch in split_calls(calls):
                    result = parts.apply_run_command(self._bulk_command(batch, parent))
                    numbers += self._read_bulk_result(batch, result)
            else:
                for id, digest, data in calls:
                    numbers.append(replace(self, _id=id)._send(digest, data, parent, id))
        return numbers

    def _options(self, parent: int) -> tuple[int, int, int, int]:
        remember = nanoseconds(self._function._remember)
        return nanoseconds(self._delay), self._priority, remember, parent

    def _bulk_command(self, calls: list[Call], parent: int) -> StartRuns:
        rows = [(id, digest if id else b"", data) for id, digest, data in calls]
        return StartRuns(self._function.name, rows, *self._options(parent))

    def _read_bulk_result(self, calls: list[Call], result: Sequence[list[int]]) -> list[int]:
        numbers, positions = result
        if not numbers:
            raise id_conflict(self._function.name, calls[positions[0]].id)
        if positions:
            self._warn_of_failed_run(calls[positions[0]].id, numbers[positions[0]])
        return numbers

    def _start_child(self, attempt: Attempt, digest: bytes, data: bytes) -> int:
        name = f"start {self._function.name}"
        send = partial(self._send, digest, data, attempt.run.number)
        if (starts := task_starts.get()) is not None and starts.is_active:
            return starts.start(name, digest, self._id, send)
        work = partial(send, self._id) if self._id else partial(_send_with_step_key, send)
        return int(attempt.step(name, work, (digest, self._id)))

    def _send(self, digest: bytes, data: bytes, parent: int, key: str) -> int:
        function, sent_at = self._function, calendar_time()
        number = function._parts.apply_run_command(
            StartRun(function.name, key, digest, data, *self._options(parent))
        )
        if not number:
            raise id_conflict(function.name, key)
        # A run's number is the time of its start, so a new run needs no query.
        if self._id and (number / 1e6 < sent_at or frozen_time_ns() is not None):
            self._warn_if_failed(number)
        return number

    def _warn_if_failed(self, number: int) -> None:
        function = self._function
        with suppress(RaftError, TimeoutError):  # the start itself has succeeded
            packed = function._parts.query_runs("result", number, is_consistent=False)
            if packed and isinstance(decode_result(packed), Raised):
                self._warn_of_failed_run(self._id, number)

    def _warn_of_failed_run(self, id: str, number: int) -> None:
        _log.warning(
            "start() executes nothing, because the run with this id was cancelled or has"
            " failed. Resume it with repeat(), or use another id function=%s id=%r run=%d",
            *(self._function.name, id, number),
        )


def _send_with_step_key(send: Callable[[str], T]) -> T:
    context = cast(ExecutionContext, current_context.get())
    try:
        return send(context.key_prefix)
    except OperationIDError as error:
        error.add_note(
            "The id is the key of the step that starts this child. If the parent was rewound or"
            " started again, delete its earlier child with free_id=True, and repeat the parent"
        )
        raise
