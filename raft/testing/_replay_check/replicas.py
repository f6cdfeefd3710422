"""Applies a test's commands and queries to three new state machines, and compares them.

The *plain* machine is the reference. The *late* one has other clocks, so a state that differs there
is not deterministic. The *restarted* one is restored from its snapshot after each command, so a
difference that only it shows is the snapshot's fault. An answer that the late machine gives
differently proves nothing, because it may be a duration. The test's own machine is never compared,
because the test may have changed it directly.
"""

import random
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, NamedTuple

from raft.engine.determinism.state_hash import when_computed
from raft.engine.fsm.validation import is_comparable
from raft.interfaces import FSM
from raft.persistent import PersistentFSM
from raft.runtime import THREADS, start_thread
from raft.status.machine_status import WithStatus
from raft.testing._replay_check.fields import (
    LostFields,
    differing_fields,
    fingerprint,
    fingerprints,
    load,
)
from raft.testing._replay_check.traces import Trace
from raft.testing.determinism import Failure, outcome_of, persisted, short, snapshot_bytes
from raft.types import Log

_TIME_LIMIT = 5.0  # seconds after which no further step is replayed, as with a large state
_DIGEST_TIMEOUT = 60.0  # seconds
_PERSIST_DELAY = 0.1  # seconds that `persist` waits for a command, which may wait for `release`
_CONFIRMATIONS = 3  # further replays that must show a loss too


class Step(NamedTuple):
    """A command, or the question of a query."""

    request: Log | bytes
    trace: Trace


class _Answer(NamedTuple):
    fingerprint: int
    text: str
    error: str = ""  # the name of an exception's class


class _Finding(NamedTuple):
    text: str
    # Identifies a finding that must be confirmed, in another replay. None if it is certain.
    key: object = None
    is_warning: bool = False  # True if the program may be correct all the same


def find_mistake(
    make_fsm: Callable[[], FSM], steps: Sequence[Step], warn: Callable[[str], None]
) -> str:
    """Describe the first mistake that the steps show, or return "". `warn` gets the doubts."""
    replicas, deadline = _Replicas(make_fsm), THREADS.monotonic() + _TIME_LIMIT
    commands: list[Step] = []
    dismissed, place = set(), "before the first command"
    for step in steps:
        earlier = list(commands)
        if isinstance(step.request, Log):
            commands.append(step)
            place = f"after command {len(commands)}, {short(step.request.data)}"
        for text, key, is_warning in replicas.run(step):
            if is_warning:
                warn(text)
                continue
            repeats = (_recurs(make_fsm, earlier, step, key) for _ in range(_CONFIRMATIONS))
            if key is None or (key not in dismissed and all(repeats)):
                return f"{place}, {text}"
            dismissed.add(key)
        if THREADS.monotonic() > deadline:
            break
    return ""


def _recurs(make_fsm: Callable[[], FSM], commands: list[Step], last: Step, key: object) -> bool:
    """Replay without the earlier queries, as a snapshot need not keep what those have changed."""
    replicas = _Replicas(make_fsm)
    for step in commands:
        list(replicas.run(step))
    return any(each.key == key for each in replicas.run(last))


