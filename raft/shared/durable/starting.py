"""Starts the runs of a durable function."""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice, zip_longest
from typing import TYPE_CHECKING, Any, Protocol, cast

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
from raft.shared.durable.handles import Run
from raft.shared.durable.replay.execution import Attempt
from raft.shared.durable.results import StepError
from raft.shared.durable.task_starts import task_starts
from raft.shared.durable.values.fingerprints import StepCall
from raft.shared.fsm.commands import StartRun, StartRuns
from raft.shared.fsm.run_commands import MAX_STARTS

_log = get_logger(__name__)


_REPLACE_ADVICE = "replace=True needs a key, which says what to replace: write using(key=...)"


class StartableFunction(Protocol):
    """The part of a durable function's interface that `Starter` uses."""

    _function: Callable[..., Any]
    name: str
    _connection: SharedConnection
    _remember: float

    def _check_not_replaced(self) -> None: ...
    def _pack_arguments(
        self, args: Any, named: Any, extra: Mapping[str, Any] | None = None
    ) -> tuple[bytes, bytes]: ...


class ChainingAdvice:
    """Says what to write in place of a second `using`, or of an `aio` in the wrong place."""

    __slots__ = ()

    if not TYPE_CHECKING:  # a type checker should still report these attributes

        def __getattr__(self, name: str) -> Any:
            if name not in ("using", "aio"):
                return object.__getattribute__(self, name)
            raise AttributeError(
                f".{name} cannot follow here. Pass all options to one using(), as in function."
                "using(id=..., delay=...).start(), or await function.aio.using(...).start()"
            )


