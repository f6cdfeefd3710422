"""Read-only queries of `raft.shared`, including the long polls for runs and their results.

Queries do not go through the log, so all state in this module is local to one server. The tables at
the end map each query's wire name to the method that handles it.
"""

import heapq
import threading
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable
from itertools import islice, takewhile
from typing import Any

from raft.encoding.results import dump_result
from raft.futures import Future
from raft.runtime import THREADS, start_thread
from raft.shared.fsm.keyspace import Keyspace
from raft.shared.fsm.run_commands import RunCommandHandler, copy_run_fields
from raft.shared.fsm.run_keys import describe_lines, with_turn_described
from raft.shared.fsm.run_store import (
    FINAL_STATES,
    READY,
    STATES,
    WAITING,
    RunRecord,
    RunStore,
    WorkerRecord,
)

_MAX_LISTED_RUNS = 10_000
_MAX_LISTED_KEYS = 20
_MAX_RESULTS_BYTES = 4 << 20  # of the results in one response
_HEAD_START = 0.025  # seconds that one worker has to claim a run, before the others hear of it
_REMINDER_IDLE_SECONDS = 1.0  # a reminder's thread ends after this time without a request


class KeyQueries:
    """Handlers for queries about keys, leases and workers. Used only on the FSM thread."""

    def __init__(self, keyspace: Keyspace, store: RunStore) -> None:
        self.keyspace = keyspace
        self._store = store
        self.applied_at = THREADS.elapsed()  # local monotonic time of the last applied command

    def get(self, part: str, keys: list[str]) -> dict[str, list[Any]]:
        """Return the value, version and approximate remaining TTL of each key that exists."""
        items, clock_lag = (
            self.keyspace.namespaces.get(part, {}),
            THREADS.elapsed() - self.applied_at,
        )
        return {
            key: list(self.keyspace.describe_key(part, key, clock_lag))
            for key in keys
            if key in items
        }

    def list_page(self, part: str, prefix: str, after: str, limit: int) -> dict[str, list[Any]]:
        """Return up to `limit` sorted entries that match `prefix` and sort after `after`."""
        names = self.keyspace.sorted_keys(part)
        first = max(bisect_left(names, prefix), bisect_right(names, after) if after else 0)
        keys = takewhile(lambda key: key.startswith(prefix), names[first : first + limit])
        return self.get(part, list(keys))

    def watch(self, part: str, prefix: str, since: int) -> Any:
        """Return the changes after version `since`, or a future if there are none yet.

        If the history no longer covers `since`, return the full state instead. The caller must use
        a read barrier, because this server may still have to replay its log. After the barrier, a
        `since` above the current version can only predate the restore of a backup.
        """
        version = self.keyspace.version
        changes = self.keyspace.history.changes_after(since, part, prefix)
        if changes is None:
            items = self.keyspace.namespaces.get(part, {}).items()
            rows = [[key, *item[:2], "merged"] for key, item in items if key.startswith(prefix)]
            return ["state", version, rows]
        return (
            ["changes", version, changes] if changes else self.keyspace.history.wait(part, prefix)
        )

    def known_keys(self, part: str, prefix: str, since: int) -> list[Any]:
        """Return the keys that a watcher at version `since` may know: current and deleted ones.

        The response is the keys, followed by the last two results of
        `ChangeHistory.deletions_after`. The caller must use a read barrier, as for `watch`.
        """
        deleted, *completeness = self.keyspace.history.deletions_after(since, part)
        keys = [*self.keyspace.namespaces.get(part, ()), *deleted]
        return [[key for key in keys if type(key) is str and key.startswith(prefix)], *completeness]

    def sizes(self) -> dict[str, Any]:
        keys = {name: len(items) for name, items in self.keyspace.namespaces.items()}
        return {"bytes": self.keyspace.bytes + self._store.bytes, "keys": keys}

    def size(self, part: str) -> int:
        return len(self.keyspace.namespaces.get(part, ()))

    def list_leases(self, after: list[str], limit: int) -> list[list[Any]]:
        """Return up to `limit` leases, starting after the `[namespace, key]` cursor `after`.

        Each row is: namespace, key, client session, owner id, fencing token, remaining TTL, tries.
        """
        clock_lag, rows = THREADS.elapsed() - self.applied_at, []
        owned = {
            at
            for leases in self.keyspace.leases_by_owner.values()
            for at in leases
            if list(at) > after
        }
        for part, key in heapq.nsmallest(limit, owned):
            item, (_, version, remaining) = (
                self.keyspace.find(part, key),
                self.keyspace.describe_key(part, key, clock_lag),
            )
            client, _, owner = item.owner.partition(b"\0")
            rows.append([part, key, client, owner, version, remaining, item.tries])
        return rows

    def queue_stats(self, parts: list[str]) -> dict[str, list[Any]]:
        """Return the number of leased items and the oldest key of each non-empty queue."""
        owned = {at for leases in self.keyspace.leases_by_owner.values() for at in leases}
        taken, namespaces = Counter(part for part, _ in owned), self.keyspace.namespaces
        return {
            part: [taken[part], next(iter(namespaces[part]))]
            for part in parts
            if part in namespaces
        }

    def remaining_delays(self, numbers: list[int]) -> list[float | None]:
        """Return the approximate seconds until each run wakes or is deleted; None if never."""
        clock_lag, now = THREADS.elapsed() - self.applied_at, self.keyspace.clock.now
        runs = map(self._store.runs.get, numbers)
        return [
            max(0.0, (run.due - now) / 1e9 - clock_lag) if run and run.due else None for run in runs
        ]

    def list_workers(self, function: str) -> list[list[Any]]:
        """Return the description, concurrency limit and run count of each worker of a function."""
        return [
            [
                worker.about,
                worker.functions[function],
                len(self._store.runs_by_worker.get(worker.number, ())),
            ]
            for worker in self._store.workers.values()
            if function in worker.functions
        ]


