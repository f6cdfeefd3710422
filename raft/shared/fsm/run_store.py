"""The replicated state of durable functions: run and worker records, and their indexes."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from raft.encoding.values import dump_value, load_value

READY, RUNNING, WAITING, DONE, FAILED = STATES = "ready", "running", "waiting", "done", "failed"
FINAL_STATES = DONE, FAILED
CANCELLED_MESSAGE = "the run was cancelled"
TURN_SIGNAL = "its turn"  # what a run awaits while another run has its key

PUBLIC_FIELD_COUNT = 23
"""The number of `RunRecord` fields that clients receive."""

_V4_ROW = 0  # the number of the snapshot row that says that version 4 is in use
RUN_OVERHEAD_BYTES = 1000  # estimated bytes of memory per run, in addition to its data
KEY_OVERHEAD_BYTES = 1000  # estimated further bytes per run with a key, for a `KeyLine`
_STEP_OVERHEAD_BYTES = 200  # estimated bytes of memory per step or signal, in addition to its data
_HEAP_SLACK = 100  # stale entries tolerated in a heap before it is rebuilt


class RunRecord(NamedTuple):
    """The stored state of a run, which is one call of a durable function.

    Versions double as timestamps: they are microseconds since the epoch on the leader's clock.
    """

    number: int  # version of the command that started the run
    function: str
    id: str
    data: bytes  # the encoded arguments
    priority: int
    remember: int  # nanoseconds for which the id is retained after the run has ended
    state: str = READY
    version: int = 0  # version of the last state change, which is the worker's fencing token
    due: int = 0  # log clock time at which the run wakes or is deleted; 0 means never
    worker: int = 0
    by: str = ""  # description of the most recent worker, for display
    began: int = 0  # version at which a worker first claimed the run
    taken: int = 0  # version at which a worker last claimed the run
    heard: int = 0  # log clock time at which the worker last confirmed that it owns the run
    tries: int = 0  # attempts at the current step
    offers: int = 0  # like `tries`, but includes claims that a worker returned without trying
    awaits: str = ""  # name of the signal that wakes the run
    alarm: str = ""  # name of the step to record if the timer wakes the run
    result: bytes = b""  # the encoded return value or exception
    error: str = ""  # text of the most recent error, for display
    listeners: tuple[int, ...] = ()  # runs to signal with this run's result
    steps: tuple[tuple[str, int, bytes], ...] = ()  # name, version and result of each step
    answers: Mapping[str, bytes] = {}  # received signals by name; never modified in place
    # Only version 4 commands set the remaining fields. Clients never see them, and snapshots omit
    # them while they are empty.
    cancel_pending: bool = False  # a cancel with cleanup is waiting for the current step to end
    message_keys: tuple[bytes, ...] = ()  # the idempotency keys of the received messages
    key: str = ""  # runs of one function with the same key execute one at a time
    has_turn: bool = False  # the run holds its key, unless it has ended

    @property
    def is_queued(self) -> bool:
        """True if the run would be ready, but another run holds its key."""
        return bool(self.key) and self.awaits == TURN_SIGNAL and not self.has_turn

    @property
    def has_ended(self) -> bool:
        """True if the run is done or failed, and no worker is still executing its code."""
        return self.state in FINAL_STATES and not self.worker

    @property
    def is_cancelled(self) -> bool:
        """True if the run has failed because it was cancelled."""
        return self.state == FAILED and self.error == CANCELLED_MESSAGE

    def estimated_size(self) -> int:
        """Return the run's estimated memory use in bytes."""
        size = len(self.id) + len(self.data) + len(self.result) + len(self.error)
        for name, _, value in self.steps:
            size += len(name) + len(value)
        if self.answers:
            size += sum(map(len, self.answers)) + sum(map(len, self.answers.values()))
        if self.key:
            size += KEY_OVERHEAD_BYTES + len(self.key)
        count = len(self.steps) + len(self.answers)
        return RUN_OVERHEAD_BYTES + size + _STEP_OVERHEAD_BYTES * count


class WorkerRecord(NamedTuple):
    """A registered worker process. It is removed if it does not renew its lease in time."""

    number: int  # negative, so that it cannot collide with a run number
    session: bytes
    about: str
    functions: Mapping[str, int]  # concurrency limit by function name; 0 means unlimited
    ttl: int
    home: int  # id of the node's process if the worker runs inside it, else 0
    heard: int = 0  # log clock time of the last lease renewal
    due: int = 0


