"""The rules for runs with a key, of which one at a time has its turn.

A run takes the turn when it would become ready, and keeps it until it has ended. The others wait
in the key's `KeyLine`. Workers see only ready runs, so they need not know of keys.

The constants in this module affect the outcome of commands, and must never change.
"""

import heapq
from collections.abc import Callable
from typing import Any

from raft.encoding.values import dump_value
from raft.shared.fsm.run_store import (
    FINAL_STATES,
    READY,
    TURN_SIGNAL,
    WAITING,
    RunRecord,
    RunStore,
)

DEADLOCK_RETENTION_NS = 30 * 86400 * 10**9  # how long a run is kept after it failed in a deadlock
_MAX_CHAIN = 1000  # the most waits that the search for a deadlock follows
_STEP_ERROR = 2, "raft.shared.results", "StepError"  # how `dump_result` begins a raised `StepError`


def settle_turn(store: RunStore, run: RunRecord) -> RunRecord:
    """Return the record to store for a run that changes its state. It may have to queue."""
    holder = store.key_holder(run)
    if run.state != READY:
        # A run that has not begun waits only for a new delay, and gives its turn away for that.
        return run._replace(has_turn=holder == run.number and bool(run.began))
    if holder in (0, run.number):
        return run._replace(has_turn=True)
    return run._replace(state=WAITING, awaits=TURN_SIGNAL, has_turn=False)


def next_in_line(store: RunStore, run: RunRecord) -> RunRecord | None:
    """Return the oldest queued run with the key of `run`, if no run has the turn."""
    line = store.key_line(run.function, run.key)
    first = None if line is None or line.holder else line.queued.first()
    return None if first is None else store.runs[first[1]]


def replaceable_run(store: RunStore, function: str, key: str) -> RunRecord | None:
    """Return the newest run with a key that has neither begun nor ended."""
    line = store.key_line(function, key)
    newest = None if line is None else line.not_begun.first()
    return None if newest is None else store.runs[newest[1]]


def find_deadlock(
    store: RunStore, run: RunRecord, awaited_run: Callable[[RunRecord], int]
) -> tuple[bytes, str] | None:
    """Return the result and error text to fail a run with, if its wait is endless.

    `awaited_run` returns the number of the run whose result a run waits for. A wait with a timeout
    has an end, so it is no part of a deadlock.
    """
    current, blocked = run, None
    for _ in range(_MAX_CHAIN):
        if current.key and not current.has_turn:
            number, blocked = store.key_holder(current), blocked or current
        else:
            number = 0 if current.due else awaited_run(current)
        if number == run.number:
            # Without a key, a run in a log from before version 4 only waits.
            return _describe_deadlock(store, blocked) if blocked or store.is_v4_enabled else None
        if (following := store.runs.get(number)) is None or following.state in FINAL_STATES:
            break
        current = following
    return None


def _describe_deadlock(store: RunStore, blocked: RunRecord | None) -> tuple[bytes, str]:
    text = "result() would wait forever: " + (
        f"run {blocked.number} cannot begin until run {store.key_holder(blocked)}, which has the"
        " same key, has ended. Give the child another key, or do not wait for its result"
        if blocked
        else "the awaited run waits for this one. Do not wait for its result, or pass a timeout"
    )
    return dump_value([*_STEP_ERROR, text, [text], {}]), f"StepError: {text}"


# ---- for display; commands do not depend on these ----


def with_turn_described(store: RunStore, run: RunRecord) -> RunRecord:
    """Name the key and its holder in the `awaits` of a queued run, which every client shows."""
    if not run.is_queued:
        return run
    holder = store.key_holder(run)
    return run._replace(awaits=f"{TURN_SIGNAL} after run {holder}, which has the key {run.key!r}")


def describe_lines(
    store: RunStore, limit: int, is_stuck: Callable[[RunRecord], bool]
) -> list[dict[str, Any]]:
    """Return the keys with queued runs: those with a stuck holder first, then the longest waits."""
    rows = (
        {
            "function": function,
            "key": key,
            "run": line.holder,
            "is_stuck": is_stuck(store.runs[line.holder]),
            "queued": len(line.queued),
            "since": store.runs[first[1]].version / 1e6,
        }
        for function, index in store.by_function.items()
        for key, line in index.lines.items()
        if (first := line.queued.first())
    )
    return heapq.nsmallest(limit, rows, lambda row: (not row["is_stuck"], row["since"]))
