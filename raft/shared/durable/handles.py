"""Handles through which any process can inspect, await, signal, cancel, retry or delete a run."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache, partial
from math import inf
from typing import NamedTuple, cast

from raft.encoding.results import Raised, decode_result
from raft.encoding.values import digest_value, dump_value
from raft.errors import InvalidConfigError, RaftError, ResultTimeoutError
from raft.logs import get_logger
from raft.runtime import THREADS
from raft.shared.client import async_bridge
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import Value, brief_repr, check_count, check_delay, nanoseconds
from raft.shared.durable.blocking import is_in_worker, waiting_for_run
from raft.shared.durable.context import current_context
from raft.shared.durable.replay.claims import FAILED_RUN_RETENTION
from raft.shared.durable.replay.execution import Attempt
from raft.shared.durable.replay.findings import dropped_change_advice
from raft.shared.durable.replay.records import DROPPED_MARK, marked_steps, unpack_failure
from raft.shared.durable.replay.rewinds import pack_calls
from raft.shared.durable.results import (
    MAX_PAYLOAD_BYTES,
    RunFailedError,
    RunNotFoundError,
    StepError,
    is_success,
    pack_error,
    pack_result,
)
from raft.shared.durable.steps import ANSWER_SIGNAL_PREFIX, refuse_reused_key, step_key
from raft.shared.durable.task_starts import task_starts
from raft.shared.durable.values.exact_results import exact_form, with_exact_leaves
from raft.shared.durable.values.models import MisfitError
from raft.shared.durable.values.typed_values import (
    plain_arguments,
    plain_result,
    typed_result_owner,
    unpack_typed_result,
)
from raft.shared.fsm.commands import (
    DeleteKeys,
    DeleteRun,
    InterruptRun,
    RetryRun,
    RewindRun,
    SendMessage,
    SignalRun,
    SignalWaitingRun,
    StopRun,
)
from raft.shared.fsm.machine import SharedFullError
from raft.shared.fsm.run_commands import (
    MAX_RESULTS,
    MAX_RUN_BYTES,
    MAX_STEPS,
    MESSAGE_SIGNAL_PREFIX,
    RESULT_SIGNAL_PREFIX,
    RUN_IDS_PREFIX,
    message_signal,
)
from raft.shared.fsm.run_store import CANCELLED_MESSAGE, READY, RUNNING, STATES, WAITING, RunRecord
from raft.types import check_name

_log = get_logger(__name__)


_MAX_LOCAL_POLL_SECONDS = 1.0  # the local node may be cut off from the others
_MAX_POLL_SECONDS = 60.0  # maximum seconds that one long poll for a result may last


class StepInfo(NamedTuple):
    """A finished step of a run, as listed in `RunInfo.steps`."""

    name: str
    """The step's position and name, such as `2 send`."""
    at: datetime
    result: Value
    """The step's return value, or its exception if the durable function caught it."""


@dataclass(frozen=True, slots=True)
class RunInfo:
    """The status of a run, as returned by `Run.look`. Times come from the leader's clock."""

    number: int
    function: str
    id: str
    state: str
    """`ready`, `running`, `waiting`, `done` or `failed`."""
    why: str
    """One line that says what the run is doing or waiting for, or why it failed. It also names
    the first step whose change to an argument was too large to record."""
    since: datetime
    started: datetime
    began: datetime | None
    """When a worker first claimed the run, or None if no worker has."""
    taken: datetime | None
    """When a worker last claimed the run, or None if no worker has."""
    worker: str
    tries: int
    """The number of attempts at the current step."""
    priority: int
    args: list[Value]
    named: dict[str, Value]
    steps: list[StepInfo]
    answers: dict[str, Value]
    result: Value
    """The function's return value, or its most recent exception."""
    error: str
    """The last error, with its traceback."""


def describe_run(run: RunRecord) -> RunInfo:
    """Convert a stored run record to the public `RunInfo`."""
    args, named = plain_arguments(run.data)
    return RunInfo(
        number=run.number,
        function=run.function,
        id=run.id,
        state=run.state,
        why="; ".join(filter(None, (_status_line(run), dropped_change_warning(run)))),
        since=_version_to_datetime(run.version),
        started=_version_to_datetime(run.number),
        began=_version_to_datetime(run.began) if run.began else None,
        taken=_version_to_datetime(run.taken) if run.taken else None,
        worker=run.by,
        tries=run.tries,
        priority=run.priority,
        args=args,
        named=named,
        steps=[
            StepInfo(
                f"{position} {name}", _version_to_datetime(version), _decode_for_display(packed)
            )
            for position, (name, version, packed) in enumerate(run.steps, 1)
        ],
        answers=describe_signals(run, ANSWER_SIGNAL_PREFIX),
        result=_decode_for_display(run.result),
        error=run.error,
    )