@dataclass(frozen=True, slots=True)
class Starter[**P, T](ChainingAdvice):
    """A durable function together with options for starting it. Returned by `Function.using`."""

    _function: StartableFunction
    _id: str
    _delay: float
    _priority: int
    _extra: Mapping[str, Any] | None = None  # stored beside the arguments, for an integration
    _key: str = ""
    _replaces: bool = False

    def start(self, *args: P.args, **named: P.kwargs) -> Run[T]:
        """Start a run, or return the existing run if the id has already been used.

        Inside a durable function, the start is recorded as a step. Logs a warning if the existing
        run has failed or was cancelled, because nothing will execute it.

        Raises:
            OperationIDError: the existing run has different arguments.
            InvalidConfigError: another function with the same name has replaced this one.
        """
        return self._start_packed(
            self._pack_call(args, named), (self._function._function, args, named)
        )

    def _pack_call(self, args: Any, named: Any) -> Call:
        self._function._check_not_replaced()
        data, digest = self._function._pack_arguments(args, named, self._extra)
        if self._replaces and not self._key:
            raise InvalidConfigError(_REPLACE_ADVICE)
        return Call(self._id, digest, data, self._key)

    def _start_packed(self, call: Call, compared: StepCall | None = None) -> Run[T]:
        if isinstance(context := current_context.get(), Attempt):
            number = self._start_child(context, call, compared)
            if number == context.run.number:
                _log.warning(
                    "start() executes nothing, because the run has passed its own id. Give the next"
                    " run another id, or none function=%s id=%r run=%d",
                    *(self._function.name, self._id, number),
                )
        else:
            number = self._send(call, 0, self._id)
        return self._handle(number, self._id)

    def start_many(
        self,
        calls: Iterable[tuple[Any, ...]],
        ids: Iterable[str | int] | None = None,
        *,
        keys: Iterable[str | int] | None = None,
    ) -> list[Run[T]]:
        """Start a run for each tuple of arguments, and return the runs in the same order.

        All calls are checked before any is sent. Up to 1,000 calls share a write, and a write
        starts all of its runs or none. With an id for each call, it is safe to retry after any
        error. Inside a durable function, each 1,000 calls are recorded as one step. `keys` gives
        each call a key of its own.

        Raises:
            OperationIDError: an id was already used with other arguments.
            OutcomeUnknownError: some of the runs may have started.
        """
        return self._start_all(*self._pack_calls(calls, ids, keys))

    def _start_all(self, packed: list[Call], compared: StepCall) -> list[Run[T]]:
        if isinstance(context := current_context.get(), Attempt):
            numbers = self._start_children(context, packed, compared)
        else:
            numbers = self._send_many(packed, 0)
        return [self._handle(number, call.id) for number, call in zip(numbers, packed, strict=True)]

    def _handle(self, number: int, id: str) -> Run[T]:
        run: Run[T] = Run(self._function._connection, number, function=self._function.name, id=id)
        if not id and current_context.get() is None:
            run._is_unrecorded = threading.current_thread() is not threading.main_thread()
        return run

    def _pack_calls(self, calls: object, ids: object, keys: object) -> tuple[list[Call], StepCall]:
        """Return the encoded calls, and the part of them that a replay must repeat."""
        if self._id:
            raise InvalidConfigError(
                "using(id=...) names one run: pass start_many(calls, ids=[...]) an id for each call"
            )
        if self._key and keys is not None:
            raise InvalidConfigError("pass either using(key=...) for all calls, or keys=[...]")
        if self._replaces and not self._key and keys is None:
            raise InvalidConfigError(_REPLACE_ADVICE)
        function = self._function
        function._check_not_replaced()
        rows: list[tuple[Any, ...]] = []

        def pack(args: tuple[Any, ...]) -> tuple[bytes, bytes]:
            rows.append(args)
            return function._pack_arguments(args, {}, self._extra)

        packed = pack_calls(function.name, calls, ids, keys, pack)
        if self._key:
            packed = [call._replace(key=self._key) for call in packed]
        if ids is not None:  # an id finds its run even if the arguments differ in a replay
            return packed, (None, (), {"ids": sorted(call.id for call in packed)})
        # Each parameter is compared as the list of its values, so that the calls may gain one.
        return packed, (function._function, list(map(list, zip_longest(*rows))), None)

    def _start_children(self, attempt: Attempt, calls: list[Call], compared: StepCall) -> list[int]:
        if (starts := task_starts.get()) is not None and starts.is_active:
            # A task's retry may have other calls, so each child is identified by its arguments.
            return [self._start_child(attempt, call) for call in calls]
        digest = digest_value(sorted(digest_value([call.id, call.identity()]) for call in calls))
        names = [digest_value([call.id, b"" if call.id else call.identity()]) for call in calls]
        numbers: dict[int, int] = {}  # of the runs, by the position of their call
        while pending := {at: name for at, name in enumerate(names) if at not in numbers}:
            # Steps are cut by count alone, because the size of a call may differ in a replay.
            group = [(calls[at], names[at]) for at in islice(pending, MAX_STARTS)]
            work = partial(
                _send_with_step_key, partial(self._send_children, group, attempt.run.number)
            )
            name = f"start_many {self._function.name}"
            started = attempt.step(name, work, (digest,), compared=None if numbers else compared)
            if len(started) != len(group):
                raise attempt.refuse(
                    StepError(
                        f"start_many() was recorded with {len(started)} calls, but the replay has"
                        f" {len(group)}. Get the list of calls from a step"
                    )
                )
            numbers |= _match_calls(pending, started)
        return [numbers[at] for at in range(len(calls))]

    def _send_children(
        self, group: list[tuple[Call, bytes]], parent: int, prefix: str
    ) -> list[tuple[int, bytes]]:
        calls, names = zip(*group, strict=True)
        named = [call.with_default_id(f"{prefix}-{at}") for at, call in enumerate(calls)]
        return list(zip(self._send_many(named, parent), names, strict=True))

    def _send_many(self, calls: list[Call], parent: int) -> list[int]:
        connection = self._function._connection
        numbers: list[int] = []
        with reporting_progress(calls, numbers):
            for batch in split_calls(calls) if calls else ():
                connection.require_version_4()
                result = connection.apply_run_command(self._bulk_command(batch, parent))
                numbers += self._read_bulk_result(batch, result)
        return numbers

    def _options(self, parent: int) -> tuple[int, int, int, int]:
        remember = nanoseconds(self._function._remember)
        return nanoseconds(self._delay), self._priority, remember, parent

    def _bulk_command(self, calls: list[Call], parent: int) -> StartRuns:
        rows = [(id, digest if id else b"", data, key) for id, digest, data, key in calls]
        return StartRuns(self._function.name, rows, *self._options(parent), self._replaces)

    def _read_bulk_result(self, calls: list[Call], result: Sequence[list[int]]) -> list[int]:
        numbers, positions = result
        if not numbers:
            raise id_conflict(self._function.name, calls[positions[0]].id)
        if positions:
            self._warn_of_failed_run(calls[positions[0]].id, numbers[positions[0]])
        return numbers

    def _start_child(self, attempt: Attempt, call: Call, compared: StepCall | None = None) -> int:
        name, digest = f"start {self._function.name}", call.identity()
        send = partial(self._send, call, attempt.run.number)
        if (starts := task_starts.get()) is not None and starts.is_active:
            return starts.start(name, digest, call.id, send, may_replace=self._replaces)
        work = partial(send, call.id) if call.id else partial(_send_with_step_key, send)
        if call.id:  # it finds its run even if the arguments differ in a replay
            compared = None, (), {"id": call.id}
        return int(attempt.step(name, work, (digest, call.id), compared=compared))

    def _send(self, call: Call, parent: int, id: str) -> int:
        """Start one run. `id` is that of the call, or for a child one that the library has made."""
        if call.key:
            return self._send_many([call.with_default_id(id)], parent)[0]
        function, sent_at = self._function, calendar_time()
        number = function._connection.apply_run_command(
            StartRun(function.name, id, call.digest, call.data, *self._options(parent))
        )
        if not number:
            raise id_conflict(function.name, id)
        # A run's number is the time of its start, so a new run needs no query.
        if call.id and (number / 1e6 < sent_at or frozen_time_ns() is not None):
            self._warn_if_failed(id, number)
        return number

    def _warn_if_failed(self, id: str, number: int) -> None:
        function = self._function
        with suppress(RaftError, TimeoutError):  # the start itself has succeeded
            packed = function._connection.query_runs("result", number, is_consistent=False)
            if packed and isinstance(decode_result(packed), Raised):
                self._warn_of_failed_run(id, number)

    def _warn_of_failed_run(self, id: str, number: int) -> None:
        _log.warning(
            "start() executes nothing, because the run with this id was cancelled or has"
            " failed. Resume it with repeat(), or use another id function=%s id=%r run=%d",
            *(self._function.name, id, number),
        )