class Reminder:
    """A timer that calls a function on its own thread, shortly after each request. Thread-safe.

    Requests that arrive during one delay share its call.
    """

    def __init__(self, thread_name: str, delay: float, call: Callable[[], None]) -> None:
        self._thread_name, self._delay, self._call = thread_name, delay, call
        self._wakeup = THREADS.gate()
        self._lock = threading.Lock()  # guards the next two attributes
        self._is_requested = self._has_thread = False

    def request(self) -> None:
        """Schedule a call of the function, at most `delay` seconds from now."""
        with self._lock:
            if not self._has_thread:
                start_thread(self._thread_name, self._run)
            elif not self._is_requested:
                self._wakeup.open()
            self._is_requested = self._has_thread = True

    def _run(self) -> None:
        # Starting a thread for each request would cost more than applying a command does.
        while True:
            time.sleep(self._delay)
            self._is_requested = False  # first, so that a later request gets a call of its own
            self._call()
            self._wakeup.wait(_REMINDER_IDLE_SECONDS)
            with self._lock:
                if not self._is_requested:
                    self._has_thread = False
                    return


class RunQueries:
    """Handlers for queries about runs, including the long polls of workers and result readers.

    Used only on the FSM thread, except where a method says otherwise.
    """

    def __init__(self, runs: RunCommandHandler) -> None:
        self._runs = runs
        self._store = runs.store
        self._reminder = Reminder("raft-shared-remind", _HEAD_START, self._remind_idle_workers)
        self._idle_workers: dict[
            Future[Any], int
        ] = {}  # maps each pending long poll to its worker number
        self._result_waiters: dict[
            int, list[Future[Any]]
        ] = {}  # long polls for a result, by run number

    # ---- long polls ----

    def wait_for_work(self, worker: int) -> Any:
        """Long-poll until a run is ready for a worker, or the worker is no longer registered.

        Return True if that is already the case, and otherwise a future that completes with True.
        """
        record = self._store.workers.get(worker)
        if record is None or self._store.next_ready_run(record.functions):
            return True
        self._idle_workers = {
            each: number for each, number in self._idle_workers.items() if not each.done()
        }
        future: Future[Any] = Future()
        self._idle_workers[future] = worker
        return future

    def result(self, number: int) -> bytes | None:
        """Return a run's encoded result: None if it is unfinished, `b""` if it is unknown."""
        run = self._store.runs.get(number)
        return b"" if run is None else run.result if run.state in FINAL_STATES else None

    def wait_for_result(self, number: int) -> Any:
        """Long-poll for a run's result. Return a future if the run has not ended yet."""
        if (result := self.result(number)) is not None:
            return result
        future: Future[Any] = Future()
        others = [each for each in self._result_waiters.get(number, ()) if not each.done()]
        self._result_waiters[number] = [*others, future]
        return future

    def results(self, numbers: list[int]) -> dict[int, bytes | None]:
        """Return `result` by run number. Above a size limit, omit the remaining runs that ended."""
        results, size = dict[int, bytes | None](), 0
        for number in numbers:
            if not (result := self.result(number)) or size < _MAX_RESULTS_BYTES:
                results[number] = result
                size += len(result or b"")
        return results

    def wait_for_any_result(self, numbers: list[int]) -> Any:
        """Long-poll until one of the runs has ended. The response is not None, and says no more."""
        if any(self.result(number) is not None for number in numbers):
            return True
        future: Future[Any] = Future()
        for number in numbers:
            others = [each for each in self._result_waiters.get(number, ()) if not each.done()]
            self._result_waiters[number] = [*others, future]
        return future

    def notify_waiters(self) -> None:
        """Complete the long polls that the last command has satisfied.

        Wake at most one idle worker for each run that may have become available.
        """
        runs = self._runs
        while runs.finished_runs:
            run = runs.finished_runs.pop()
            for future in self._result_waiters.pop(run.number, ()):
                future.respond(run.result)
        for future, number in list(self._idle_workers.items()) if runs.pending_wakeups else ():
            if (worker := self._store.workers.get(number)) is not None:
                ready = self._store.runs.get(self._store.next_ready_run(worker.functions))
                if ready is None or future.done():
                    continue
                if not runs.pending_wakeups or not self._is_turn_of(worker, ready):
                    self._reminder.request()
                    continue
                runs.pending_wakeups -= 1
            del self._idle_workers[future]
            future.respond(True)
        runs.pending_wakeups = 0

    def _is_turn_of(self, worker: WorkerRecord, run: RunRecord) -> bool:
        """Return True if a worker should be told now that a run is ready.

        If each server told a worker of a single run, all but one would claim in vain. So all
        servers choose the same idle worker. It may be paused, so a reminder tells the others.
        """
        store = self._store
        if len(store.by_function[run.function].by_state[READY]) > 1:
            return True
        host = self._runs.keyspace.caller_session.partition(b"/")[0] + b"/"
        idle = [
            (not each.session.startswith(host), each.number)
            for each in store.workers.values()
            if run.function in each.functions and each.number not in store.runs_by_worker
        ]
        return not idle or min(idle)[1] == worker.number

    def has_idle_worker(self) -> bool:
        """Return True if a worker without runs is waiting on this server. Thread-safe."""
        return not self._store.runs_by_worker.keys() >= set(self._idle_workers.copy().values())

    def announce_start(self, function: str) -> bool:
        """Tell a waiting worker without runs that a run is about to be ready. Thread-safe.

        Return True if there was one. Its claim finds nothing if the start creates no run, which is
        harmless. A function at its limit of concurrency would have that happen at each start.
        """
        for future, number in self._idle_workers.copy().items():
            worker = self._store.workers.get(number)
            is_free = worker is not None and worker.functions.get(function) == 0
            if is_free and number not in self._store.runs_by_worker and future.respond(True):
                return True
        return False

    def _remind_idle_workers(self) -> None:
        """Tell all waiting workers of the runs that are still ready. Runs on its own thread."""
        for future, number in self._idle_workers.copy().items():
            worker = self._store.workers.get(number)
            if worker is not None and self._store.next_ready_run(worker.functions):
                future.respond(True)

    def fail_waiters(self) -> None:
        """Fail all long polls after a snapshot restore, so that their clients poll again."""
        for future in [
            *self._idle_workers,
            *(each for some in self._result_waiters.values() for each in some),
        ]:
            future.fail(TimeoutError("the state was restored from a snapshot: retry the query"))

    # ---- inspection ----

    def is_v4_enabled(self) -> bool:
        return self._store.is_v4_enabled

    def has_stopped_waiting(self, number: int, signal: str, alarm: str) -> bool:
        """Return True if a run's wait for `signal` has timed out, and it waits for something else.

        `alarm` is the step that records the timeout. A run that is executing may be about to wait
        for the signal again, and so may one whose wait has timed out more than once.
        """
        run = self._store.runs.get(number)
        if run is None or not run.alarm or run.awaits == signal:
            return False
        return sum(name == alarm for name, _, _ in run.steps) == 1

    def get_run(self, number: int) -> list[Any] | None:
        """Return the fields of a run's record, or None if the run is unknown."""
        run = self._store.runs.get(number)
        return None if run is None else copy_run_fields(with_turn_described(self._store, run))

    def list_runs(
        self, function: str, state: str, limit: int, is_cancelled: bool | None = None
    ) -> list[list[Any]]:
        """Return up to `limit` runs, latest state change first, without arguments or results.

        An empty `function` or `state` matches all runs, and so does None for `is_cancelled`.
        """
        limit, known = min(limit, _MAX_LISTED_RUNS), self._store.runs
        matches = [
            known[number]
            for name, index in self._store.by_function.items()
            for run_state, heap in index.by_state.items()
            if function in ("", name) and state in ("", run_state)
            for number in islice(
                (i for i in reversed(heap.ranks) if is_cancelled in (None, i in index.cancelled)),
                limit,
            )
        ]
        return [
            _without_payloads(with_turn_described(self._store, run))
            for run in heapq.nlargest(limit, matches, lambda run: run.version)
        ]

    def count_cancelled(self) -> dict[str, int]:
        """Return, by function, how many of the failed runs were cancelled."""
        return {name: len(index.cancelled) for name, index in self._store.by_function.items()}

    def list_schedules(self) -> list[dict[str, Any]]:
        return self._runs.schedules.describe()

    def list_key_lines(self) -> list[dict[str, Any]]:
        """Return the keys whose queued runs most need attention."""
        return describe_lines(self._store, _MAX_LISTED_KEYS, _is_stuck)

    def list_mismatches(self) -> list[list[Any]]:
        """Return each function whose runs wait for other code, their count, and the oldest one."""
        rows: list[list[Any]] = []
        for name, index in sorted(self._store.by_function.items()):
            waiting = map(self._store.runs.__getitem__, index.by_state[WAITING].ranks)
            if numbers := [run.number for run in waiting if _waits_for_other_code(run)]:
                rows.append([name, len(numbers), min(numbers)])
        return rows

    def function_stats(self) -> dict[str, dict[str, Any]]:
        """Return statistics for each durable function. Can be called from any thread.

        The statistics are the number of runs in each state, the number of workers, event counts,
        and the time since which the oldest ready run has been waiting.
        """
        workers = Counter[str]()
        for worker in list(self._store.workers.values()):
            workers.update(worker.functions.keys())
        indexes, stats = dict(self._store.by_function), {}
        for name in sorted({*indexes, *workers, *self._runs.schedules.functions()}):
            index = indexes.get(name)
            counts = {state: len(index.by_state[state]) if index else 0 for state in STATES}
            oldest = self._store.runs.get(index.by_state[READY].oldest() if index else 0)
            stats[name] = counts | {
                "workers": workers[name],
                "ready_since": oldest and oldest.version / 1e6,
                "events": dict(index.events) if index else {},
            }
        return stats


