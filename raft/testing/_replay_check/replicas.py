"""Applies a test's commands and queries to three new state machines, and compares them.

The *plain* machine is the reference. The *late* one has other clocks, so a state that differs there
is not deterministic. The *restarted* one is restored from its snapshot after each command, so a
difference that only it shows is the snapshot's fault. An answer that the late machine gives
differently proves nothing, because it may be a duration. The test's own machine is never compared,
because the test may have changed it directly.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

from raft.engine.fsm.validation import is_comparable
from raft.interfaces import FSM
from raft.persistent import PersistentFSM
from raft.runtime import THREADS
from raft.testing._replay_check.fields import LostFields, differing_fields, fingerprint, load
from raft.testing._replay_check.traces import Trace
from raft.testing.determinism import Failure, outcome_of, short, snapshot_bytes
from raft.types import Log

_TIME_LIMIT = 5.0  # seconds after which no further step is replayed, as with a large state
_DIGEST_TIMEOUT = 60.0  # seconds
_CONFIRMATIONS = 3  # further replays that must show a loss too


class Step(NamedTuple):
    """A command, or the question of a query."""

    request: Log | bytes
    trace: Trace


class _Finding(NamedTuple):
    text: str
    # Identifies a finding that must be confirmed, in another replay. None if it is certain.
    key: object = None


def find_mistake(make_fsm: Callable[[], FSM], steps: Sequence[Step]) -> str:
    """Describe the first mistake that the steps show, or return ""."""
    replicas, deadline = _Replicas(make_fsm), THREADS.monotonic() + _TIME_LIMIT
    commands: list[Step] = []
    dismissed, place = set(), "before the first command"
    for step in steps:
        earlier = list(commands)
        if isinstance(step.request, Log):
            commands.append(step)
            place = f"after command {len(commands)}, {short(step.request.data)}"
        for text, key in replicas.run(step):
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
        self._lost_fields = None if self._restarted is None else LostFields(self._plain)
        self._lagging: FSM | None = None  # restores each snapshot over the one before
        self._changed: list[str] = []  # the attributes in which the restarted machine differs

    def run(self, step: Step) -> Iterator[_Finding]:
        """Pass a step to all machines, and yield what differs."""
        request, seed = step.request, random.getstate()
        plain = restarted = _answer(self._plain, request)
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
                    " into the command, and take the time from `log.appended_at` or `db.now`"
                )
            # Without a changed attribute, the machines may share a state outside themselves.
            if self._changed and late[0] == plain[0] != restarted[0]:
                what = "that command" if isinstance(request, Log) else f"the query {short(request)}"
                problem = f"answers {what} with {restarted[1]} instead of {plain[1]}"
                yield _Finding(self._blame_snapshot(problem), request)
            if isinstance(request, Log):
                yield from self._restart()
        except Exception as error:  # noqa: BLE001 - the user's code may raise anything
            yield _Finding(f"`snapshot`, `restore` or `digest` raises {short(error)}")

    def _restart(self) -> Iterator[_Finding]:
        if self._restarted is None or self._lost_fields is None:
            return
        before, snapshot = self._restarted, snapshot_bytes(self._restarted)
        self._restarted = self._load(snapshot)
        self._changed = differing_fields(self._plain, self._restarted, self._late)
        for text in self._lost_fields.describe(before, self._restarted):
            yield _Finding(text, text)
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
        return (
            f"a server that has restarted {problem}. Likely cause: `snapshot` and `restore` forget"
            f" or change {names or 'a field'}"
        )


def _answer(fsm: Any, request: Log | bytes) -> tuple[int, str]:
    """Return the fingerprint and the text of an answer. Of an exception, only the type counts."""
    try:
        answer = outcome_of(fsm, request) if isinstance(request, Log) else fsm.query(request)
    except Exception as error:  # noqa: BLE001 - exceptions are compared like answers
        answer = Failure(type(error).__name__, str(error))
    if isinstance(answer, Failure):
        return hash(answer.kind), f"{answer.kind}({short(answer.text)})"
    return fingerprint(answer, is_answer=True), short(answer)


def _digest(fsm: Any) -> object:
    digest = fsm.digest()
    return digest.result(_DIGEST_TIMEOUT) if isinstance(digest, Future) else digest