def _match_calls(pending: dict[int, bytes], started: list[tuple[int, bytes]]) -> dict[int, int]:
    """Give each started run to its own call, even if a replay has the calls in another order.

    `pending` has the names of the calls without a run, by position. A run whose call does not
    recur, as when a dataclass has gained a field, goes to the first of the remaining calls.
    """
    positions: dict[bytes, list[int]] = {}
    for position, name in reversed(pending.items()):
        positions.setdefault(name, []).append(position)
    numbers, unmatched = {}, []
    for number, name in started:
        if positions.get(name):
            numbers[positions[name].pop()] = number
        else:
            unmatched.append(number)
    remaining = [position for position in pending if position not in numbers]
    return numbers | dict(zip(remaining, unmatched, strict=False))


def _send_with_step_key[T](send: Callable[[str], T]) -> T:
    context = cast(ExecutionContext, current_context.get())
    try:
        return send(context.key_prefix)
    except OperationIDError as error:
        error.add_note(
            "The id is the key of the step that starts this child, so each try must make the same"
            " calls, with the same keys, in the same order. Sort what comes from a set, and get"
            " changing values, such as the time, in a step. If the parent was rewound or started"
            " again and needs another child, delete its earlier child with free_id=True, and repeat"
            " the parent"
        )
        raise