def describe_signals(run: RunRecord, prefix: str) -> dict[str, Value]:
    """Return the values of a run's signals whose names have `prefix`, by the rest of the name."""
    return {
        name.removeprefix(prefix): _decode_for_display(value)
        for name, value in run.answers.items()
        if name.startswith(prefix)
    }


def _wrong_signal_hint(run: RunRecord) -> str:
    """Return a hint if a caller seems to have used the wrong call or name, or else ""."""
    if run.awaits.startswith(ANSWER_SIGNAL_PREFIX):
        if message_signal(run.awaits.removeprefix(ANSWER_SIGNAL_PREFIX), 1) in run.answers:
            return ", but has a message of that name, which only receive() reads"
        if names := list(describe_signals(run, ANSWER_SIGNAL_PREFIX)):
            return f", and its latest answer is to {names[-1]}"
    elif run.awaits.startswith(MESSAGE_SIGNAL_PREFIX):
        name = run.awaits.removeprefix(MESSAGE_SIGNAL_PREFIX).rpartition(" ")[0]
        if ANSWER_SIGNAL_PREFIX + name in run.answers:
            return ", but has an answer of that name, which only wait_for() reads"
    return ""


def dropped_change_warning(run: RunRecord) -> str:
    """Return a warning if a step's change to an argument was too large to record, or else ""."""
    return next(map(dropped_change_advice, marked_steps(run.steps, DROPPED_MARK)), "")


def _status_line(run: RunRecord) -> str:
    error = run.error.partition("\n")[0]
    if run.state == READY:
        return "waits for a worker"
    if run.state == RUNNING:
        return f"try {run.tries} on {run.by}"
    if run.state != WAITING:
        return error
    if run.awaits or run.alarm:
        return f"waits for {run.awaits}{_wrong_signal_hint(run)}" if run.awaits else "sleeps"
    if not error:
        return "waits for the end of its delay"
    return (
        f"waits after try {run.tries}: {error}" if run.result else f"waits for other code: {error}"
    )


def _version_to_datetime(version: int) -> datetime:
    return datetime.fromtimestamp(version / 1e6, UTC)


def _decode_for_display(packed: bytes) -> Value:
    if typed_result_owner(packed):
        return plain_result(packed)
    outcome = decode_result(packed) if packed else None
    return outcome.error if isinstance(outcome, Raised) else outcome


def list_runs(connection: SharedConnection, function: str, state: str, limit: int) -> list[RunInfo]:
    """Return up to `limit` runs, latest state change first, without arguments or results."""
    return [describe_run(each) for each in list_records(connection, function, state, limit)]


def list_records(
    connection: SharedConnection, function: str, state: str, limit: int
) -> list[RunRecord]:
    """Return the same runs as `list_runs`, but as raw `RunRecord` tuples."""
    if state not in ("", *STATES):
        raise InvalidConfigError(
            f"state must be one of {', '.join(STATES)}, not {brief_repr(state)}"
        )
    rows = connection.query_runs("runs", function, state, check_count("most", limit, 1))
    return [RunRecord(*row) for row in rows]


def _warn_if_full(parent: RunRecord) -> None:
    """Warn if a run may have had no room for the result that it is about to wait for."""
    is_large = parent.estimated_size() + MAX_PAYLOAD_BYTES > MAX_RUN_BYTES
    if is_large or len(parent.answers) >= MAX_RESULTS:
        _log_full_parent(parent.function, parent.number)


@lru_cache(maxsize=256)  # once for each run, and not at each replay
def _log_full_parent(function: str, number: int) -> None:
    _log.warning(
        "run has no room for the results of its children, so each further result costs a replay,"
        " and may expire before it is read. Let each child handle a batch, and return less"
        " function=%s run=%d",
        *(function, number),
    )


