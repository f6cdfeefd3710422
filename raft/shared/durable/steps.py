"""What a durable function calls: `step`, `sleep`, `wait_for` and `step_key`."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, ParamSpec, TypeVar, overload

from raft.shared.client.validation import Value, check_delay
from raft.shared.durable.results import StepError, open_result, pack_result
from raft.types import check_name

P = ParamSpec("P")
T = TypeVar("T")

ANSWER = "answer "  # begins the names of answers from outside


class Place:
    """Where code runs, and nothing is recorded: in a direct call, or inside a step."""

    def __init__(self, prefix: str = "", *, is_step: bool = False) -> None:
        self.prefix = prefix or f"local-{os.urandom(8).hex()}"  # of the keys of its steps
        self.is_step = is_step
        self._times: Counter[str] = Counter()

    def next_key(self, name: str) -> str:
        """Return the key of a step. It stays the same if new code puts other steps before."""
        self._times[name] += 1
        return f"{self.prefix}-{name}-{self._times[name]}"

    def step(self, name: str, work: Callable[[], Any]) -> Any:
        """Do a step. A direct call gets its result as a worker would."""
        with entered(Place(self.next_key(name), is_step=True)):
            value = work()
        return value if self.is_step else open_result(pack_step(name, value))

    def wait(self, alarm: str, seconds: float | None, awaits: str = "") -> bytes | None:
        """Return an answer; None if the time is over before, which is a step named `alarm`."""
        called = alarm.partition(" ")[0]
        if self.is_step:
            raise StepError(
                f"{called}() cannot be used inside a step, which would run again afterwards. Call"
                " it between two steps; time.sleep() waits inside a step"
            )
        raise StepError(
            f"{called}() needs a worker, and the function was called directly: use its start(),"
            " or replace the call in your test"
        )


here: ContextVar[Place | None] = ContextVar("raft.shared place", default=None)


@contextmanager
def entered(place: Place) -> Iterator[None]:
    """Have code run at a place."""
    before = here.set(place)
    try:
        yield
    finally:
        here.reset(before)


def pack_step(name: str, value: Value) -> bytes:
    """Return the result of a step or a function as it is recorded."""
    try:
        return pack_result(f"the result of {name}", value)
    except ValueError as error:
        raise StepError(str(error)) from None  # a retry would act again, and fail again


def _place(called: str) -> Place:
    if (place := here.get()) is None:
        raise StepError(
            f"{called}() was called outside a durable function. Mark the function with"
            " @shared.durable. Threads that it starts have no steps: start them inside a step"
        )
    return place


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
    return _place("step").step(name_of(function), partial(_call, function, args, named))


def _call(function: Callable[..., Any], args: Any, named: Any) -> Any:
    result = function(*args, **named)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def name_of(function: Callable[..., Any]) -> str:
    """Return the name by which the log knows a function."""
    while isinstance(function, partial):
        function = function.func
    name = getattr(function, "__name__", "")
    if not isinstance(name, str) or not name.isidentifier():
        raise StepError(
            f"{function!r:.100} has no name, and the log knows functions by their names: write it"
            " with def"
        )
    return name


def step_key() -> str:
    """Return the current step's idempotency key, which is unique and the same for each try."""
    place = here.get()
    if place is None or not place.is_step:
        raise StepError(
            "step_key() was called outside a step. Call it inside the function that you give to"
            " step(), as in step(charge, order)"
        )
    return place.prefix


def sleep(seconds: float) -> None:
    """Resume the function after this many seconds. No thread waits meanwhile."""
    _place("sleep").wait("sleep", check_delay("the time to sleep", seconds))


def wait_for(name: str, timeout: float | None = None) -> Value:
    """Wait for `Run.answer` with this name, and return its value; None after `timeout` seconds."""
    check_name("the name of an answer", name)
    seconds = None if timeout is None else check_delay("timeout", timeout)
    packed = _place("wait_for").wait(f"wait_for {name}", seconds, ANSWER + name)
    return None if packed is None else open_result(packed)
