"""Executes a run on a worker thread: replays its recorded steps, then runs and records new ones.

A replay must mean what a single execution of the function means. Where it cannot, the attempt ends
in one of two ways. With a *mismatch*, the run waits for a worker with other code. With a *verdict*,
it fails with a `StepError`, even if the function catches that error.
"""

import decimal
import hashlib
import threading
from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from types import CodeType
from typing import Any, NamedTuple, NoReturn, Protocol

from raft.encoding.values import dump_value
from raft.engine.versions.tracker import is_library_command
from raft.logs import get_logger
from raft.runtime import THREADS, reraise_if_thread_exit
from raft.shared.client.validation import survives_encoding
from raft.shared.durable.checks.answers import AnswerReads, reread_advice
from raft.shared.durable.checks.set_loops import SET_LOOP_ADVICE
from raft.shared.durable.checks.stray_calls import refuse_call_in_fork
from raft.shared.durable.checks.transactions import TransactionGuard
from raft.shared.durable.context import (
    CurrentRun,
    ExecutionContext,
    check_wait_time,
    current_context,
    pack_step,
    use_context,
)
from raft.shared.durable.replay import frames
from raft.shared.durable.replay.claims import Claim, StepRecorder
from raft.shared.durable.replay.findings import (
    Finding,
    FindingKind,
    dropped_change_advice,
    failing_step,
)
from raft.shared.durable.replay.history import (
    CHANGE_PREFIX,
    History,
    MismatchError,
    Record,
    is_from_other_seed,
    mark_call,
    out_of_order,
)
from raft.shared.durable.replay.records import (
    DROPPED_MARK,
    FINGERPRINT_MARK,
    LARGE_MARK,
    add_mark,
    began_without_marks,
    marked_steps,
    pack_step_error,
    unpack_record,
)
from raft.shared.durable.replay.retries import StepOptions, retry_delay
from raft.shared.durable.replay.rewinds import earlier_calls
from raft.shared.durable.results import StepError
from raft.shared.durable.tracing import trace_context_of, tracers
from raft.shared.durable.values.arguments import ChangeConflictError, StepArguments, plain_digest
from raft.shared.durable.values.fingerprints import StepCall, find_differences, take_fingerprint
from raft.shared.durable.values.models import MisfitError
from raft.shared.durable.values.ownership import Ownership
from raft.shared.durable.values.rebuilding import ClassSearch
from raft.shared.durable.values.sorted_sets import with_sorted_sets
from raft.shared.fsm.commands import ReportRun
from raft.shared.fsm.run_commands import (
    CANCEL_STEP,
    MAX_RUN_BYTES,
    MAX_STEPS,
    MESSAGE_SIGNAL_PREFIX,
    MIN_OWNERSHIP_NS,
    message_signal,
)
from raft.shared.fsm.run_store import CANCELLED_MESSAGE, RunRecord
from raft.util.effects import WRITE_OBSERVER

_log = get_logger(__name__)

# Seconds for which a worker can rely on owning a run after sending an accepted command. The margin
# allows clock rates to differ by 2%.
_SAFE_OWNERSHIP_SECONDS = 0.98 * MIN_OWNERSHIP_NS / 1e9
_MAX_LOGGED_WARNINGS = 10_000  # remembered for each function; beyond that, all are forgotten
_CLEANUP_STEPS = 100  # steps that cleanup code may take beyond `MAX_STEPS`
_LARGE_CHANGE_BYTES = 1 << 20  # of all large changes that a run's steps make to their arguments
_WRITE_ADVICE = (
    "the function has written to the cluster outside a step, so each replay would write again. Put"
    " that call into a step"
)


class ExecutableFunction(Protocol):
    """The part of a durable function's interface that `Attempt` uses."""

    tries: int
    pause: float
    keep: float
    logged: set[object]  # the warnings that this process has logged for the function's runs
    fixed_loops: dict[tuple[CodeType, int], bool]

    def prepare(self, data: bytes) -> Callable[[], Any]:
        """Bind a run's encoded arguments to the function. Raise `TypeError` on a mismatch."""


class _AttemptEnded(BaseException):
    """Unwinds the durable function when an attempt ends.

    It derives from `BaseException` so that `except Exception` in user code does not catch it.
    """


class _FailedStep(NamedTuple):
    """A step that has just raised. Its error is recorded only if the function handles it."""

    name: str
    error: BaseException
    packed: bytes  # encoded at once, because a handler may modify the error
    call: dict[str, Any]  # the mark that identifies the call
    is_final: bool  # `step.using` allows no further try


def _step_key_prefix(run: RunRecord) -> str:
    """Return the prefix of the idempotency keys of a run's steps.

    The prefix is derived from the run's id if it has one. A run that is started again after a
    restore gets a new number, but must keep its step keys.
    """
    if not run.id:
        return str(run.number)
    return hashlib.sha256(dump_value([run.function, run.id])).hexdigest()[:32]


def _class_advice(search: ClassSearch) -> str:
    return (
        f"several classes are called {search.recorded.name}, so a replay may enter another `except`"
        " block than the first execution. Catch that error inside the step, and return plain data"
    )


