"""Read-only queries of `raft.shared`, including the long polls for runs and their results.

Queries do not go through the log, so all state in this module is local to one server. The tables at
the end map each query's wire name to the method that handles it.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable
from itertools import islice, takewhile
from typing import Any

from raft.encoding.results import pack_answer
from raft.futures import Future
from raft.runtime import THREADS
from raft.shared.fsm.keyspace import Items
from raft.shared.fsm.run_commands import Runs, copy_of
from raft.shared.fsm.run_store import ENDED, READY, STATES, Register, RunRecord
from raft.shared.fsm.watches import History

_MOST_LISTED = 10_000


class Questions:
    """Handlers for queries about keys, leases and workers. Used only on the FSM thread."""

    def __init__(self, items: Items, register: Register) -> None:
        self.items = items
        self._register = register
        self.applied_at = THREADS.elapsed()  # local monotonic time of the last applied command

    def get(self, part: str, keys: list[str]) -> dict[str, list[Any]]:
        """Return the value, version and approximate remaining TTL of each key that exists."""
        there, late = self.items.parts.get(part, {}), THREADS.elapsed() - self.applied_at
        return {key: list(self.items.row(part, key, late)) for key in keys if key in there}

    def page(self, part: str, prefix: str, after: str, most: int) -> dict[str, list[Any]]:
        """Return up to `most` entries, in key order, that match `prefix` and sort after `after`."""
        names = self.items.names_in(part)
        first = max(bisect_left(names, prefix), bisect_right(names, after) if after else 0)
        found = takewhile(lambda key: key.startswith(prefix), names[first : first + most])
        return self.get(part, list(found))

    def watch(self, part: str, prefix: str, since: int) -> Any:
        """Return the changes after version `since`, or a future if there are none yet.

        If the history no longer covers `since`, return the full state instead. The caller must use
        a read barrier, because this server may still have to replay its log. After the barrier, a
        `since` above the current version can only predate the restore of a backup.
        """
        version = self.items.version
        changes = self.items.history.after(since, part, prefix) if since <= version else None
        if changes is None:
            there = self.items.parts.get(part, {}).items()
            rows = [[key, *item[:2], "merged"] for key, item in there if key.startswith(prefix)]
            return ["state", version, rows]
        return ["changes", version, changes] if changes else self.items.history.wait(part, prefix)

    def sizes(self) -> dict[str, Any]:
        keys = {name: len(items) for name, items in self.items.parts.items()}
        return {"bytes": self.items.bytes + self._register.bytes, "keys": keys}

    def size(self, part: str) -> int:
        return len(self.items.parts.get(part, ()))

    def owners(self, after: list[str], most: int) -> list[list[Any]]:
        """Return up to `most` leases, starting after the `[namespace, key]` cursor `after`.

        Each row is: namespace, key, client session, owner id, fencing token, remaining TTL, tries.
        """
        late, rows = THREADS.elapsed() - self.applied_at, []
        owned = {at for there in self.items.held.values() for at in there if list(at) > after}
        for part, key in heapq.nsmallest(most, owned):
            item, (_, version, left) = self.items.find(part, key), self.items.row(part, key, late)
            client, _, owner = item.owner.partition(b"\0")
            rows.append([part, key, client, owner, version, left, item.tries])
        return rows

    def queues(self, parts: list[str]) -> dict[str, list[Any]]:
        """Return the number of leased items and the oldest key of each non-empty queue."""
        owned = {at for there in self.items.held.values() for at in there}
        taken, known = Counter(part for part, _ in owned), self.items.parts
        return {part: [taken[part], next(iter(known[part]))] for part in parts if part in known}

    def dues(self, numbers: list[int]) -> list[float | None]:
        """Return the approximate seconds until each run wakes or is deleted; None if never."""
        late, now = THREADS.elapsed() - self.applied_at, self.items.clock.now
        runs = map(self._register.runs.get, numbers)
        return [max(0.0, (run.due - now) / 1e9 - late) if run and run.due else None for run in runs]

    def workers(self, function: str) -> list[list[Any]]:
        """Return the description, concurrency limit and run count of each worker of a function."""
        return [
            [each.about, each.functions[function], len(self._register.taken.get(each.number, ()))]
            for each in self._register.workers.values()
            if function in each.functions
        ]


class Lookouts:
    """Handlers for queries about runs, including the long polls of workers and result readers.

    Used only on the FSM thread, except where a method says otherwise.
    """

    def __init__(self, runs: Runs, history: History) -> None:
        self._runs = runs
        self._register = runs.register
        self._history = history
        self._idle: dict[Future[Any], int] = {}  # maps each pending long poll to its worker number
        self._readers: dict[int, list[Future[Any]]] = {}  # long polls for a result, by run number

    # ---- long polls ----

    def look(self, worker: int) -> Any:
        """Long-poll until a run is ready for a worker, or the worker is no longer registered.

        Return True if that is already the case, and otherwise a future that completes with True.
        """
        known = self._register.workers.get(worker)
        if known is None or self._register.first(known.functions):
            return True
        self._idle = {each: number for each, number in self._idle.items() if not each.done()}
        future: Future[Any] = Future()
        self._idle[future] = worker
        return future

    def result(self, number: int) -> bytes | None:
        """Return a run's encoded result: None if it is unfinished, `b""` if it is unknown."""
        run = self._register.runs.get(number)
        return b"" if run is None else run.result if run.state in ENDED else None

    def end(self, number: int) -> Any:
        """Long-poll for a run's result. Return a future if the run has not ended yet."""
        if (result := self.result(number)) is not None:
            return result
        future: Future[Any] = Future()
        others = [each for each in self._readers.get(number, ()) if not each.done()]
        self._readers[number] = [*others, future]
        return future

    def tell(self) -> None:
        """Complete the long polls that the last command has satisfied.

        Wake at most one idle worker for each run that may have become available.
        """
        runs = self._runs
        while runs.ended:
            run = runs.ended.pop()
            for future in self._readers.pop(run.number, ()):
                self._history.answer(future, run.result)
        for future, number in list(self._idle.items()) if runs.openings else ():
            worker = self._register.workers.get(number)
            if worker is not None:
                if future.done() or not runs.openings or not self._register.first(worker.functions):
                    continue
                runs.openings -= 1
            del self._idle[future]
            self._history.answer(future, True)
        runs.openings = 0

    def dismiss(self) -> None:
        """Fail all long polls after a snapshot restore, so that their clients poll again."""
        for future in [*self._idle, *(each for some in self._readers.values() for each in some)]:
            future.fail(TimeoutError("the state was restored from a snapshot: retry the query"))

    # ---- inspection ----

    def run(self, number: int) -> list[Any] | None:
        """Return the fields of a run's record, or None if the run is unknown."""
        run = self._register.runs.get(number)
        return None if run is None else copy_of(run)

    def runs(self, function: str, state: str, most: int) -> list[list[Any]]:
        """Return up to `most` runs, latest state change first, without arguments or results.

        An empty `function` or `state` matches all runs.
        """
        most, known = min(most, _MOST_LISTED), self._register.runs
        found = [
            known[number]
            for name, line in self._register.lines.items()
            for each, agenda in line.by_state.items()
            if function in ("", name) and state in ("", each)
            for number in islice(reversed(agenda.ranks), most)
        ]
        return [_in_short(run) for run in heapq.nlargest(most, found, lambda run: run.version)]

    def functions(self) -> dict[str, dict[str, Any]]:
        """Return statistics for each durable function. Can be called from any thread.

        The statistics are the number of runs in each state, the number of workers, event counts,
        and the time since which the oldest ready run has been waiting.
        """
        workers = Counter[str]()
        for worker in list(self._register.workers.values()):
            workers.update(worker.functions.keys())
        lines, found = dict(self._register.lines), {}
        for name in sorted(lines.keys() | workers.keys()):
            line = lines.get(name)
            counts = {state: len(line.by_state[state]) if line else 0 for state in STATES}
            oldest = self._register.runs.get(line.by_state[READY].oldest() if line else 0)
            found[name] = counts | {
                "workers": workers[name],
                "ready_since": oldest and oldest.version / 1e6,
                "events": dict(line.events) if line else {},
            }
        return found


def _in_short(run: RunRecord) -> list[Any]:
    steps = tuple((name, version, b"") for name, version, _ in run.steps)
    return copy_of(
        run._replace(data=b"", result=run.result and pack_answer(None), steps=steps, answers={})
    )


# Released clients send these wire names with positional arguments, so neither the names nor the
# order of the arguments may change.
KEY_QUERIES: dict[str, Callable[..., Any]] = {
    "get": Questions.get,
    "list": Questions.page,
    "watch": Questions.watch,
    "sizes": Questions.sizes,
    "size": Questions.size,
    "owners": Questions.owners,
    "queues": Questions.queues,
    "dues": Questions.dues,
    "workers": Questions.workers,
}
RUN_QUERIES: dict[str, Callable[..., Any]] = {
    "look": Lookouts.look,
    "end": Lookouts.end,
    "result": Lookouts.result,
    "run": Lookouts.run,
    "runs": Lookouts.runs,
    "functions": Lookouts.functions,
}