def _waits_for_other_code(run: RunRecord) -> bool:
    """Return True if a waiting run has an error text, but no exception that it could retry."""
    return bool(run.error) and not (run.result or run.awaits or run.alarm)


def _is_stuck(run: RunRecord) -> bool:
    return run.state == WAITING and _waits_for_other_code(run)


def _without_payloads(run: RunRecord) -> list[Any]:
    steps = tuple((name, version, b"") for name, version, _ in run.steps)
    return copy_run_fields(
        run._replace(data=b"", result=run.result and dump_result(None), steps=steps, answers={})
    )


# Clients send these wire names with positional arguments, so both are part of the protocol.
KEY_QUERIES: dict[str, Callable[..., Any]] = {
    "get": KeyQueries.get,
    "list": KeyQueries.list_page,
    "watch": KeyQueries.watch,
    "known": KeyQueries.known_keys,
    "sizes": KeyQueries.sizes,
    "size": KeyQueries.size,
    "owners": KeyQueries.list_leases,
    "queues": KeyQueries.queue_stats,
    "dues": KeyQueries.remaining_delays,
    "workers": KeyQueries.list_workers,
}
RUN_QUERIES: dict[str, Callable[..., Any]] = {
    "look": RunQueries.wait_for_work,
    "end": RunQueries.wait_for_result,
    "result": RunQueries.result,
    "ends": RunQueries.wait_for_any_result,
    "results": RunQueries.results,
    "run": RunQueries.get_run,
    "runs": RunQueries.list_runs,
    "cancelled": RunQueries.count_cancelled,
    "v4": RunQueries.is_v4_enabled,
    "late": RunQueries.has_stopped_waiting,
    "schedules": RunQueries.list_schedules,
    "lines": RunQueries.list_key_lines,
    "mismatches": RunQueries.list_mismatches,
    "functions": RunQueries.function_stats,
}
