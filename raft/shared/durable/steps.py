"""The API used inside a durable function: `step`, `sleep`, `wait_for` and `step_key`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, ParamSpec, TypeVar, overload

from raft.shared.client.validation import Value, check_delay
from raft.shared.durable.context import ExecutionContext, current_context
from raft.shared.durable.execution import Attempt
from raft.shared.durable.results import StepError, unpack_result
from raft.types import check_name

P = ParamSpec("P")
T = TypeVar("T")

ANSWER_SIGNAL_PREFIX = "answer "  # prefix of the names of signals sent with `Run.answer`


def _require_context(function_name: str) -> ExecutionContext:
    if (context := current_context.get()) is None:
        raise StepError(
            f"{function_name}() was called outside a durable function. Mark the function with"
            " @shared.durable. Threads that a durable function starts cannot call"
            f" {function_name}(): start them inside a step"
        )
    return context


@overload
def step(
    function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **named: P.kwargs
) -> T: ...
@overload
def step(function: Callable[P, T], /, *args: P.args, **named: P.kwargs) -> T: ...
def step(function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Call a function, and record its result. A recorded step never runs again.

    The result must be plain data, and a tuple comes back as a list. If the process dies before the
    result is recorded, the step runs again with the same `step_key()`. The function may be an
    `async def`.
    """
    if not callable(function):
        raise StepError(
            f"step() takes a function, not its result ({type(function).__name__}): write"
            " step(charge, order) in place of step(charge(order))"
        )
    place, name, work = (
        _require_context("step"),
        recorded_name(function),
        partial(_call, function, args, named),
    )
    if isinstance(place, Attempt):
        return place.step(name, work)
    return place.call_unrecorded(name, work)


def _call(function: Callable[..., Any], args: Any, named: Any) -> Any:
    result = function(*args, **named)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def recorded_name(function: Callable[..., Any]) -> str:
    """Return the name under which a function is recorded. Raise `StepError` if it has none."""
    while isinstance(function, partial):
        function = function.func
    name = getattr(function, "__name__", "")
    if not isinstance(name, str) or not name.isidentifier():
        raise StepError(
            f"{function!r:.100} has no name, but steps and durable functions are recorded by"
            " name: define it with def"
        )
    return name


def step_key() -> str:
    """Return the current step's idempotency key, which is unique and the same for each try."""
    context = current_context.get()
    if context is None or not context.is_step:
        raise StepError(
            "step_key() was called outside a step. Call it inside the function that you give to"
            " step(), as in step(charge, order)"
        )
    return context.key_prefix


def sleep(seconds: float) -> None:
    """Suspend the durable function for `seconds`, without occupying a thread."""
    _require_context("sleep").wait("sleep", check_delay("the time to sleep", seconds))


def wait_for(name: str, timeout: float | None = None) -> Value:
    """Suspend the durable function until `Run.answer` is called with `name`.

    Returns the answer's value, or None if `timeout` seconds pass first.
    """
    check_name("the name of an answer", name)
    seconds = None if timeout is None else check_delay("timeout", timeout)
    packed = _require_context("wait_for").wait(
        f"wait_for {name}", seconds, ANSWER_SIGNAL_PREFIX + name
    )
    return None if packed is None else unpack_result(packed)
