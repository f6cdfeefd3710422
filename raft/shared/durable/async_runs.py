"""Starts and follows runs from asyncio tasks. `Function.aio` is the entry point.

Short calls execute the blocking methods on the connection's `CallPool`, and waits for results share
its `ResultPoller`. So the number of threads does not depend on the number of tasks. Arguments are
encoded on the event loop, because other tasks may change them once the calling task is suspended.
"""

from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Any, Protocol

from raft.shared.client.async_bridge import CallPool
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import Value, check_delay
from raft.shared.durable.blocking import waiting_for_run
from raft.shared.durable.context import current_context
from raft.shared.durable.handles import Run, RunInfo
from raft.shared.durable.replay.execution import Attempt
from raft.shared.durable.result_poller import ResultPoller
from raft.shared.durable.starting import ChainingAdvice, Starter
from raft.shared.fsm.commands import OMITTED, Omitted


async def _call[T](connection: SharedConnection, work: Callable[[], T]) -> T:
    if isinstance(current_context.get(), Attempt):
        return work()  # a durable function must record its calls in the order of its code
    return await connection.per_process(CallPool, CallPool).call(work, connection.timeout)


async def wait_for_result[T](run: Run[T], timeout: float | None) -> T:
    """Wait for a run's result without a thread of its own. The wait is not recorded."""
    seconds = inf if timeout is None else check_delay("timeout", timeout)
    poller = run._connection.per_process(ResultPoller, partial(ResultPoller, run._connection))
    with waiting_for_run(run.number):
        packed = await poller.wait(run.number, seconds)
    return run._unpack_outcome(packed)


class AsyncRun[T]:
    """A `Run` whose methods are awaited. Cancelling a task does not undo a write."""

    def __init__(self, run: Run[T]) -> None:
        self._run = run
        self.number = run.number

    def __repr__(self) -> str:
        return f"<AsyncRun {self.number}>"

    async def result(self, timeout: float | None = None) -> T:
        """Wait for the result, as `Run.result` does. Cancelling the task ends only the wait.

        In a durable function, this does not suspend the run, because that would defeat the timeouts
        and races of asyncio.
        """
        return await wait_for_result(self._run, timeout)

    async def look(self) -> RunInfo:
        """Return the run's status. See `Run.look`."""
        return await _call(self._run._connection, self._run.look)

    async def answer(self, name: str, value: Value = True) -> bool:
        """Answer the run's `wait_for(name)`. See `Run.answer`."""
        return await _call(self._run._connection, self._run._prepare_answer(name, value))

    async def send(self, name: str, value: Value = True, *, id: str | int = "") -> bool:
        """Add a message for the run's `receive(name)`. See `Run.send`."""
        return await _call(self._run._connection, self._run._prepare_send(name, value, id))

    async def cancel(self, *, cleanup: bool = False) -> bool:
        """Cancel the run. See `Run.cancel`."""
        return await _call(self._run._connection, partial(self._run.cancel, cleanup=cleanup))

    async def delete(self, *, free_id: bool = False) -> bool:
        """Delete a run that has ended. See `Run.delete`."""
        return await _call(self._run._connection, partial(self._run.delete, free_id=free_id))

    async def repeat(self, after: int | str | None = None) -> bool:
        """Resume a run that has failed. See `Run.repeat`."""
        return await _call(self._run._connection, partial(self._run.repeat, after))


class AsyncStarter[**P, T](ChainingAdvice):
    """Starts runs from a coroutine. If the task is cancelled, the run may still start."""

    def __init__(self, starter: Starter[P, T]) -> None:
        self._starter = starter
        self._connection = starter._function._connection

    async def start(self, /, *args: P.args, **named: P.kwargs) -> AsyncRun[T]:
        """Start a run. See `Function.start`."""
        call = self._starter._pack_call(args, named)
        return AsyncRun(await _call(self._connection, partial(self._starter._start_packed, call)))

    async def start_many(
        self,
        calls: Iterable[tuple[Any, ...]],
        ids: Iterable[str | int] | None = None,
        *,
        keys: Iterable[str | int] | None = None,
    ) -> list[AsyncRun[T]]:
        """Start a run for each tuple of arguments. See `Function.start_many`."""
        packed, compared = self._starter._pack_calls(calls, ids, keys)
        runs = await _call(self._connection, partial(self._starter._start_all, packed, compared))
        return [AsyncRun(run) for run in runs]


class _BlockingFunction[**P, T](Protocol):
    """The part of `Function` that `AsyncFunction` uses."""

    def using(
        self,
        *,
        id: str | int = ...,
        delay: float = ...,
        priority: int = ...,
        key: str | int | Omitted = ...,
        replace: bool = ...,
    ) -> Starter[P, T]: ...
    def run(self, id: str | int) -> Run[T]: ...


class AsyncFunction[**P, T](AsyncStarter[P, T]):
    """The awaitable methods of a durable function. Returned by `Function.aio`.

    These calls share a few threads, so use `start_many` for a burst. A cancelled `start` may still
    start its run.
    """

    def __init__(self, function: _BlockingFunction[P, T]) -> None:
        super().__init__(function.using())
        self._function = function

    def using(
        self,
        *,
        id: str | int = "",
        delay: float = 0.0,
        priority: int = 0,
        key: str | int | Omitted = OMITTED,
        replace: bool = False,
    ) -> AsyncStarter[P, T]:
        """Return an object whose `start` and `start_many` use the options of `Function.using`."""
        return AsyncStarter(
            self._function.using(id=id, delay=delay, priority=priority, key=key, replace=replace)
        )

    async def run(self, id: str | int) -> AsyncRun[T]:
        """Return the run that was started with `id`, or raise `RunNotFoundError`."""
        return AsyncRun(await _call(self._connection, partial(self._function.run, id)))