class Run[T]:
    """A handle to a run of a durable function. See `Function.start` and `Function.run`."""

    _is_unrecorded = False  # started without an id by a thread that no durable function controls
    _is_repeated_by_run = False  # a durable function has repeated the run through this handle

    def __init__(
        self, parts: SharedConnection, number: int, *, function: str = "", id: str = ""
    ) -> None:
        self._connection = parts
        self.number = number
        # Known if the run was found by its id, which may outlive the run's record.
        self._function_name, self._id = function, id

    def __repr__(self) -> str:
        return f"<Run {self.number}>"

    def __hash__(self) -> int:
        return hash(self.number)  # gives a set of runs the same order in each replay

    def look(self) -> RunInfo:
        """Return the run's state, steps and last error.

        Raises `RunNotFoundError` if the run is no longer retained.
        """
        return describe_run(self._read_record())

    def _read_record(self) -> RunRecord:
        row = self._connection.query_runs("run", self.number)
        if row is None:
            raise self._not_found()
        return RunRecord(*row)

    def _not_found(self) -> RunNotFoundError:
        return RunNotFoundError(
            f"there is no run {self.number}. Finished runs are deleted after the function's"
            " `keep` period, which is one day by default, or earlier by delete(). A restore forgets"
            " the runs that were started after its backup"
        )

    def result(self, timeout: float | None = None) -> T:
        """Wait for the run to finish, and return the function's return value.

        Inside a durable function, this suspends the calling run instead of blocking a thread.
        Beyond 10,000 results of children, each costs a replay, and may expire before it is read.
        Dataclasses and Pydantic models are rebuilt from the function's return annotation. If this
        `Shared` does not have the function, they are returned as dicts.

        If runs wait for each other without a timeout, the run whose wait completes the cycle fails
        with `StepError`.

        Raises:
            RunFailedError: the run failed permanently or was cancelled. Its last error is the
                cause.
            RunNotFoundError: the run ended so long ago that its result is no longer retained.
            ResultTimeoutError: the run did not end within `timeout` seconds, and keeps running.
                This is a `TimeoutError`.
            TypeError: the result does not fit the classes of this process.
        """
        if isinstance(attempt := current_context.get(), Attempt):
            if self._is_unrecorded and self.number > attempt.run.taken:
                raise attempt.refuse(
                    StepError(
                        f"run {self.number} was started by another thread, so each replay would"
                        " start it again. Call start() in the durable function itself: it does not"
                        " wait for the run, so it needs no thread pool"
                    )
                )
            signal = f"{RESULT_SIGNAL_PREFIX}{self.number}"
            if signal not in attempt.run.answers:
                _warn_if_full(attempt.run)
                if (starts := task_starts.get()) is not None:
                    starts.note_result_wait()
            packed = attempt.wait(f"result {self.number}", timeout, signal)
        else:
            seconds = inf if timeout is None else check_delay("timeout", timeout)
            packed = self._poll_result(THREADS.elapsed() + seconds)
        return self._unpack_outcome(packed, attempt)

    def _unpack_outcome(self, packed: bytes | None, attempt: object = None) -> T:
        """Return or raise what a wait for the result has found. `packed` is None for a timeout."""
        if packed is None:
            raise ResultTimeoutError(
                f"timed out: run {self.number} has not ended yet. `raft run {self.number}` shows"
                " what it is waiting for, such as a worker, an answer or other code"
            )
        if not packed:
            raise self._not_found()
        outcome = decode_result(packed)
        if isinstance(outcome, Raised):
            if isinstance(attempt, Attempt) and self._is_repeated_by_run:
                raise attempt.refuse(
                    StepError(
                        f"run {self.number} was repeated, but this function would get its earlier"
                        " failure again. Start a new run instead of calling repeat()"
                    )
                )
            cause = unpack_failure(packed)
            raise RunFailedError(f"run {self.number} has failed: {cause!r}") from cause
        if owner := typed_result_owner(packed):
            return cast(T, self._rebuild_result(packed, owner, attempt))
        value = attempt.decode(packed) if isinstance(attempt, Attempt) else outcome
        if form := exact_form(packed):
            function = self._connection.functions.get(form[0])
            value = with_exact_leaves(value, packed, getattr(function, "_function", None))
        return cast(T, value)

    def _rebuild_result(self, packed: bytes, name: str, attempt: object) -> object:
        """Rebuild a typed result from the annotation of the durable function called `name`."""
        function = self._connection.functions.get(name)
        if isinstance(attempt, Attempt):
            if function is None:  # plain data here could be an object in another worker's replay
                attempt.report_mismatch(f"the result of run {self.number} needs {name} imported")
            return attempt.decode_result(packed, function._function)
        if function is None:
            return plain_result(packed)
        try:
            return unpack_typed_result(packed, function._function)
        except MisfitError as error:
            # A caller with `except Exception` would otherwise take this for a failure of the run.
            _log.warning(
                "run %d has succeeded, but its result does not fit this code: %s",
                self.number,
                error,
            )
            raise TypeError(
                f"the result of run {self.number} does not fit this code: {error}. look().result"
                " has it as plain data"
            ) from None

    def _poll_local_success(self, deadline: float) -> bytes | None:
        """Wait briefly for the local node to know of a success, without asking the leader.

        A run that is done stays done. A failed one may have been repeated, and an unknown one may
        be new.
        """
        seconds = min(deadline - THREADS.elapsed(), _MAX_LOCAL_POLL_SECONDS)
        if seconds <= 0.0 or async_bridge.in_event_loop() or is_in_worker():
            return None
        packed = self._connection.long_poll(seconds, "end", self.number, is_consistent=False)
        return packed if is_success(packed) else None

    def _poll_result(self, deadline: float) -> bytes | None:
        if (success := self._poll_local_success(deadline)) is not None:
            return success
        while True:
            timed_out, packed = (
                THREADS.elapsed() >= deadline,
                self._connection.query_runs("result", self.number),
            )
            if packed is not None or timed_out:
                return cast(bytes | None, packed)
            if async_bridge.in_event_loop():
                raise RuntimeError(
                    "the run has not ended, and waiting for it would block this thread's event"
                    " loop. Write `await shared.aio.result(run)`"
                )
            remaining = max(0.0, min(deadline - THREADS.elapsed(), _MAX_POLL_SECONDS))
            with waiting_for_run(self.number):
                packed = self._connection.long_poll(remaining, "end", self.number)
            if packed is not None:
                return cast(bytes, packed)

    def answer(self, name: str, value: Value = True) -> bool:
        """Send the value that the run's `wait_for(name)` returns. The run need not be waiting yet.

        Returns False if the run has ended, already has an answer with this name, or has reached its
        size limit. It also returns False if `wait_for(name)` has timed out, and the run now sleeps
        or waits for something else. In that case, a later `wait_for(name)` still gets the value.
        """
        return self._prepare_answer(name, value)()

    def _prepare_answer(self, name: str, value: Value) -> Callable[[], bool]:
        """Encode an answer, and return the blocking call that stores it."""
        check_name("the name of an answer", name)
        return partial(self._answer, name, pack_result("the answer", value))

    def _answer(self, name: str, packed: bytes) -> bool:
        fields = self.number, ANSWER_SIGNAL_PREFIX + name, packed
        is_late = self._has_stopped_waiting(name)
        try:
            is_stored = self._connection.apply_run_command(SignalRun(*fields))
        except SharedFullError:
            self._connection.require_version_4()
            is_stored = self._connection.apply_run_command(SignalWaitingRun(*fields))
        return is_stored and not is_late

    def _has_stopped_waiting(self, name: str) -> bool:
        # A query instead of a new command, so that an ordinary answer does not activate version 4.
        arguments = self.number, ANSWER_SIGNAL_PREFIX + name, f"wait_for {name}"
        try:
            return bool(self._connection.query_runs("late", *arguments, is_consistent=False))
        except ResultTimeoutError:
            return False

    def send(self, name: str, value: Value = True, *, id: str | int = "") -> bool:
        """Add a message to those that the run's `receive(name)` returns, in order.

        A message is dropped if the run already has one with this `name` and `id`, so it is safe to
        retry a call that has an `id`. Inside a durable function, the call is recorded as a step.

        Returns True once the message is stored, and False if the run has ended.

        Raises:
            SharedFullError: the run or the cluster is full, and the run is not waiting for this
                message.
        """
        return self._prepare_send(name, value, id)()

    def _prepare_send(self, name: str, value: Value, id: str | int) -> Callable[[], bool]:
        """Encode a message, and return the blocking call that stores it."""
        check_name("the name of a message", name)
        key = str(id) if type(id) is int else id
        if key != "":
            check_name("the id of a message", key, is_text=True)
        packed = pack_result("the message", value)
        if isinstance(attempt := current_context.get(), Attempt):
            if (starts := task_starts.get()) is not None and starts.is_active:
                digest, work = digest_value([self.number, value]), partial(self._send, name, packed)
                return lambda: bool(starts.start(f"send {name}", digest, str(key), work))

            def send() -> bool:
                if not key:
                    refuse_reused_key("sent another message", "Pass send() an id for each message")
                # The step key alone would be the same in a later run with this run's id.
                return self._send(name, packed, key or f"{attempt.run.number} {step_key()}")

            args, compared = (self.number, value, key), {"id": key, "value": None if key else value}
            record = partial(
                attempt.step, f"send {name}", send, args, compared=(None, (), compared)
            )
            return lambda: bool(record())
        return partial(self._send, name, packed, key)

    def _send(self, name: str, packed: bytes, id: str | int) -> bool:
        self._connection.require_version_4()
        key = hashlib.sha256(dump_value([name, id])).digest()[:16] if id else b""
        is_stored = self._connection.apply_run_command(SendMessage(self.number, name, packed, key))
        if is_stored is None:
            raise SharedFullError(
                f"run {self.number} is full: a run holds at most {MAX_STEPS:,} messages and"
                f" answers, and {MAX_RUN_BYTES >> 20} MiB. Start another run for further messages"
            )
        return is_stored

    def cancel(self, *, cleanup: bool = False) -> bool:
        """Cancel the run, which then counts as failed. Returns False if it has already ended.

        A step that is in progress finishes and is recorded, but no further step starts. The run
        counts toward its function's `most` until that step has ended.

        With `cleanup`, the function instead gets `asyncio.CancelledError` once, at its current wait
        or its next step. Its `finally` blocks may then run steps and wait, and the run fails when
        the error leaves the function.
        The function never gets the error inside `finally` or `__exit__`. A plain `cancel()` ends a
        cleanup that hangs.

        Begin the `try` before the step that the cleanup undoes. The run's children continue.
        """
        result = pack_error(RaftError(CANCELLED_MESSAGE))
        fields = self.number, result, CANCELLED_MESSAGE, nanoseconds(FAILED_RUN_RETENTION)
        self._connection.require_version_4()
        return self._connection.apply_run_command((InterruptRun if cleanup else StopRun)(*fields))

    def delete(self, *, free_id: bool = False) -> bool:
        """Delete a run that has ended, with its arguments, steps and result.

        The run's id still starts no second run, unless you pass `free_id`. A new run with the same
        id gets the same step keys.

        Returns False if there is nothing to delete, or if the run has not ended. A cancelled run
        ends when its last step does.
        """
        self._connection.require_version_4()
        if self._connection.apply_run_command(DeleteRun(self.number, bool(free_id))):
            return True
        if not (free_id and self._id) or self._connection.query_runs("result", self.number) != b"":
            return False
        ids = RUN_IDS_PREFIX + self._function_name  # the run is gone, but its id may remain
        return bool(self._connection.apply(DeleteKeys(ids, [self._id], if_version=self.number)))

    def repeat(self, after: int | str | None = None) -> bool:
        """Immediately resume a run that has failed, or is waiting for a retry or matching code.

        By default the run resumes after its last recorded step. To rewind it, pass an earlier step
        as `after`: `2` or `"2 send"`, as shown by `look`, or 0 to start over. Later steps run again
        with their original step keys. To retry a failed child, repeat it, and then rewind its
        parent to before it handled the failure.

        Returns False if the run is executing, sleeping, waiting for an answer, or done.

        The run keeps its answers and messages. A rewound parent gets its earlier children back,
        unless you delete them with `free_id=True`. A run that was cancelled with `cleanup` only
        resumes its cleanup, unless you rewind it to before its step `cancel requested`.
        """
        command: RetryRun | RewindRun = RetryRun(self.number, steps_to_keep=None)
        if after is not None:
            run = self._read_record()
            command = RetryRun(self.number, position := _resolve_step_position(run, after))
            if position < len(run.steps):
                self._connection.require_version_4()
                command = RewindRun(self.number, position, pack_calls(run))
        is_repeated = self._connection.apply_run_command(command)
        if is_repeated and current_context.get() is not None:
            self._is_repeated_by_run = True
        return is_repeated


def _resolve_step_position(run: RunRecord, after: int | str) -> int:
    names = ["0", *(each.name for each in describe_run(run).steps)]
    for position, name in enumerate(names):
        if str(after) in (name, str(position)):
            return position
    steps = ", ".join(map(repr, names[1:][-20:])) or "none"
    raise InvalidConfigError(f"run {run.number} has no step {after!r:.100}: it has {steps}")
