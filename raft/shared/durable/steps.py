"""The API used inside a durable function: steps, waits, messages and `changed`."""

import inspect
import sys
from collections.abc import Callable, Coroutine
from datetime import timedelta
from functools import partial
from typing import Any, Protocol, cast, overload

from raft.logs import get_logger
from raft.shared.client.conversions import string_value
from raft.shared.client.validation import Value, check_count, check_delay, check_seconds
from raft.shared.durable.checks.stray_calls import (
    check_direct_call,
    check_key_in_fork,
    is_collecting_garbage,
    report_stray_call,
)
from raft.shared.durable.context import CurrentRun, ExecutionContext, current_context
from raft.shared.durable.replay.frames import caller_location
from raft.shared.durable.replay.retries import FinalErrors, StepOptions
from raft.shared.durable.results import StepError
from raft.shared.durable.worker.async_steps import run_async_step
from raft.types import check_name

_log = get_logger(__name__)


ANSWER_SIGNAL_PREFIX = "answer "  # prefix of the names of signals sent with `Run.answer`


class StepCaller(Protocol):
    """The type of `step.using(...)`. It returns the result of a plain or an async function."""

    @overload
    def __call__[**P, T](
        self, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **named: P.kwargs
    ) -> T: ...
    @overload
    def __call__[**P, T](
        self, function: Callable[P, T], /, *args: P.args, **named: P.kwargs
    ) -> T: ...


class Step(StepCaller, Protocol):
    """The type of `step`."""

    def using(
        self,
        *,
        tries: int | None = None,
        pause: float | timedelta | None = None,
        final: FinalErrors = (),
        timeout: float | timedelta | None = None,
    ) -> StepCaller:
        """Return a `step` that is retried before the function sees its error."""


def _using(
    *,
    tries: int | None = None,
    pause: float | timedelta | None = None,
    final: FinalErrors = (),
    timeout: float | timedelta | None = None,
) -> StepCaller:
    """Return a `step` that is retried before the function sees its error.

    Use it as in `step.using(tries=10, final=Declined)(charge, order)`. All tries have the same step
    key. If the function does not catch the error of the last try, the run fails. Neither `final`
    nor `timeout` applies to `SystemExit` or `CancelledError`.

    After a crash in the step's last try, the step raises a `StepError` that you may catch, if the
    function itself has tries left.

    Args:
        tries: the maximum number of tries, including crashes; the function's `tries` by default.
        pause: seconds before the first retry; the durable function's `pause` by default.
        final: errors that are not retried: a class, a tuple of classes, or a predicate.
        timeout: seconds after which a try raises `TimeoutError`. Only for an `async def` step.
    """
    options = StepOptions(
        None if tries is None else check_count("tries", tries, 1),
        None if pause is None else check_delay("pause", pause),
        final,
        None if timeout is None else check_seconds("timeout", timeout),
    )

    def step(function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        return _run_step(function, args, named, options)

    return step


def _add_using(function: Callable[..., Any]) -> Step:
    vars(function)["using"] = _using
    return cast(Step, function)


@_add_using
def step(function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    """Call a function, and record its result. A recorded step never runs again.

    The result must be plain data, in which a tuple comes back as a list, or a dataclass or Pydantic
    model that the function's return annotation names. If the process dies before the result is
    recorded, the step runs again with the same `step_key()`. The function may be an `async def`.
    To give one step its own retries, use `step.using`.

    Do not hold a `threading.Lock` across an `await` in an async step. For an event loop of its own,
    call `asyncio.run` in a plain step. A `with` block that may swallow a step's error counts as an
    `except`. In a forked process, `step` raises `StepError`.

    `step` also raises it on another thread, and if it gets an iterator that a recorded step has
    read, because in a replay that iterator is at its first item again. Context variables that the
    function sets are visible in its steps, but never in another run.

    A replay repeats a step's changes to its arguments. Each step may record 128 KiB of changes, in
    which a single value may take up to 64 KiB. For changes beyond these sizes, each run has a
    further 1 MiB in all.

    Pydantic models need version 2.10 or later. Import an annotated class at run time, and not only
    under `TYPE_CHECKING`. An annotated result keeps its enums, time zones, paths and durations. A
    value that would come back changed, such as a `SecretStr`, is refused.
    """
    return _run_step(function, args, named, None)


def _run_step(function: Any, args: Any, named: Any, options: StepOptions | None) -> Any:
    timeout = options.timeout if options else None
    try:
        name = _check_step_function(function, timeout)
    except StepError as error:
        if (context := current_context.get()) is not None:
            context.refuse(error)
        raise
    work = partial(_call, function, args, named, timeout)
    context = _require_context("step")
    if context.function_name:
        check_direct_call(context.function_name)
    return context.step(name, work, args, named, function=function, options=options)


def _check_step_function(function: object, timeout: float | None) -> str:
    """Return the name of a step, or raise `StepError` if `function` cannot be one."""
    if not callable(function):
        raise StepError(
            f"step() takes a function, not its result ({type(function).__name__}): write"
            " step(charge, order) in place of step(charge(order))"
        )
    name = recorded_name(function)
    if timeout is not None and not (_is_async(function) or _is_mock(function)):
        raise StepError(
            f"timeout= needs an async def, but {name} is a plain function, and Python cannot end a"
            " thread. Pass the timeout to the client library that the step calls"
        )
    return name


def _is_async(function: Callable[..., Any]) -> bool:
    while isinstance(function, partial):
        function = function.func
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))


