"""A run of a durable function, as any process follows it."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from typing import Any, Generic, NamedTuple, TypeVar, cast

from raft.encoding.results import Raised, unpack_answer
from raft.encoding.values import load_value
from raft.errors import InvalidConfigError, RaftError, ResultTimeoutError
from raft.runtime import THREADS
from raft.shared.client import async_bridge
from raft.shared.client.connection import Parts
from raft.shared.client.validation import Value, check_count, check_delay, nanoseconds
from raft.shared.durable.context import here
from raft.shared.durable.execution import FAILED_STAYS, Attempt
from raft.shared.durable.results import RunFailedError, RunNotFoundError, pack_error, pack_result
from raft.shared.durable.steps import ANSWER
from raft.shared.fsm.commands import CancelRun, RetryRun, SignalRun
from raft.shared.fsm.run_commands import OF_RUN
from raft.shared.fsm.run_store import READY, RUNNING, STATES, WAITING, RunRecord
from raft.types import check_name

T = TypeVar("T")

_LONGEST_QUESTION = 60.0  # seconds
_CANCELLED = "the run was cancelled"


class StepInfo(NamedTuple):
    """A step that has finished."""

    name: str
    """With its position, as in `2 send`."""
    at: datetime
    result: Value
    """What it has returned, or the exception that the function has caught."""


@dataclass(frozen=True, slots=True)
class RunInfo:
    """What the cluster has of a run. Times are those of the leader's clock."""

    number: int
    function: str
    id: str
    state: str
    """`ready`, `running`, `waiting`, `done` or `failed`."""
    why: str
    """What it waits for, or has failed by, in a line."""
    since: datetime
    started: datetime
    began: datetime | None
    """When its first worker took it."""
    taken: datetime | None
    """When its latest worker did."""
    worker: str
    tries: int
    """Of the step that it is at."""
    priority: int
    args: list[Value]
    named: dict[str, Value]
    steps: list[StepInfo]
    answers: dict[str, Value]
    result: Value
    """What it has returned, or its last exception."""
    error: str
    """The last error, with its traceback."""


def describe_run(run: RunRecord) -> RunInfo:
    """Return a run for people."""
    args, named, *_ = load_value(run.data) if run.data else ([], {})
    answers = {name: value for name, value in run.answers.items() if name.startswith(ANSWER)}
    return RunInfo(
        number=run.number,
        function=run.function,
        id=run.id,
        state=run.state,
        why=_why(run),
        since=_moment(run.version),
        started=_moment(run.number),
        began=_moment(run.began) if run.began else None,
        taken=_moment(run.taken) if run.taken else None,
        worker=run.by,
        tries=run.tries,
        priority=run.priority,
        args=args,
        named=named,
        steps=[
            StepInfo(f"{position} {name}", _moment(version), _show(packed))
            for position, (name, version, packed) in enumerate(run.steps, 1)
        ],
        answers={name.removeprefix(ANSWER): _show(value) for name, value in answers.items()},
        result=_show(run.result),
        error=run.error,
    )


def _why(run: RunRecord) -> str:
    error = run.error.partition("\n")[0]
    if run.state == READY:
        return "waits for a worker"
    if run.state == RUNNING:
        return f"try {run.tries} on {run.by}"
    if run.state != WAITING:
        return error
    if run.awaits or run.alarm:
        return f"waits for {run.awaits}" if run.awaits else "sleeps"
    if not error:
        return "waits for the end of its delay"
    return (
        f"waits after try {run.tries}: {error}" if run.result else f"waits for other code: {error}"
    )


def _moment(version: int) -> datetime:
    return datetime.fromtimestamp(version / 1e6, UTC)


def _show(packed: bytes) -> Value:
    found = unpack_answer(packed) if packed else None
    return found.error if isinstance(found, Raised) else found


def list_runs(parts: Parts, function: str, state: str, most: int) -> list[RunInfo]:
    """Return the runs that changed their state last, without arguments and results."""
    return [describe_run(each) for each in list_records(parts, function, state, most)]


