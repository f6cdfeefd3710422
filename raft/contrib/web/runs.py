"""Builds the admin web page's views of durable function runs, and explains each run's status."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raft.contrib.web.cluster import ClusterView
from raft.contrib.web.filters import clip, counted, duration
from raft.contrib.web.primitives import LocalParts
from raft.shared.durable.handles import RunInfo, describe_run, list_records
from raft.shared.durable.results import RunNotFoundError
from raft.shared.durable.steps import ANSWER
from raft.shared.fsm.run_commands import IDS, OF_RUN
from raft.shared.fsm.run_store import (
    DONE,
    ENDED,
    FAILED,
    READY,
    RUNNING,
    STATES,
    WAITING,
    RunRecord,
)
from raft.types import MOST_NAME_BYTES

# Number of runs listed by default, and the maximum that a request can ask for.
_FEW, _MOST = 50, 500
_MOST_FUNCTIONS = 100  # maximum number of functions searched when looking up a run id
# The maximum number of workers that the page lists for a function.
_MOST_WORKERS = 20


class RunView(NamedTuple):
    """A durable function run as the page shows it, with the actions that are currently possible."""

    info: RunInfo
    why: str
    """A sentence or two that explain what the run is doing or waiting for."""
    child: int
    """The number of the child run whose result this run is waiting for, or 0 if none."""
    seconds: float | None
    """Seconds until the run resumes or, if it has ended, is deleted. None if unknown or never."""
    can_cancel: bool
    repeat: str
    """The label of the button that resumes the run immediately; empty if it cannot be resumed."""


def show_runs(
    parts: LocalParts, cluster: ClusterView, function: str, state: str, most: int
) -> dict[str, Any]:
    """Return the template variables for the list of runs.

    `function` and `state` filter the list. An empty string matches all runs.
    """
    state, most = state if state in STATES else "", min(max(most, _FEW), _MOST)
    functions = parts.ask_runs("functions")
    chosen = [each for name, each in functions.items() if function in ("", name)]
    counts = {state: sum(each[state] for each in chosen) for state in STATES}
    workers = (function and parts.ask_newer("workers", function)) or []
    return {
        "state": state,
        "counts": counts,
        "total": counts[state] if state else sum(counts.values()),
        "runs": _views(parts, cluster, functions, list_records(parts, function, state, most)),
        "more": _MOST if most < _MOST else 0,
        "workers": sorted(workers)[:_MOST_WORKERS],
        "worker_count": sum(each["workers"] for each in chosen),
    }


def show_run(parts: LocalParts, cluster: ClusterView, number: int) -> dict[str, Any]:
    """Return the template variables for a run's detail page, or raise `RunNotFoundError`."""
    record = read_run(parts, number)
    (view,) = _views(parts, cluster, parts.ask_runs("functions"), [record])
    return {"run": view}


def read_run(parts: LocalParts, number: int) -> RunRecord:
    """Read a run's record from the local node, or raise `RunNotFoundError`."""
    row = None if number >> 62 else parts.ask_runs("run", number)
    if row is None:
        raise RunNotFoundError(f"there is no run {clip(number)}")
    return RunRecord(*row)


def find_run(parts: LocalParts, function: str, wanted: str) -> int:
    """Look up a run by its id or number. Return the run's number, or 0 if there is no match."""
    if len(wanted) > MOST_NAME_BYTES:
        return 0
    for name in [function] if function else list(parts.ask_runs("functions"))[:_MOST_FUNCTIONS]:
        for _, number, _ in parts.ask("get", IDS + name, [wanted, wanted.strip()]).values():
            return int(number)
    number = int(wanted) if wanted.strip().isdecimal() else 0
    return number if not number >> 62 and parts.ask_runs("result", number) != b"" else 0


def _views(
    parts: LocalParts,
    cluster: ClusterView,
    functions: Mapping[str, Any],
    runs: Sequence[RunRecord],
) -> list[RunView]:
    dues = parts.ask_newer("dues", [run.number for run in runs]) or [None] * len(runs)
    ready = {run.function for run in runs if run.state == READY}
    hindrances = {name: _hindrance(parts, name, functions.get(name)) for name in ready}
    views = []
    for run, due in zip(runs, dues, strict=True):
        seconds = due if cluster.leader else None  # the log clock does not advance without a leader
        why = hindrances[run.function] if run.state == READY else _why(run, seconds)
        if not cluster.leader and run.state not in ENDED:
            why = "There is no leader, so no step can start. " + ("" if run.state == READY else why)
        child = run.awaits.removeprefix(OF_RUN)
        views.append(
            RunView(
                describe_run(run),
                why.strip(),
                int(child) if child.isdecimal() else 0,
                seconds,
                can_cancel=bool(cluster.leader) and run.state not in ENDED,
                repeat=_repeat(run) if cluster.leader else "",
            )
        )
    return views


def _hindrance(parts: LocalParts, name: str, function: Mapping[str, Any] | None) -> str:
    """Return a sentence that explains why a function's ready runs have not started."""
    if function is None or not function["workers"]:
        return "No worker is running this function. Start one with `raft work MODULE`."
    limits = [most for _, most, _ in parts.ask_newer("workers", name) or ()]
    if limits and all(0 < most <= function[RUNNING] for most in limits):
        return f"Queued: at most {counted(max(limits), 'run')} may execute at a time."
    return (
        f"Waiting for a free thread: the function has {counted(function['workers'], 'worker')}, and"
        f" {counted(function[READY], 'ready run')}."
    )


def _why(run: RunRecord, seconds: float | None) -> str:
    """Describe the status of a run in any state other than READY.

    `seconds` is the time until the run's timer fires, or None if that is unknown.
    """
    error = clip(run.error.partition("\n")[0], 300)
    if run.state in ENDED:
        return "Finished." if run.state == DONE else error
    if run.state == RUNNING:
        return f"Executing step {len(run.steps) + 1} on {clip(run.by)}, attempt {run.tries}."
    when = "" if seconds is None else f" in {duration(seconds)}"
    if run.awaits:
        name = run.awaits.removeprefix(ANSWER)
        what = f"the result of {name}" if name == run.awaits else f"the answer “{clip(name)}”"
        return f"Waiting for {what}." + (when and f" The wait times out{when}.")
    if run.alarm:
        return "Sleeping." + (when and f" It wakes{when}.")
    if not error:
        return "Waiting for its start delay." + (when and f" It starts{when}.")
    if run.result:
        return (
            f"Waiting for attempt {run.tries + 1}{when and ', which starts'}{when}."
            f" Last error: {error}"
        )
    return f"Waiting for a worker with matching code: {error}."


def _repeat(run: RunRecord) -> str:
    if run.state == FAILED:
        return "Repeat"
    if run.state != WAITING or run.awaits or run.alarm:
        return ""
    return "Try now" if run.error else "Start now"