def _is_mock(value: object) -> bool:
    mock = sys.modules.get("unittest.mock")
    return mock is not None and issubclass(type(value), mock.NonCallableMock)


def _call(function: Callable[..., Any], args: Any, named: Any, timeout: float | None) -> Any:
    result = function(*args, **named)
    if inspect.iscoroutine(result):
        result = run_async_step(result, timeout)
    # A mock without a `return_value` returns another mock, which could not be recorded.
    is_default = _is_mock(result) and result._mock_new_name == "()"
    return None if is_default else result


def recorded_name(function: Callable[..., Any]) -> str:
    """Return the name under which a function is recorded. Raise `StepError` if it has none."""
    while isinstance(function, partial):
        function = function.func
    name = getattr(function, "__name__", "")
    if not name and _is_mock(function):  # `mock.patch` names a mock after what it replaces
        name = str(vars(function).get("_mock_name")).rpartition(".")[2]
        return name if name.isidentifier() and name != "None" else "mock"
    if not isinstance(name, str) or not name.isidentifier():
        raise StepError(
            f"{function!r:.100} has no name, but steps and durable functions are recorded by"
            " name: define it with def"
        )
    return name


def _require_context(function_name: str) -> ExecutionContext:
    if is_collecting_garbage():
        raise StepError(
            f"{function_name}() was called by the garbage collector, for a generator or object that"
            " a run has left behind, and was not executed. Close generators with"
            " `with contextlib.closing(...)`"
        )
    if (context := current_context.get()) is None:
        error = StepError(
            f"{function_name}() was called outside a durable function. Mark the function with"
            " @shared.durable. Threads that a durable function starts cannot call"
            f" {function_name}(): start them inside a step"
        )
        report_stray_call(error)
        raise error
    return context


def step_key() -> str:
    """Return the current step's idempotency key, which is the same for each try.

    The key is built from the run, the step's name and the number of earlier calls with that name.
    For the key of a nested step, use `f"{step_key()}-{item_id}"`.
    """
    context = current_context.get()
    if context is None or not context.is_step:
        raise StepError(
            "step_key() was called outside a step. Call it inside the function that you give to"
            " step(), as in step(charge, order). A thread that the step starts has no key, so read"
            " the key first, and pass it to the thread"
        )
    if context.is_forked:
        check_key_in_fork(context)
    is_counted = context.has_counted_key and context.key_prefix.endswith("-1")
    if is_counted and context.is_new_warning("counted key", caller_location()):
        _log.warning(
            "a retried step has inner steps, whose keys count the calls. If this try skips finished"
            " items, the others get their keys. Add the item's id to the outer step's key instead"
            " key=%s",
            context.key_prefix,
        )
    if context.has_reused_key and context.is_new_warning("reused key", caller_location()):
        _log.warning(
            "before the run was rewound, this step key belonged to a call with other arguments, so"
            " a service may drop this call. Use the item's id as its idempotency key key=%s",
            context.key_prefix,
        )
    return context.key_prefix


def current_run() -> CurrentRun | None:
    """Return the run, step and try that the calling code belongs to, or None outside a run.

    Use it for logs and metrics. The try and `is_replaying` differ between replays, so they must not
    decide which steps a function calls. A thread that a step starts is outside the run.
    """
    context = current_context.get()
    return None if context is None else context.current_run()


def refuse_reused_key(deed: str, advice: str) -> None:
    """Raise `StepError` if the current step's key belonged to another call before a rewind."""
    if (context := current_context.get()) is not None and context.has_reused_key:
        message = f"before the run was rewound, it {deed} at this place. {advice}"
        raise context.refuse(StepError(message))


def sleep(seconds: float | timedelta) -> None:
    """Suspend the durable function for `seconds`, without occupying a thread.

    A sleep that is over ignores `seconds`, so you may compute them from the current time.
    """
    _require_context("sleep").wait("sleep", seconds)


def wait_for(name: str, timeout: float | timedelta | None = None) -> Value:
    """Suspend the durable function until `Run.answer` is called with `name`.

    Returns the answer's value, or None if `timeout` seconds pass first. Each later call returns the
    same answer at once. To wait for a new value each time, use `receive`.

    An answer must be plain data, and so must a message.
    """
    check_name("the name of an answer", name)
    context = _require_context("wait_for")
    packed = context.wait(f"wait_for {name}", timeout, ANSWER_SIGNAL_PREFIX + name)
    if packed is None:
        return None
    answer = context.decode(packed)
    context.note_answer(name, answer)
    return answer


def receive(name: str, timeout: float | timedelta | None = None) -> Value:
    """Suspend the durable function until it has an unread message from `Run.send` with `name`.

    Returns each message once, in the order in which they were sent. Returns None if `timeout`
    seconds pass first.
    """
    check_name("the name of a message", name)
    context = _require_context("receive")
    packed = context.receive(string_value(name), timeout)
    return None if packed is None else context.decode(packed)


def changed(name: str) -> bool:
    """Return True if this run should take the new code of the change called `name`.

    Returns False in a run that had already recorded something beyond this place, or is retrying a
    step there. If a worker has died in the step after this call, the run takes the new code, with a
    warning. A run decides once for each name. When the old runs have ended, you can delete the
    call.
    """
    check_name("the name of a change", name)
    return _require_context("changed").changed(name)