class IndexedHeap:
    """A priority queue of run or worker numbers that supports updates and removal.

    Numbers are ordered by rank, with ties broken by the number itself. The order does not depend on
    the history of operations, so a server restored from a snapshot has the same order.
    """

    def __init__(self) -> None:
        self.ranks: dict[int, int] = {}  # maps each number to its rank, in insertion order
        # (rank, number); any entry but the first may be stale.
        self._heap: list[tuple[int, int]] = []

    def __len__(self) -> int:
        return len(self.ranks)

    def first(self) -> tuple[int, int] | None:
        """Return the lowest `(rank, number)` pair, or None if the queue is empty. Thread-safe."""
        return next(iter(self._heap[:1]), None)

    def oldest(self) -> int:
        """Return the number that was inserted first, or 0 if the queue is empty. Thread-safe."""
        with suppress(RuntimeError):  # the FSM thread resized the dict during the read
            return next(iter(self.ranks), 0)
        return 0

    def put(self, number: int, rank: int) -> None:
        """Insert a number, or update its rank if it is already present."""
        if self.ranks.get(number) != rank:
            self.ranks[number] = rank
            heapq.heappush(self._heap, (rank, number))
            self._prune()

    def discard(self, number: int) -> None:
        """Remove a number if it is present."""
        if self.ranks.pop(number, None) is not None:
            self._prune()

    def _prune(self) -> None:
        if len(self._heap) > 2 * len(self.ranks) + _HEAP_SLACK:
            self._heap = sorted([(rank, number) for number, rank in self.ranks.items()])
        while self._heap and self.ranks.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)


class KeyLine:
    """The runs of one function and key that have not ended. See `run_keys.py` for the rules."""

    def __init__(self) -> None:
        self.holder = 0  # the run that has the turn
        self.queued = IndexedHeap()  # oldest first
        self.not_begun = IndexedHeap()  # newest first; includes delayed runs


class FunctionIndex:
    """The runs of one function, indexed by state.

    Ready runs are ranked by priority, and all other runs by the version of their last state change.
    """

    def __init__(self) -> None:
        self.by_state = {state: IndexedHeap() for state in STATES}
        self.cancelling: set[int] = set()  # cancelled runs whose last step is still executing
        self.cancelled: set[int] = set()  # the failed runs that were cancelled
        self.events: Counter[str] = Counter()  # for metrics; local to this server
        self.lines: dict[str, KeyLine] = {}
        self.queued = IndexedHeap()  # the queued runs of all keys, longest wait first

    def add_to_line(self, run: RunRecord) -> None:
        """Index a run that has a key."""
        if run.has_ended:
            return
        line = self.lines.get(run.key) or self.lines.setdefault(run.key, KeyLine())
        if run.has_turn:
            line.holder = run.number
        if run.is_queued:
            line.queued.put(run.number, run.number)
            self.queued.put(run.number, run.version)
        if not run.began:
            line.not_begun.put(run.number, -run.number)

    def remove_from_line(self, run: RunRecord) -> None:
        """Undo `add_to_line`."""
        if run.has_ended:
            return
        line = self.lines[run.key]
        if run.has_turn:
            line.holder = 0
        for heap in line.queued, line.not_begun, self.queued:
            heap.discard(run.number)
        if not (line.holder or line.queued or line.not_begun):
            del self.lines[run.key]


