"""Questions about runs, and those who wait for an answer: local to each server."""

from __future__ import annotations

import heapq
from collections import Counter
from itertools import islice
from typing import Any

from raft.encoding.results import pack_answer
from raft.futures import Future
from raft.shared.fsm.run_commands import Runs, copy_of
from raft.shared.fsm.run_store import ENDED, READY, STATES, RunRecord
from raft.shared.fsm.watches import History

QUESTIONS = "look", "end", "result", "run", "runs", "functions"
_MOST_LISTED = 10_000


class Lookouts:
    """FSM thread only, unless a method says else."""

    def __init__(self, runs: Runs, history: History) -> None:
        self._runs = runs
        self._register = runs.register
        self._history = history
        self._idle: dict[Future[Any], int] = {}  # with their workers
        self._readers: dict[int, list[Future[Any]]] = {}  # of results, by run

    # ---- those who wait ----

    def look(self, worker: int) -> Any:
        """Answer as soon as there is a run for a worker, or the worker is not known any more."""
        known = self._register.workers.get(worker)
        if known is None or self._register.first(known.functions):
            return True
        self._idle = {each: number for each, number in self._idle.items() if not each.done()}
        future: Future[Any] = Future()
        self._idle[future] = worker
        return future

    def result(self, number: int) -> bytes | None:
        """Return the result of a run; None if it goes on, and nothing if it is not known."""
        run = self._register.runs.get(number)
        return b"" if run is None else run.result if run.state in ENDED else None

    def end(self, number: int) -> Any:
        """Answer as `result` does, as soon as the run has ended."""
        if (result := self.result(number)) is not None:
            return result
        future: Future[Any] = Future()
        others = [each for each in self._readers.get(number, ()) if not each.done()]
        self._readers[number] = [*others, future]
        return future

    def tell(self) -> None:
        """Answer those who wait for what a command has done: as many workers as may get a run."""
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
        """Have all who wait ask again: the state is another one now."""
        for future in [*self._idle, *(each for some in self._readers.values() for each in some)]:
            future.fail(TimeoutError("the state is another one now"))

    # ---- for people ----

    def run(self, number: int) -> list[Any] | None:
        """Return a run, None if it is not known."""
        run = self._register.runs.get(number)
        return None if run is None else copy_of(run)

    def runs(self, function: str, state: str, most: int) -> list[list[Any]]:
        """Return the runs that changed their state last, without their data."""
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
        """Return for each function its runs by state, workers, and since when a run is ready.

        Any thread may ask.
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
