"""What the state machine holds of durable functions: runs, workers, and how to find them."""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from raft.encoding.values import dump_value, load_value

READY, RUNNING, WAITING, DONE, FAILED = STATES = "ready", "running", "waiting", "done", "failed"
ENDED = DONE, FAILED

_OVERHEAD = 1000  # bytes that a run takes beside its data, about
_OF_STEP = 200  # the same for a step, or an answer
_FEW = 100  # entries of the past that are not worth looking through


class RunRecord(NamedTuple):
    """One call of a function. Versions are microseconds since 1970, by the leader's clock."""

    number: int  # the version of its start
    function: str
    id: str
    data: bytes  # its arguments
    priority: int
    remember: int  # nanoseconds for which its id is known after its end
    state: str = READY
    version: int = 0  # of the entry that gave it this state: the token of its worker
    due: int = 0  # when it goes on, or is forgotten, by the log's clock; 0 for never
    worker: int = 0
    by: str = ""  # its latest worker, for people
    began: int = 0  # the version at which its first worker took it
    taken: int = 0  # and its latest
    heard: int = 0  # when that worker last asked about it, by the log's clock
    tries: int = 0  # of the step that it is at
    offers: int = 0  # the same, with the workers that gave it back untried
    awaits: str = ""  # the answer that wakes it
    alarm: str = ""  # the step that is recorded if its time wakes it
    result: bytes = b""  # what it has returned or raised
    error: str = ""  # the latest, for people
    listeners: tuple[int, ...] = ()  # runs that get its result as an answer
    steps: tuple[tuple[str, int, bytes], ...] = ()  # name, version and result of each
    answers: Mapping[str, bytes] = {}  # never changed in place

    def weight(self) -> int:
        """Return the bytes that it takes, about."""
        kept = [len(name) + len(value) for name, _, value in self.steps]
        kept += [len(name) + len(value) for name, value in self.answers.items()]
        own = len(self.id) + len(self.data) + len(self.result) + len(self.error)
        return _OVERHEAD + own + sum(kept) + _OF_STEP * len(kept)


class WorkerRecord(NamedTuple):
    """A process that runs functions, for as long as it says so."""

    number: int  # below 0, so that it is not that of a run
    session: bytes
    about: str
    functions: Mapping[str, int]  # how many runs of each may execute at a time; 0 for any number
    ttl: int
    home: int  # see `Runs.renew_worker`
    heard: int = 0  # when, by the log's clock
    due: int = 0


class Agenda:
    """Finds the number with the lowest rank, and of equal ranks the lowest number.

    The order does not depend on what was there before, so a restored server has the same one.
    """

    def __init__(self) -> None:
        self.ranks: dict[int, int] = {}  # by number; in the order in which they came
        self._heap: list[tuple[int, int]] = []  # all but the first may have another rank by now

    def __len__(self) -> int:
        return len(self.ranks)

    def first(self) -> tuple[int, int] | None:
        """Return the first rank and its number. Any thread may look."""
        return next(iter(self._heap[:1]), None)

    def oldest(self) -> int:
        """Return the number that has been there longest, 0 for none. Any thread may look."""
        with suppress(RuntimeError):  # it has changed just now
            return next(iter(self.ranks), 0)
        return 0

    def put(self, number: int, rank: int) -> None:
        """Have a number, with this rank in place of the one before."""
        if self.ranks.get(number) != rank:
            self.ranks[number] = rank
            heapq.heappush(self._heap, (rank, number))
            self._tidy()

    def drop(self, number: int) -> None:
        """Have a number no more, if it is there."""
        if self.ranks.pop(number, None) is not None:
            self._tidy()

    def _tidy(self) -> None:
        if len(self._heap) > 2 * len(self.ranks) + _FEW:
            self._heap = sorted([(rank, number) for number, rank in self.ranks.items()])
        while self._heap and self.ranks.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)


class Line:
    """The runs of one function. Ready ones are ranked by priority, the others by version."""

    def __init__(self) -> None:
        self.by_state = {state: Agenda() for state in STATES}
        self.events: Counter[str] = Counter()  # that this server has seen


class Register:
    """All runs and workers. Only the FSM thread changes them."""

    def __init__(self) -> None:
        self.runs: dict[int, RunRecord] = {}
        self.workers: dict[int, WorkerRecord] = {}
        # What follows is made of these, so that no command has to look through them.
        self.bytes = 0
        self.lines: dict[str, Line] = {}
        self.timers = Agenda()  # of runs and workers
        self.taken: defaultdict[int, set[int]] = defaultdict(set)  # runs by worker

    def put(self, run: RunRecord) -> None:
        """Have a run, in place of what it was."""
        old = self.runs.get(run.number)
        self.runs[run.number] = run
        self.bytes += run.weight() - (old.weight() if old else 0)
        if old is not None and (old.state, old.version) == (run.state, run.version):
            return
        if old is not None:
            self._unlist(old)
        line = self.lines.get(run.function) or self.lines.setdefault(run.function, Line())
        line.by_state[run.state].put(
            run.number, -run.priority if run.state == READY else run.version
        )
        if run.due:
            self.timers.put(run.number, run.due)
        if run.worker:
            self.taken[run.worker].add(run.number)

    def forget(self, number: int) -> None:
        """Have a run no more."""
        run = self.runs.pop(number)
        self.bytes -= run.weight()
        self._unlist(run)
        if not any(self.lines[run.function].by_state.values()):
            del self.lines[run.function]

    def _unlist(self, run: RunRecord) -> None:
        self.lines[run.function].by_state[run.state].drop(run.number)
        self.timers.drop(run.number)
        if run.worker:
            self.taken[run.worker].remove(run.number)
            if not self.taken[run.worker]:
                del self.taken[run.worker]

    def put_worker(self, worker: WorkerRecord) -> None:
        """Have a worker, in place of what it was."""
        self.workers[worker.number] = worker
        self.timers.put(worker.number, worker.due)

    def first(self, functions: Mapping[str, int]) -> int:
        """Return the run that a worker with these functions gets next, 0 for none."""
        heads = [
            head
            for function, most in functions.items()
            if (line := self.lines.get(function)) and (head := line.by_state[READY].first())
            if not 0 < most <= len(line.by_state[RUNNING])
        ]
        return min(heads)[1] if heads else 0

    def rows(self) -> Callable[[], Iterator[list[Any]]]:
        """Return what yields the rows of a snapshot as of now, on any thread.

        Each has a number first, where those of keys have a text.
        """
        records: list[WorkerRecord | RunRecord] = [*self.workers.values(), *self.runs.values()]
        return lambda: ([record.number, dump_value(record)] for record in records)

    def restore(self, number: int, data: bytes) -> None:
        """Take one of these rows."""
        if number < 0:
            self.put_worker(WorkerRecord(*load_value(data)))
            return
        *fields, listeners, steps, answers = load_value(data)
        run = RunRecord._make([*fields, tuple(listeners), tuple(map(tuple, steps)), answers])
        self.put(run)