class RunStore:
    """Stores all runs and workers. Only the FSM thread may modify the store."""

    def __init__(self) -> None:
        self.runs: dict[int, RunRecord] = {}
        self.workers: dict[int, WorkerRecord] = {}
        self.is_v4_enabled = False  # set by the `EnableV4` command
        # The remaining attributes are derived from the records, so that no command has to scan
        # them.
        self.bytes = 0
        self.by_function: dict[str, FunctionIndex] = {}
        self.timers = IndexedHeap()  # deadlines of both runs and workers
        # Run numbers by worker number.
        self.runs_by_worker: defaultdict[int, set[int]] = defaultdict(set)

    def put(self, run: RunRecord) -> None:
        """Insert or replace a run, and update the indexes."""
        old = self.runs.get(run.number)
        self.runs[run.number] = run
        self.bytes += run.estimated_size() - (old.estimated_size() if old else 0)
        if old is not None:
            is_same = (old.state, old.version, old.worker) == (run.state, run.version, run.worker)
            # One entry can move a run from its delay to its key's line, and back to a new delay.
            if is_same and (not run.key or _scheduling(old) == _scheduling(run)):
                return
            self._remove_from_indexes(old)
        index = self.by_function.get(run.function) or self.by_function.setdefault(
            run.function, FunctionIndex()
        )
        index.by_state[run.state].put(
            run.number, -run.priority if run.state == READY else run.version
        )
        if run.is_cancelled:
            index.cancelled.add(run.number)
        if run.due:
            self.timers.put(run.number, run.due)
        if run.worker:
            self.runs_by_worker[run.worker].add(run.number)
            if run.state != RUNNING:
                index.cancelling.add(run.number)
        if run.key:
            index.add_to_line(run)

    def add_step(self, run: RunRecord, step: tuple[str, int, bytes], **fields: Any) -> RunRecord:
        """Append a step to a stored run, in less time than `put` needs to measure all its steps.

        `fields` are set too. They must not affect the indexes, or the size except through `error`.
        """
        new = self.runs[run.number] = run._replace(steps=(*run.steps, step), **fields)
        self.bytes += _STEP_OVERHEAD_BYTES + len(step[0]) + len(step[2])
        self.bytes += len(new.error) - len(run.error)
        return new

    def add_signal(self, run: RunRecord, name: str, value: bytes) -> None:
        """Add a new signal to a stored run, in less time than `put` needs to measure the run."""
        self.runs[run.number] = run._replace(answers={**run.answers, name: value})
        self.bytes += _STEP_OVERHEAD_BYTES + len(name) + len(value)

    def delete(self, number: int) -> None:
        """Delete a run and its index entries."""
        run = self.runs.pop(number)
        self.bytes -= run.estimated_size()
        self._remove_from_indexes(run)
        if not any(self.by_function[run.function].by_state.values()):
            del self.by_function[run.function]

    def _remove_from_indexes(self, run: RunRecord) -> None:
        self.by_function[run.function].by_state[run.state].discard(run.number)
        self.by_function[run.function].cancelled.discard(run.number)
        self.timers.discard(run.number)
        if run.worker:
            self.by_function[run.function].cancelling.discard(run.number)
            self.runs_by_worker[run.worker].remove(run.number)
            if not self.runs_by_worker[run.worker]:
                del self.runs_by_worker[run.worker]
        if run.key:
            self.by_function[run.function].remove_from_line(run)

    def key_line(self, function: str, key: str) -> KeyLine | None:
        """Return the line of a key, or None if all its runs have ended."""
        index = self.by_function.get(function)
        return None if index is None else index.lines.get(key)

    def key_holder(self, run: RunRecord) -> int:
        """Return the number of the run that has the turn for the key of `run`, or 0."""
        line = self.key_line(run.function, run.key)
        return 0 if line is None else line.holder

    def put_worker(self, worker: WorkerRecord) -> None:
        """Insert or replace a worker, and schedule the expiry of its lease."""
        self.workers[worker.number] = worker
        self.timers.put(worker.number, worker.due)

    def next_ready_run(self, functions: Mapping[str, int]) -> int:
        """Return the number of the next ready run among `functions`, or 0 if there is none.

        A function that has reached its concurrency limit is skipped.
        """
        heads = [
            head
            for function, limit in functions.items()
            if (index := self.by_function.get(function)) and (head := index.by_state[READY].first())
            if not 0 < limit <= len(index.by_state[RUNNING]) + len(index.cancelling)
        ]
        return min(heads)[1] if heads else 0

    def snapshot_rows(self) -> Callable[[], Iterator[list[Any]]]:
        """Capture the current records, and return a function that yields them as snapshot rows.

        The returned function can be called from any thread. Each row starts with an integer, which
        distinguishes it from a keyspace row, which starts with a string.
        """
        workers, runs = list(self.workers.values()), list(self.runs.values())
        is_v4_enabled = self.is_v4_enabled

        def rows() -> Iterator[list[Any]]:
            if is_v4_enabled:
                yield [_V4_ROW, b""]
            for worker in workers:
                yield [worker.number, dump_value(worker)]
            for run in runs:
                has_v4_fields = any(run[PUBLIC_FIELD_COUNT:])
                yield [run.number, dump_value(run if has_v4_fields else run[:PUBLIC_FIELD_COUNT])]

        return rows

    def restore_row(self, number: int, data: bytes) -> None:
        """Restore one of the rows that `snapshot_rows` yields."""
        if number == _V4_ROW:
            self.is_v4_enabled = True
        elif number < 0:
            self.put_worker(WorkerRecord(*load_value(data)))
        else:
            run = RunRecord(*load_value(data))
            steps = tuple((name, version, value) for name, version, value in run.steps)
            listeners, message_keys = tuple(run.listeners), tuple(run.message_keys)
            self.put(run._replace(steps=steps, listeners=listeners, message_keys=message_keys))


def _scheduling(run: RunRecord) -> tuple[int, int, str, bool]:
    return run.due, run.priority, run.awaits, run.has_turn