def list_records(parts: Parts, function: str, state: str, most: int) -> list[RunRecord]:
    """Return the same as the state machine has them."""
    if state not in ("", *STATES):
        raise InvalidConfigError(f"state is one of {', '.join(STATES)}, not {state!r:.100}")
    rows = parts.ask_runs("runs", function, state, check_count("most", most, 1))
    return [RunRecord(*row) for row in rows]


class Run(Generic[T]):
    """A run, by its number. `start` and `run` of a function return one."""

    def __init__(self, parts: Parts, number: int) -> None:
        self._parts = parts
        self.number = number

    def __repr__(self) -> str:
        return f"<Run {self.number}>"

    def look(self) -> RunInfo:
        """Return its state, steps and last error; `RunNotFoundError` if it is forgotten."""
        row = self._parts.ask_runs("run", self.number)
        if row is None:
            raise self._not_found()
        return describe_run(RunRecord(*row))

    def _not_found(self) -> RunNotFoundError:
        return RunNotFoundError(
            f"there is no run {self.number}. An ended run is kept for `keep`, a day by default"
        )

    def result(self, timeout: float | None = None) -> T:
        """Wait for the end, and return what the function has returned.

        In a durable function no thread waits meanwhile.

        Raises:
            RunFailedError: it has failed for good, or was cancelled. Its error is the cause.
            RunNotFoundError: it ended so long ago that its result is forgotten.
            ResultTimeoutError: it has not ended within `timeout` seconds, and continues. This is a
                `TimeoutError`.
        """
        seconds = None if timeout is None else check_delay("timeout", timeout)
        if isinstance(attempt := here.get(), Attempt):
            packed = attempt.wait(f"result {self.number}", seconds, f"{OF_RUN}{self.number}")
        else:
            packed = self._wait(THREADS.elapsed() + (inf if seconds is None else seconds))
        if packed is None:
            raise ResultTimeoutError(
                f"run {self.number} has not ended yet: `raft run {self.number}` says what it waits"
                " for. Is a worker running?"
            )
        if not packed:
            raise self._not_found()
        found = unpack_answer(packed)
        if isinstance(found, Raised):
            raise RunFailedError(f"run {self.number} has failed: {found.error!r}") from found.error
        return cast(T, found)

    def _wait(self, until: float) -> bytes | None:
        while True:
            is_over, packed = (
                THREADS.elapsed() >= until,
                self._parts.ask_runs("result", self.number),
            )
            if packed is not None or is_over:
                return cast(bytes | None, packed)
            if async_bridge.runs_loop():
                raise RuntimeError(
                    "the run has not ended, and this thread runs an event loop, which would pause"
                    " until then. Write `await asyncio.to_thread(run.result)`"
                )
            left = max(0.0, min(until - THREADS.elapsed(), _LONGEST_QUESTION))
            if (packed := self._parts.await_answer(left, "end", self.number)) is not None:
                return cast(bytes, packed)

    def answer(self, name: str, value: Value = True) -> bool:
        """Give the run what its `wait_for(name)` returns, now or later.

        False if the run has ended, or has an answer of this name already.
        """
        check_name("the name of an answer", name)
        packed = pack_result("the answer", value)
        return self._parts.do_runs(SignalRun(self.number, ANSWER + name, packed))

    def cancel(self) -> bool:
        """Have the run fail. A step under way ends, and no other begins. False if it has ended."""
        how = pack_error(RaftError(_CANCELLED)), _CANCELLED, nanoseconds(FAILED_STAYS)
        return self._parts.do_runs(CancelRun(self.number, *how))

    def repeat(self, after: int | str | None = None) -> bool:
        """Have a run go on now that has failed, or waits for a retry or for other code.

        It goes on after its last step, or after an earlier one: `2` or `"2 send"`, as `look` shows
        it, and 0 for none. Later steps run again, with their old keys. False if the run executes,
        sleeps, waits for an answer, or is done.
        """
        return self._parts.do_runs(RetryRun(self.number, steps_to_keep=self._position(after)))

    def _position(self, after: Any) -> int | None:
        if after is None:
            return None
        names = ["0", *(each.name for each in self.look().steps)]
        for position, name in enumerate(names):
            if str(after) in (name, str(position)):
                return position
        steps = ", ".join(map(repr, names[1:][-20:])) or "none"
        raise InvalidConfigError(f"run {self.number} has no step {after!r:.100}: it has {steps}")