def _other_argument_advice(record: Record, name: str, parameter: str) -> str:
    return (
        f"step '{record.position + 1} {name}' was recorded with another value for `{parameter}`, so"
        " its result does not belong to this call. If you have edited that value, deploy"
        ' `new if changed("name") else old`, and the run continues. Otherwise read the clock, the'
        " database and settings in a step, loop over sorted(...) instead of a set, and put a new"
        ' step under `if changed("name")`'
    )


def _too_large() -> StepError:
    return StepError(
        f"this run is too large: a run may have at most {MAX_STEPS:,} steps, including sleeps and"
        f" timeouts, and {MAX_RUN_BYTES >> 20} MiB of results. Start another run for the remaining"
        " work"
    )


def _raise_crash(name: str) -> NoReturn:
    """Take the place of a step whose last try has lost its worker."""
    raise StepError(
        f"the worker process ended during the last try of step '{name}', or a call held the"
        " interpreter lock (GIL) for 15 seconds, or the worker's node was unreachable. Check"
        " whether the step has acted"
    )


class Attempt(ExecutionContext):
    """One execution of a run on a worker thread.

    The attempt lasts until the function returns, raises or waits, or the worker loses the run.
    """

    def __init__(
        self,
        run: RunRecord,
        function: ExecutableFunction,
        claimed_at: float,
        connection: StepRecorder,
        on_error: Callable[[Exception], None],
        is_stopping: Callable[[], bool],
    ) -> None:
        """Prepare to execute a claimed run.

        `claimed_at` is the `THREADS.elapsed` time at which the claim was sent. `on_error` is called
        each time a command fails, before the command is retried.
        """
        super().__init__(_step_key_prefix(run))
        self.run = run
        self.is_legacy = began_without_marks(run.steps)
        """True for a legacy run (docs/formats.md). It keeps the order of its sets, and the checks
        that were added since only warn."""
        self.on_finding: Callable[[Finding], object] | None = None
        """Called with each warning, mismatch and verdict."""
        self.on_recorded: Callable[[], object] | None = None
        """Called after each new record."""
        self.before_first_step: Callable[[], object] | None = None
        """Called once, before the next step or wait. It may call `step` itself."""
        self._function = function
        self._earlier_calls = earlier_calls(run)
        self._claim = Claim(run, claimed_at, connection, on_error)
        self._is_stopping = is_stopping
        self._record_lock = threading.Lock()  # `asyncio.to_thread` lets other threads call steps
        self._running_steps: list[str] = []  # a list, because `append` and `remove` are atomic
        self._has_begun_step = self._has_overlapped = False
        self._awaited_classes: set[str] = set()  # each has caused one more replay
        self._real_errors: dict[int, BaseException] = {}  # of steps recorded here, by position
        self._code: Callable[..., Any] | None = None  # the user's function
        self._report: ReportRun | None = None
        self._begin_replay(History(run.steps, by_digest=False))

    def _begin_replay(self, history: History) -> None:
        """Set up the state that belongs to one call of the function."""
        self._call_counts.clear()
        self._history = history
        self._next_replay: History | None = None  # set if the function must be called again
        self._transactions = TransactionGuard(self.refuse)
        self._answer_reads = AnswerReads()
        self._received: Counter[str] = Counter()  # messages by name
        self._changes: dict[str, bool] = {}
        self._rewound_iterators: dict[int, object] = {}  # arguments of replayed steps, by id
        self._limit_error: StepError | None = None
        self._ownership: Ownership | None = None  # set once it is needed
        self._class_searches: list[ClassSearch] = []  # since the last step or wait
        self._failed_step: _FailedStep | None = None
        self._recorded_errors: list[tuple[BaseException, str]] = []  # each with its step
        self._verdict: StepError | None = None
        self._verdict_step = ""
        self._stray_write_at: str | None = None  # the `file:line` of the first write outside a step
        self._may_have_passed_write = False  # an earlier attempt of an old run, without a record
        self._has_deferred_cleanup = self._has_borrowed = self._is_cancelled = False
        self._has_ended = self._has_passed_last_wait = self._has_lost_change = False

    @property
    def tries(self) -> int:
        """The number of this try at the current step."""
        return self._claim.tries

    @property
    def max_tries(self) -> int:
        """The number of the last try. Failures that `step.using` has counted add to it."""
        return self._function.tries + self._claim.last_try.step_failures

    @property
    def lost_tries(self) -> int:
        """The number of tries at the current step whose worker was lost, since the last failure."""
        return max(0, self.tries - 1 - self._claim.last_try.number)

    @property
    def _used_step_tries(self) -> int:
        """The number of earlier tries that count for `step.using`: its failures, and crashes."""
        last_try = self._claim.last_try
        return last_try.step_failures + last_try.crashes + self.lost_tries

    def current_run(self) -> CurrentRun:
        """Describe the run, for code between its steps."""
        run, is_replaying = self.run, self._history.is_replaying or self._is_before_last_stop()
        return CurrentRun(run.function, run.number, run.id, "", self.tries, is_replaying)

    def _is_before_last_stop(self) -> bool:
        """Return True between the last record and the failed step or wait that ended an attempt.

        The run does not record which signal it has waited for, so only the first such wait counts.
        """
        run = self.run
        if self._has_begun_step or run.began == run.taken or self._is_cancelled:
            return False
        if failing_step(run):
            return True
        has_timed_out = bool(run.steps) and not run.steps[-1][2]
        is_woken = bool(run.answers) and run.tries == 1 and not run.error and not has_timed_out
        return is_woken and not self._has_passed_last_wait

    # ---- calling the function ----

    def execute(self) -> ReportRun | None:
        """Execute the function and return the report to send, or None if the run was lost."""
        if not tracers:
            return self._execute()
        context = trace_context_of(self.run.data)
        return tracers[0].trace_attempt(self.current_run(), context, self._execute)

    def _execute(self) -> ReportRun | None:
        # Each call gets a copy, so that it does not see the context variables of the previous one.
        copy_context().run(self._call_function)
        while self._next_replay is not None:
            self._begin_replay(self._next_replay)
            copy_context().run(self._call_function)
        # Tracebacks keep the function's frames alive. Free them now, so that a generator's cleanup
        # cannot run in the middle of another attempt.
        self._failed_step, self._recorded_errors, self._real_errors = None, [], {}
        self._answer_reads = AnswerReads()
        return self._report

    def _call_function(self) -> None:
        decimal.setcontext(decimal.getcontext().copy())  # a function changes this one in place
        WRITE_OBSERVER.set(self._note_write)
        try:
            with use_context(self):
                value = frames.call_user_code(self._prepare())
            if self._limit_error is not None:
                self.refuse(self._limit_error)
            self._settle()
            self._take_record("the end of the function")
            self._check_set_loops()
            packed = pack_step(self.run.function, value, self._code)
            self._end(self._claim.done(packed, self._function.keep))
        except BaseException as error:  # noqa: BLE001 - user code, which may call sys.exit
            reraise_if_thread_exit(error)
            if self._has_ended or self._plan_replay_with_new_class():
                return
            # The error may come from a result that belongs to another call.
            if not (self._history.is_replaying and self._plan_replay_by_digest()):
                self._history.note_error(error)
                if location := self._history.wrong_items_at:
                    self.refuse(StepError(SET_LOOP_ADVICE), location)
                self._fail(error)

    def _prepare(self) -> Callable[[], Any]:
        run = self.run
        try:
            call = self._function.prepare(run.data)
        except TypeError as error:
            self.report_mismatch(f"the arguments of the run do not fit this code: {error}")
        if self.tries > self.max_tries:
            self._claim.tries -= 1
            raise StepError(
                f"the worker process ended during attempt {self.tries} of {self.max_tries},"
                " or a call held the interpreter lock (GIL) for 15 seconds, or the worker's node"
                " was unreachable. The function may not have begun. Cleanup steps were skipped, if"
                " there are any: repeat() resumes the run. To clean up after a crash, give the step"
                " fewer tries than the function, with step.using(tries=...)"
            )
        is_plain_retry = run.result and not failing_step(run)
        if is_plain_retry and len(run.steps) == 1 and run.steps[0][0] == CANCEL_STEP:
            self._is_cancelled = True  # there is no step to clean up, and no place to interrupt
            raise CancelledError
        self._confirm_ownership()
        self._code = call.func if isinstance(call, partial) else call
        if self._history.has_argument_changes():
            self._ownership = Ownership(self._code)
        if isinstance(call, partial) and not self.is_legacy:
            args, named = with_sorted_sets([list(call.args), call.keywords], run.data)
            return partial(call.func, *args, **named)
        return call

    def _plan_replay_by_digest(self) -> bool:
        """Arrange to call the function again, if that can help. Return True if it can."""
        has_acted = self._has_begun_step or self._claim.has_recorded
        if has_acted or not self._history.may_match_by_digest():
            return False
        self._next_replay = History(self.run.steps, by_digest=True)
        return True

    def _replay_for_cleanup(self) -> NoReturn:
        """Call the function again, to run the cleanup steps that a handled error has passed.

        This stays in the attempt, so that the handler gets the real error and not a rebuilt one.
        """
        self.run = self.run._replace(steps=tuple(self._history.steps))
        self._next_replay = History(self.run.steps, by_digest=self._history.by_digest)
        self._end(None)

    # ---- steps ----

    def step(
        self,
        name: str,
        work: Callable[[], Any],
        args: Sequence[Any] = (),
        named: Mapping[str, Any] | None = None,
        *,
        function: Callable[..., Any] | None = None,
        options: StepOptions | None = None,
        compared: StepCall | None = None,
    ) -> Any:
        """Return a step's recorded result, or call `work` and record its result.

        `function`, `args` and `named` describe the call, so that a replay can recognize it. The
        library's own steps have no function, and pass what a replay must repeat as `compared`.
        """
        self._proceed()
        key = self.next_step_key(name)
        if not named and self._history.is_plain_replay(MAX_STEPS):
            digest = plain_digest(function, args, self._code)
            if digest and (plain := self._history.take_plain(name, digest)):
                return self.decode(plain)
        self._raise_if_cancelled()
        self._check_number_of_steps()
        arguments = self._examine(name, function, args, named or {})
        if not arguments.has_objects and (
            plain := self._history.take_plain(name, arguments.digest)
        ):
            return self.decode(plain)
        call = function, args, named
        compared = call if function is not None else compared or (None, (), None)
        if (record := self._take_record(name, arguments.digest, call)) is not None:
            if record.is_borrowed and (parameter := self._find_other_argument(record, compared)):
                self._end_with_mismatch(_other_argument_advice(record, name, parameter))
            return self._replay(name, record, arguments, function)
        # A function that only starts runs or sends messages is retried as a whole, by design.
        if function is not None and not self._may_have_passed_write:
            self._check_stray_write()
        self._check_new_step(name, arguments, call)
        if self._history.has_fingerprints:
            arguments.fingerprint = take_fingerprint(compared)
        if options is not None and self._has_crashed_in_last_try(options):
            work = partial(_raise_crash, name)
        work, context = self._transactions.watch(name, work), self._begin_step(name, key, arguments)
        if tracers:
            work = partial(tracers[0].trace_step, replace(self.current_run(), step=name), work)
        token = current_context.set(context)  # `use_context` is measurably slower
        try:
            try:
                self._running_steps.append(name)
                if len(self._running_steps) > 1:
                    self._warn_of_overlap(name)
                packed = context.pack(name, value := work(), function)
            finally:
                self._running_steps.remove(name)
                current_context.reset(token)
            if self._verdict is not None:  # the step has used a stand-in, so its result is unsafe
                raise self._verdict
        except BaseException as error:  # also `SystemExit`, and an async step's `CancelledError`
            self._note_step_error(name, error, context, arguments, options)
            raise
        self._record(name, self._add_mark(packed, arguments))
        return value if survives_encoding(value) else self.decode_result(packed, function)

    def _examine(self, name: str, function: object, args: Any, named: Any) -> StepArguments:
        """Examine a call's arguments, or only their outline if the next record has the same."""
        short = StepArguments(function, args, named, self._code, may_shorten=True)
        if not short.is_shortened:
            return short
        if digest := self._history.digest_of_outline(name, short.digest):
            short.digest = digest
            return short
        arguments = StepArguments(function, args, named, self._code)
        arguments.note_outline(short)
        return arguments

    def _begin_step(self, name: str, key: str, arguments: StepArguments) -> ExecutionContext:
        self._has_begun_step = True
        context = ExecutionContext(key, is_step=True)
        tries = self._claim.tries
        context.is_retry, context.called_as = tries > 1, (self, name, tries)
        if self._earlier_calls:
            earlier = self._earlier_calls.get(key.removeprefix(f"{self.key_prefix}-"))
            context.has_reused_key = earlier not in (None, arguments.digest)
        return context

    def _warn_of_overlap(self, name: str) -> None:
        with self._record_lock:
            has_warned, self._has_overlapped = self._has_overlapped, True
        if not has_warned:
            self._warn(
                "overlap",
                f"step '{name}' began while another step of the run was executing, so a replay may"
                " swap their results. Use threads or asyncio.gather inside one step",
            )

    def decode(self, packed: bytes) -> Any:
        """Return a recorded value as the function gets it, or raise a recorded error."""
        return unpack_record(
            packed,
            sort_sets=not self.is_legacy,
            on_verdict=self.refuse,
            on_search=self._note_class_search,
        )

    def _rebuild_result(self, packed: bytes, function: Callable[..., Any] | None) -> Any:
        try:
            return super()._rebuild_result(packed, function)
        except MisfitError as error:
            reason = f"a recorded result does not fit this code: {error}"
        self._end_with_mismatch(reason)

    def _note_class_search(self, search: ClassSearch) -> None:
        owner = search.recorded.qualname.rpartition(".<locals>.")[0]
        if any(code.co_qualname == owner for code, _ in frames.executing_code()):
            return  # each execution defines the class again, and finds its own
        self._class_searches.append(search)
        if len(search.found) > 1:
            self._warn("class", _class_advice(search))

    def _plan_replay_with_new_class(self) -> bool:
        """Arrange to call the function again if an `except` has missed a class that it created."""
        searches, self._class_searches = self._class_searches, []
        for search in filter(ClassSearch.has_new_result, searches):
            has_acted = self._has_begun_step or self._claim.has_recorded
            if not has_acted and search.recorded.qualname not in self._awaited_classes:
                self._awaited_classes.add(search.recorded.qualname)
                self._next_replay = History(self.run.steps, by_digest=self._history.by_digest)
                return True
            self._warn("class", _class_advice(search))
        return False

    def _label(self, name: str) -> str:
        """Return a new step's position and name, as `Run.look` would list it."""
        return f"{len(self._history.steps) + 1} {name}"

    def _take_record(
        self, name: str, digest: bytes | None = None, call: Sequence[Any] = ()
    ) -> Record | None:
        """Return the record of a call, or None if it is new. End the attempt on a mismatch."""
        try:
            return self._history.take(name, digest, call)
        except MismatchError as error:
            reason = str(error)
        self._end_with_mismatch(reason)

    def _end_with_mismatch(self, reason: str) -> NoReturn:
        if self._plan_replay_by_digest():  # the record may belong to another call
            self._end(None)
        self.report_mismatch(reason)

    def _find_other_argument(self, record: Record, call: StepCall) -> str:
        """Return a parameter whose value proves that a record belongs to another call, or "".

        A difference proves nothing if the replay itself may have caused it.
        """
        if self._has_lost_change or self._history.is_borrowing_harmless():
            return ""
        fingerprint = record.mark.get(FINGERPRINT_MARK, b"")
        for parameter, is_reordered, containers in find_differences(fingerprint, call):
            if is_reordered and is_from_other_seed(record.mark):
                continue
            if not (self._has_long_lived(containers) or frames.may_read_try()):
                return parameter
        return ""

    def _has_long_lived(self, objects: list[object]) -> bool:
        """Return True if any of the objects, such as a global cache, outlives an execution."""
        if not objects:
            return False
        self._ownership = self._ownership or Ownership(self._code)
        is_older = any(map(self._ownership.is_older, objects))
        return is_older or not self._ownership.find_shared().isdisjoint(map(id, objects))

    def _replay(
        self,
        name: str,
        record: Record,
        arguments: StepArguments,
        function: Callable[..., Any] | None,
    ) -> Any:
        mark, label = record.mark, f"{record.position + 1} {name}"
        if record.is_borrowed and not self._has_borrowed:
            self._has_borrowed = True
            self._warn(
                "arguments",
                f"step '{label}' was recorded with other arguments, or for another function of that"
                " name. Get changing values, such as the time or the rows of a query, in a step,"
                " and sort what comes from a set",
            )
        self._history.compare_hidden_items(name, record, arguments)
        is_complete = not mark.get("changes") or self._repeat_changes(name, record, arguments)
        self._has_lost_change |= DROPPED_MARK in mark or not is_complete
        if DROPPED_MARK in mark:
            self._warn("dropped", dropped_change_advice(label))
        elif not is_complete:
            self._warn(
                "record",
                f"step '{label}' has changed an argument, and a replay cannot repeat that change,"
                " or the order of a set. Return the new value from the step",
            )
        if "uncommitted" in mark:
            self._transactions.note_replayed(name, mark["uncommitted"])
        try:
            if record.position in self._real_errors:
                raise self._real_errors[record.position]
            result = self.decode_result(record.packed, function)
        except BaseException as error:
            self._recorded_errors.append((error, label))
            raise
        self._rewound_iterators |= arguments.iterators(self._code)
        return result

    def _repeat_changes(self, name: str, record: Record, arguments: StepArguments) -> bool:
        """Repeat a step's changes to its arguments. Return False if any of them is lost."""
        changes = record.mark["changes"]
        used_later = self._history.note_changing_call(record.position, arguments)
        try:
            return arguments.reapply(changes, self.refuse, self._ownership, used_later)
        except ChangeConflictError:
            self.report_mismatch(str(out_of_order(name)))

    def _check_iterators(self, name: str, arguments: StepArguments) -> None:
        """Stop the run if a new step would read the items that a recorded step has read."""
        iterators = arguments.iterators(self._code)
        shared = [each for key, each in iterators.items() if key in self._rewound_iterators]
        if not shared or all(map(Ownership(self._code).is_older, shared)):
            return
        advice = (
            f"step '{self._label(name)}' gets an iterator that an earlier step has read, but a"
            " replay begins at its first item again. Pass each step a list of its items"
        )
        if not self.is_legacy:
            raise self.refuse(StepError(advice))
        self._warn("arguments", advice)

    def _report_repeated_item(self, name: str, arguments: StepArguments) -> None:
        advice = (
            f"step '{self._label(name)}' was already recorded for an object with the same"
            " content, so the calls come in another order than before. Loop over sorted(...)"
            " instead of a set, and make queries and random choices in a step"
        )
        # Otherwise the object may be a harmless choice, such as one of several mirrors.
        if self._history.has_call(name, arguments) and frames.may_use_set():
            raise self.refuse(StepError(advice))
        self._warn("arguments", advice)

    def _check_new_step(self, name: str, arguments: StepArguments, call: Sequence[Any]) -> None:
        if self._rewound_iterators:
            self._check_iterators(name, arguments)
        if arguments.hidden and self._history.repeats_hidden_item(name, arguments):
            self._report_repeated_item(name, arguments)
        self._check_size()
        self._confirm_ownership()
        if self._claim.has_recorded and self._has_begun_step:
            return  # only the first new step can continue a loop of another process
        self._check_retried_step(name)
        failed_call = self._claim.last_try.call
        self._history.note_new_call(arguments.digest, call, failed_call, self.lost_tries)
        self._check_set_loops()

    def _check_retried_step(self, name: str) -> None:
        """Warn if another step takes the place of one that has failed, and so may have acted."""
        failed, label = failing_step(self.run), self._label(name)
        if not self._has_begun_step and failed != label and failed.split()[:1] == label.split()[:1]:
            self._warn(
                "renamed",
                f"step '{failed}' has failed, but its retry is '{label}', which has another step"
                " key. If you have renamed the step, check whether it has acted twice",
            )

    def _check_set_loops(self) -> None:
        if location := self._history.wrong_items_at:
            raise self.refuse(StepError(SET_LOOP_ADVICE), location)
        if location := self._history.swapped_results_at:
            self._history.swapped_results_at = ""
            advice = (
                "the items of this loop may have got each other's results, because they have"
                " another order in this process. Loop over sorted(...)"
            )
            self._warn("swapped", advice, location)

    def _check_number_of_steps(self) -> None:
        """Raise `StepError` beyond the last step, but let cleanup code take a few more."""
        if not self._history.is_past(MAX_STEPS):
            return
        if frames.is_in_cleanup() and not self._history.is_past(MAX_STEPS + _CLEANUP_STEPS):
            return
        if self._limit_error is not None:  # the function has caught it
            raise self.refuse(self._limit_error)
        self._limit_error = _too_large()
        raise self._limit_error

    def _check_size(self) -> None:
        # Marks have an allowance of their own, so that they do not take room from the results.
        # Its extra quarter covers the large changes and the other optional marks.
        excess = self._claim.size - MAX_RUN_BYTES
        if excess > 0 and excess > min(self._history.mark_bytes(), MAX_RUN_BYTES * 5 // 4):
            raise self.refuse(_too_large())

    def _room_for_large_changes(self) -> int:
        large = marked_steps(self._history.steps, LARGE_MARK)
        return _LARGE_CHANGE_BYTES - sum(len(mark["changes"]) for mark in large.values())

    def _add_mark(self, packed: bytes, arguments: StepArguments) -> bytes:
        mark = mark_call(arguments.digest)
        if arguments.fingerprint is not None:
            mark = {FINGERPRINT_MARK: arguments.fingerprint} | mark
        if arguments.outline:
            mark["outline"] = arguments.outline
        if arguments.hidden:
            mark["hidden"] = arguments.hidden
        if (changes := arguments.changes(self._code, self._room_for_large_changes)) is not None:
            mark["changes"] = changes
        if arguments.is_large:
            mark[DROPPED_MARK if arguments.is_dropped else LARGE_MARK] = True
        if self._transactions.written:
            mark["uncommitted"] = self._transactions.written
        return add_mark(packed, mark)

    # ---- errors of steps ----

    def _note_step_error(
        self,
        name: str,
        error: BaseException,
        context: ExecutionContext,
        arguments: StepArguments,
        options: StepOptions | None,
    ) -> None:
        reraise_if_thread_exit(error)
        if isinstance(error, StepError) and any(error is each for each in context.refusals):
            self.refuse(error)
        if error is self._verdict:
            self._verdict_step = self._label(name)
        else:
            self._handle_step_error(name, error, arguments, options)

    def _has_crashed_in_last_try(self, options: StepOptions) -> bool:
        tries = options.tries or self._function.tries
        return self.lost_tries > 0 and self._used_step_tries >= tries

    def _handle_step_error(
        self, name: str, error: BaseException, arguments: StepArguments, options: StepOptions | None
    ) -> None:
        """End the attempt if `options` allow another try. Otherwise the function gets the error."""
        packed = self._add_mark(pack_step_error(error), arguments)
        call = mark_call(arguments.digest)
        if options is None or not isinstance(error, Exception):
            self._failed_step = _FailedStep(name, error, packed, call, is_final=False)
            return
        self._failed_step = _FailedStep(name, error, packed, call, is_final=True)
        if self._verdict is not None:
            return
        failures = self._claim.last_try.step_failures + 1
        has_tries_left = self._used_step_tries + 1 < (options.tries or self._function.tries)
        if has_tries_left and not options.is_final(error):
            pause = self._function.pause if options.pause is None else options.pause
            self._claim.last_try = self._claim.last_try._replace(step_failures=failures)
            self._report_error(error, retry_delay(pause, failures))
            self._end(self._report)

    def _proceed(self) -> None:
        """Prepare for the function's next step or wait."""
        if self.is_forked:
            refuse_call_in_fork()
        if (hook := self.before_first_step) is not None:
            self.before_first_step = None
            hook()
        self._settle()
        if self._stray_write_at is not None:
            self._warn("write", _WRITE_ADVICE, self._stray_write_at)

    def _settle(self) -> None:
        """Deal with whatever the function has caught since its last step or wait."""
        if self._has_ended:
            raise _AttemptEnded
        if self._verdict is not None:
            self._fail(self._verdict)
            self._end(self._report)
        if self._class_searches and self._plan_replay_with_new_class():
            self._end(None)
        if (failed := self._failed_step) is None:
            return
        passing = None if self.is_final(failed.error) else frames.find_passing_error(failed.error)
        if passing is not None:
            # This is cleanup code. If the error leaves the function, its step is retried first.
            self._has_deferred_cleanup = True
            raise passing
        self._failed_step = None
        self._recorded_errors.append((failed.error, self._label(failed.name)))
        self._real_errors[len(self._history.steps)] = failed.error
        self._record(failed.name, failed.packed)
        if self._has_deferred_cleanup:
            self._replay_for_cleanup()

    def is_final(self, error: BaseException) -> bool:
        """Return True if `error` fails the run permanently, without a retry."""
        if self._verdict is not None or isinstance(error, StepError):
            return True
        if self.tries >= self.max_tries or self._is_cancellation(error):
            return True
        is_recorded = any(error is each for each, _ in self._recorded_errors)
        if self._failed_step is not None and not is_recorded:
            return self._failed_step.is_final
        return bool(self._step_that_recorded(error))  # a retry would only replay the error

    def _step_that_recorded(self, error: BaseException) -> str:
        causes = id(error), id(error.__cause__)
        return next((step for each, step in self._recorded_errors if id(each) in causes), "")

    def _fail(self, error: BaseException) -> None:
        """Set the report for an error that has left the function."""
        if self._failed_step is None:  # a cleanup step gets its retries even beyond the limit
            error = self._limit_error or error
        error = self._verdict or error
        if self._is_cancellation(error):
            self._report = self._claim.cancelled()
            return
        is_from_step = self._failed_step is not None and self._failed_step.error is error
        is_final = self.is_final(error) or (
            not is_from_step and self._transactions.forbids_retry(error)
        )
        failures = self.tries - self._claim.last_try.step_failures
        self._report_error(error, None if is_final else retry_delay(self._function.pause, failures))

    def _report_error(self, error: BaseException, delay: float | None) -> None:
        """Set a report that retries the run after `delay` seconds, or fails it if that is None."""
        run, claim, failed = self.run, self._claim, self._failed_step
        (_log.error if delay is None else _log.warning)(
            "run failed%s function=%s run=%d try=%d",
            " permanently" if delay is None else ", will retry",
            *(run.function, run.number, claim.tries),
            exc_info=error,
        )
        if self._verdict is not None:
            step = self._verdict_step
        else:
            step = self._label(failed.name) if failed else self._step_that_recorded(error)
        if delay is None:
            self._report = claim.failed(error, step)
            return
        this_try = claim.last_try._replace(
            position=len(self._history.steps),
            number=claim.tries,
            crashes=claim.last_try.crashes + self.lost_tries,
            call=failed.call if failed else claim.last_try.call,
        )
        self._report = claim.retrying(error, step, delay, this_try)

    # ---- waits, messages, changes and cancellation ----

    def wait(self, alarm: str, timeout: object, awaits: str = "") -> bytes | None:
        """Return the value of the signal `awaits`, or None if the wait has timed out.

        A timeout is recorded as a step named `alarm`. If neither has happened yet, suspend the run.
        A wait that is over ignores `timeout`, which the function may have computed from the clock.
        """
        self._proceed()
        if self._history.is_plain_replay(MAX_STEPS) and self._history.take_plain(alarm) is not None:
            return None
        self._history.forget_finished_loops()
        while True:
            self._raise_if_cancelled(awaits)
            seconds = None
            if self._history.next_name() != alarm:
                if awaits and awaits in self.run.answers:
                    self._has_passed_last_wait = not self._history.is_replaying
                    return self.run.answers[awaits]
                seconds = check_wait_time(alarm, timeout)
            self._check_number_of_steps()
            if self._take_record(alarm) is not None:
                return None
            self._check_size()
            self._transactions.check_wait()
            self._check_stray_write()
            self._suspend(self._claim.waiting(seconds, awaits, alarm))

    def _note_write(self, command: object) -> None:
        """Note a write outside a step. It is an error only if a step or wait follows."""
        if self._stray_write_at is None and current_context.get() is self:
            is_own = isinstance(command, bytes) and is_library_command(command)
            if not (is_own or frames.may_read_try()):  # the function may skip it in a replay
                self._stray_write_at = frames.caller_location()
                is_resumed = self.run.began != self.run.taken
                self._may_have_passed_write = is_resumed and not self._call_counts

    def _check_stray_write(self) -> None:
        """Refuse a step or wait after a write, unless the run may predate this rule."""
        if (location := self._stray_write_at) is None:
            return
        if self.run.began == self.run.taken or marked_steps(self._history.steps, FINGERPRINT_MARK):
            advice = f"{_WRITE_ADVICE}: {location}. Before you repeat the run, undo that write"
            raise self.refuse(StepError(advice), location)

    def _suspend(self, report: ReportRun) -> None:
        """End the attempt at a wait. A subclass may instead wait in place, and call `_resume`."""
        self._end(report)

    def _resume(self, run: RunRecord) -> None:
        """Continue the same call of the function with a run that has been claimed again."""
        self.run = run
        self._claim.take(run)
        self._history.extend(run.steps)

    def note_lock_release(self, lock: str) -> None:
        """Warn if the lock is released because the run is suspended."""
        if self._has_ended and self._report is not None and self._report.alarm:
            self._warn(
                "lock",
                f"{lock} is released while the run waits, so others can enter this `with` block"
                " meanwhile. Take the lock inside a step, or record a reservation in a step",
            )

    def note_answer(self, name: str, answer: object) -> None:
        """Stop or warn if a loop reads the answer `name` again."""
        if (
            self._answer_reads.is_endless(self._function.fixed_loops, name, answer)
            and not self.is_legacy
        ):
            raise self.refuse(StepError(reread_advice(name)))
        if self._answer_reads.is_repeated(name) and not self._history.is_replaying:
            self._warn("answer", reread_advice(name))
        if not self._is_surely_owner():
            self._confirm_ownership()  # lets `cancel` end a loop that has no step

    def receive(self, name: str, timeout: object) -> bytes | None:
        """Return the next message of `name`, or None if the wait has timed out."""
        number = self._received[name] + 1
        packed = self.wait(f"receive {name} {number}", timeout, message_signal(name, number))
        if packed is not None:
            self._received[name] = number
        return packed

    def changed(self, name: str) -> bool:
        """Return False if the run had passed this place before the code had the change `name`."""
        self._proceed()
        if name not in self._changes:
            history = self._history
            is_known = name in history.changes
            # A cancelled run must get back to where it was, or it might miss its `finally` blocks.
            is_old = (
                history.is_replaying or history.has_cancel_request or self._has_tried_next_step()
            )
            is_new = not (is_known or is_old)
            if is_new:
                self._check_number_of_steps()
                self._check_size()
                self._warn_if_place_was_passed(name)
                self._record(CHANGE_PREFIX + name, b"")
            self._changes[name] = is_known or is_new
        return self._changes[name]

    def _warn_if_place_was_passed(self, change: str) -> None:
        """Warn if old code may have got beyond a `changed` without leaving a record."""
        messages = sum(each.startswith(MESSAGE_SIGNAL_PREFIX) for each in self.run.answers)
        has_unread = messages > self._received.total() and not self._claim.has_recorded
        if self.lost_tries:
            doubt = "crashed in the next step. Check whether that step has acted"
        elif has_unread and self._is_before_last_stop():
            doubt = "waited in a later receive(). Check that each message reaches the right call"
        else:
            return
        self._warn(
            "renamed",
            f"the run takes the new branch of changed({change!r}), but old code may have {doubt}",
        )

    def _has_tried_next_step(self) -> bool:
        """Return True if an earlier try has failed in the run's next step, which may have acted."""
        if self._claim.has_recorded:
            return False
        position = failing_step(self.run).partition(" ")[0]  # `repeat` keeps only this
        next_position = str(len(self._history.steps) + 1)
        return self._claim.last_try.call is not None or position == next_position

    def _raise_if_cancelled(self, awaits: str = "") -> None:
        """Raise `CancelledError` once after `cancel(cleanup=True)`, but never in cleanup code."""
        if self._history.is_cancel_due(awaits) and not frames.is_in_cleanup():
            self._history.take_cancel_request()
            self._is_cancelled = True
            raise CancelledError(CANCELLED_MESSAGE)

    def _is_cancellation(self, error: BaseException) -> bool:
        return self._is_cancelled and isinstance(error, CancelledError)

    # ---- findings ----

    def refuse(self, error: StepError, location: str = "") -> StepError:
        """Make `error` the verdict, which fails the run at its next step, wait or return."""
        if self._verdict is None:
            self._verdict = error
            self._notify("verdict", str(error), location)
        return error

    def is_new_warning(self, kind: str, location: str) -> bool:
        """Return True the first time that this process has this warning for the run."""
        logged, warning = self._function.logged, (self.run.number, kind, location)
        if is_new := warning not in logged:
            if len(logged) >= _MAX_LOGGED_WARNINGS:
                logged.clear()
            logged.add(warning)
        return is_new

    def _warn(self, kind: FindingKind, message: str, location: str = "") -> None:
        location = location or frames.caller_location()
        self._notify(kind, message, location)
        if self.is_new_warning(kind, location):
            _log.warning(
                "replay may differ from a single execution function=%s run=%d at=%s: %s",
                *(self.run.function, self.run.number, location, message),
            )

    def _notify(self, kind: FindingKind, message: str, location: str = "") -> None:
        if self.on_finding is not None:
            self.on_finding(Finding(kind, message, location or frames.caller_location()))

    def report_mismatch(self, reason: str) -> NoReturn:
        """End the attempt because this worker's code does not match the recorded run.

        The run is offered again after a backoff, and the attempt does not count as a try.
        """
        if self.is_new_warning("mismatch", frames.caller_location()):
            _log.warning(
                "run is waiting for a worker with matching code function=%s run=%d: %s",
                *(self.run.function, self.run.number, reason),
            )
        self._notify("mismatch", reason)
        self._end(self._claim.mismatched(reason))

    # ---- ownership and the end of the attempt ----

    def _is_surely_owner(self) -> bool:
        return THREADS.elapsed() - self._claim.confirmed_at < _SAFE_OWNERSHIP_SECONDS

    def _confirm_ownership(self) -> None:
        """Block until this worker is certain to own the run, so that a step may safely begin.

        If the worker is stopping, hand the run back, unless that would roll back a recorded step.
        """
        while not self._is_stopping() or self._transactions.is_open():
            if self._is_surely_owner():
                return
            if not self._claim.confirm(len(self._history.steps)):
                self._give_up()
        self._hand_back()

    def _record(self, name: str, packed: bytes) -> None:
        with self._record_lock:
            if is_owner := self._claim.record(len(self._history.steps), name, packed):
                self._history.steps.append((name, 0, packed))
        if not is_owner:
            self._give_up()
        if self.on_recorded is not None:
            self.on_recorded()

    def _give_up(self) -> NoReturn:
        _log.warning(
            "run was cancelled or reassigned to another worker function=%s run=%d",
            *(self.run.function, self.run.number),
        )
        self._end(None)

    def _hand_back(self) -> NoReturn:
        self._end(self._claim.handed_back())

    def _end(self, report: ReportRun | None) -> NoReturn:
        """Unwind the function. Any step or wait that it still calls unwinds it further."""
        self._report, self._has_ended = report, True
        raise _AttemptEnded