class _Replicas:
    def __init__(self, make_fsm: Callable[[], FSM]) -> None:
        self._make_fsm = make_fsm
        self._plain, self._late = make_fsm(), make_fsm()
        self._restarted = None if isinstance(self._plain, PersistentFSM) else make_fsm()
        self._is_dataclass = isinstance(self._plain, WithStatus)  # the library writes its snapshots
        is_hand_written = self._restarted is not None and not self._is_dataclass
        self._lost_fields = LostFields(self._plain) if is_hand_written else None
        self._delays_persist = is_hand_written
        self._lagging: FSM | None = None  # restores each snapshot over the one before
        self._changed: list[str] = []  # the attributes in which the restarted machine differs

    def run(self, step: Step) -> Iterator[_Finding]:
        """Pass a step to all machines, and yield what differs."""
        request, seed = step.request, random.getstate()
        digest = self._dataclass_digest()
        is_watched = self._lost_fields is not None and isinstance(request, Log)
        attributes_before = fingerprints(self._restarted) if is_watched else {}
        finish_snapshot = None
        if self._delays_persist and isinstance(request, Log):
            with suppress(Exception):  # `_restart` reports a snapshot that fails
                finish_snapshot = self._begin_snapshot(self._plain)
            random.setstate(seed)
        plain = restarted = _answer(self._plain, request)
        if finish_snapshot is not None:
            yield from finish_snapshot()
        if self._is_dataclass:
            yield from self._check_dataclass(request, digest)
        if self._restarted is not None:
            random.setstate(seed)  # a query may return a random sample
            restarted = _answer(self._restarted, request)
        with step.trace.shifted_clocks():
            late = _answer(self._late, request)
        try:
            if isinstance(request, Log) and (found := self._difference(self._late)):
                cause = step.trace.suspects() or (
                    "a random value, a clock or a global variable in `apply` or the initial state"
                )
                yield _Finding(
                    f"two servers would differ in {found}. Likely cause: {cause}. Put random values"
                    " into the command, and take the time from `log.appended_at`, `self.now` or"
                    " `db.now`"
                )
            # Without a changed attribute, the machines may share a state outside themselves.
            if self._changed and late.fingerprint == plain.fingerprint != restarted.fingerprint:
                what = "that command" if isinstance(request, Log) else f"the query {short(request)}"
                problem = f"answers {what} with {restarted.text} instead of {plain.text}"
                yield _Finding(self._blame_snapshot(problem), request)
            if isinstance(request, Log):
                yield from self._restart(attributes_before)
        except Exception as error:  # noqa: BLE001 - the user's code may raise anything
            yield _Finding(f"`snapshot`, `restore` or `digest` raises {short(error)}")

    def _begin_snapshot(self, fsm: FSM) -> Callable[[], Iterator[_Finding]] | None:
        """Take a view. Return a function that persists it, and yields what has changed in it."""
        expected, control, view = snapshot_bytes(fsm), snapshot_bytes(fsm), fsm.snapshot()
        if isinstance(view, bytes):
            self._delays_persist = False
            return None
        applied, written = threading.Event(), Future[bytes]()

        def persist() -> bytes:
            self._delays_persist = applied.wait(_PERSIST_DELAY)
            try:
                return persisted(view)
            finally:
                view.release()

        def finish() -> Iterator[_Finding]:
            applied.set()
            try:
                data = written.result(_DIGEST_TIMEOUT)
                loaded = map(self._load, (expected, data, control))
                changed = [] if data == expected else differing_fields(*loaded)
                problems = [f"has changed in `{name}`" for name in changed]
            except Exception as error:  # noqa: BLE001 - the user's code may raise anything
                problems = [f"fails with {short(error)}"]
            for problem in problems:
                yield _Finding(
                    f"an earlier snapshot {problem}. `persist` runs on another thread while"
                    " commands continue, so `snapshot` must copy the state",
                    "late persist",
                )

        start_thread(
            "raft-test-persist",
            lambda: when_computed(persist, written.set_result, written.set_exception),
        )
        return finish

    def _dataclass_digest(self) -> object:
        """Return the digest of a `StateMachine`, or the error for a value that it cannot store."""
        try:
            return _digest(self._plain) if self._is_dataclass else None
        except TypeError as error:
            return error

    def _check_dataclass(self, request: Log | bytes, before: object) -> Iterator[_Finding]:
        after = self._dataclass_digest()
        if isinstance(after, TypeError):
            yield _Finding(f"the state cannot be saved: {after}")
        elif after != before and not isinstance(request, Log):
            yield _Finding(
                f"the query {short(request)} changes the state, but only on the server that answers"
                " it. Make it a @command, or let it work on a copy"
            )

    def _restart(self, attributes_before: dict[str, int]) -> Iterator[_Finding]:
        if self._restarted is None:
            return
        before, snapshot = self._restarted, snapshot_bytes(self._restarted)
        self._restarted = self._load(snapshot)
        self._changed = differing_fields(self._plain, self._restarted, self._late)
        if self._lost_fields is not None:
            for text in self._lost_fields.describe(before, self._restarted):
                yield _Finding(text, text)
            yield from self._lost_attributes(attributes_before, before)
        if found := self._difference(self._restarted):
            yield _Finding(self._blame_snapshot(f"differs in {found}"), found)
            return
        self._lagging = load(self._make_fsm() if self._lagging is None else self._lagging, snapshot)
        if found := self._difference(self._lagging):
            yield _Finding(
                f"a running server that gets a snapshot differs in {found}. Likely cause: `restore`"
                " adds to the state, but must replace it",
                ("lagging", found),
            )

    def _lost_attributes(self, before_command: dict[str, int], saved: FSM) -> Iterator[_Finding]:
        """Yield a warning for each attribute that the command has changed, and the restore lost."""
        plain, late, restored = map(fingerprints, (self._plain, self._late, self._restarted))
        for path, value in fingerprints(saved).items():
            is_state = plain.get(path) == late.get(path)  # and not, for example, a duration
            if is_state and value not in (before_command.get(path), restored.get(path)):
                yield _Finding(
                    f"a command changes `{path}` of {type(saved).__name__}, which differs after"
                    " `snapshot` and `restore`, so a restart or a deployment may lose data. Save"
                    ' and load all of it. If the difference is harmless, put "cache" into its name',
                    is_warning=True,
                )

    def _load(self, snapshot: bytes) -> FSM:
        return load(self._make_fsm(), snapshot)

    def _difference(self, other: FSM) -> str:
        """Say where the state of a machine differs from that of the plain one, or return ""."""
        if is_comparable(other):
            digests = [_digest(each) for each in (self._plain, other, self._plain)]
            return "the `digest` of the state" if digests[2] == digests[0] != digests[1] else ""
        ours, theirs = snapshot_bytes(self._plain), snapshot_bytes(other)
        if ours == theirs:
            return ""
        # Equal states may give other bytes, as with sets, pickle or the timestamp of gzip.
        loaded = map(self._load, (ours, theirs, snapshot_bytes(self._plain)))
        return ", ".join(f"`{name}`" for name in differing_fields(*loaded))

    def _blame_snapshot(self, problem: str) -> str:
        names = ", ".join(f"`{name}`" for name in self._changed)
        cause = f"`snapshot` and `restore` forget or change {names or 'a field'}"
        if self._is_dataclass:
            cause = "a command stores a global list or dict without copying it, or uses `is`"
        return f"a server that has restarted {problem}. Likely cause: {cause}"


def _answer(fsm: Any, request: Log | bytes) -> _Answer:
    """Return the fingerprint and the text of an answer. Of an exception, only the type counts."""
    try:
        answer = outcome_of(fsm, request) if isinstance(request, Log) else fsm.query(request)
    except Exception as error:  # noqa: BLE001 - exceptions are compared like answers
        answer = Failure(type(error).__name__, str(error))
    if isinstance(answer, Failure):
        return _Answer(hash(answer.kind), f"{answer.kind}({short(answer.text)})", answer.kind)
    return _Answer(fingerprint(answer, is_answer=True), short(answer))


def _digest(fsm: Any) -> object:
    digest = fsm.digest()
    return digest.result(_DIGEST_TIMEOUT) if isinstance(digest, Future) else digest
