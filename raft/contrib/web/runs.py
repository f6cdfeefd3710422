"""Builds the admin web page's views of durable function runs, and explains each run's status."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from raft.contrib.web.cluster import PageStatus
from raft.contrib.web.filters import format_count, truncate_line
from raft.contrib.web.primitives import CANCELLED, PAGE_STATES, LocalReader, read_functions
from raft.shared.durable.handles import RunInfo, describe_run, dropped_change_warning
from raft.shared.durable.replay.findings import failing_step
from raft.shared.durable.results import RunNotFoundError
from raft.shared.durable.steps import ANSWER_SIGNAL_PREFIX
from raft.shared.fsm.run_commands import MESSAGE_SIGNAL_PREFIX, RESULT_SIGNAL_PREFIX, RUN_IDS_PREFIX
from raft.shared.fsm.run_store import (
    DONE,
    FAILED,
    FINAL_STATES,
    READY,
    RUNNING,
    TURN_SIGNAL,
    WAITING,
    RunRecord,
)
from raft.shared.inspection import has_cleaned_up
from raft.types import MAX_NAME_BYTES
from raft.util.durations import format_duration

# Number of runs listed by default, and the maximum that a request can ask for.
_DEFAULT_RUN_LIMIT, _MAX_RUN_LIMIT = 50, 500
# The maximum number of workers that the page lists for a function.
_MAX_WORKERS_SHOWN = 20

REWIND_ADVICE = "To run it again, discard its steps from the first one that the cleanup has undone"


class RunView(NamedTuple):
    """A durable function run as the page shows it, with the actions that are currently possible."""

    info: RunInfo
    state: str
    """One of `PAGE_STATES`."""
    status_text: str
    """A sentence or two that explain what the run is doing or waiting for."""
    awaited_run: int
    """The number of the run for whose result or key this run is waiting, or 0 if none."""
    seconds_left: float | None
    """Seconds until the run resumes or, if it has ended, is deleted. None if unknown or never."""
    awaited_message: str
    """The name that the run has passed to `receive`, or empty if it waits for no message."""
    awaited_position: str
    """The number of that message among those with its name."""
    can_cancel: bool
    can_delete: bool
    can_rewind: bool
    repeat_label: str
    """The label of the button that resumes the run immediately; empty if it cannot be resumed."""


def run_list_context(
    connection: LocalReader,
    cluster: PageStatus,
    function: str,
    state: str,
    limit: int,
    found: Sequence[RunRecord],
) -> dict[str, Any]:
    """Return the template variables for the list of runs.

    `function` and `state` filter the list. An empty string matches all runs. The runs that a search
    has `found` take the place of the list.
    """
    state, limit = (
        state if state in PAGE_STATES else "",
        min(max(limit, _DEFAULT_RUN_LIMIT), _MAX_RUN_LIMIT),
    )
    functions = read_functions(connection)
    chosen = [each for name, each in functions.items() if function in ("", name)]
    counts = {state: sum(each[state] for each in chosen) for state in PAGE_STATES}
    workers = connection.query("workers", function) if function else []
    return {
        "state": state,
        "counts": counts,
        "found": len(found),
        "total": len(found) or counts.get(state, sum(counts.values())),
        "runs": _build_run_views(
            connection, cluster, functions, found or _list_runs(connection, function, state, limit)
        ),
        "more": _MAX_RUN_LIMIT if limit < _MAX_RUN_LIMIT else 0,
        "workers": sorted(workers)[:_MAX_WORKERS_SHOWN],
        "worker_count": sum(each["workers"] for each in chosen),
    }


def _list_runs(connection: LocalReader, function: str, state: str, limit: int) -> list[RunRecord]:
    is_cancelled = {CANCELLED: True, FAILED: False}.get(state)
    stored_state = FAILED if is_cancelled else state
    rows = connection.query_runs("runs", function, stored_state, limit, is_cancelled)
    return [RunRecord(*row) for row in rows]


def run_detail_context(connection: LocalReader, cluster: PageStatus, number: int) -> dict[str, Any]:
    """Return the template variables for a run's detail page, or raise `RunNotFoundError`."""
    record = read_run(connection, number)
    (view,) = _build_run_views(connection, cluster, connection.query_runs("functions"), [record])
    return {"run": view}


def read_run(connection: LocalReader, number: int) -> RunRecord:
    """Read a run's record from the local node, or raise `RunNotFoundError`."""
    row = None if number >> 62 else connection.query_runs("run", number)
    if row is None:
        raise RunNotFoundError(f"there is no run {truncate_line(number)}")
    return RunRecord(*row)


def find_runs(connection: LocalReader, function: str, wanted: str) -> list[RunRecord]:
    """Return all runs with this id or number. An id is unique only within its function."""
    if not wanted.strip() or len(wanted) > MAX_NAME_BYTES:
        return []
    numbers = {int(wanted)} if wanted.strip().isdecimal() else set()
    for name in [function] if function else connection.query_runs("functions"):
        ids = connection.query("get", RUN_IDS_PREFIX + name, [wanted, wanted.strip()])
        numbers.update(number for _, number, _ in ids.values())
    runs = []
    for number in sorted(numbers, reverse=True):
        with suppress(RunNotFoundError):  # an id outlives its run
            runs.append(read_run(connection, number))
    return runs


def _build_run_views(
    connection: LocalReader,
    cluster: PageStatus,
    functions: Mapping[str, Any],
    runs: Sequence[RunRecord],
) -> list[RunView]:
    dues = connection.query("dues", [run.number for run in runs])
    ready = {run.function for run in runs if run.state == READY}
    wait_reasons = {
        name: _explain_ready_wait(connection, name, functions.get(name)) for name in ready
    }
    views = []
    for run, due in zip(runs, dues, strict=True):
        seconds = due if cluster.leader else None  # the log clock does not advance without a leader
        status_text = (
            wait_reasons[run.function] if run.state == READY else _describe_status(run, seconds)
        )
        if not cluster.leader and run.state not in FINAL_STATES:
            status_text = "There is no leader, so no step can start. " + (
                "" if run.state == READY else status_text
            )
        if warning := dropped_change_warning(run):
            status_text += f" Warning: {truncate_line(warning, 300)}."
        repeat_label = _repeat_button_label(run) if cluster.can_write else ""
        views.append(
            RunView(
                describe_run(run),
                CANCELLED if run.is_cancelled else run.state,
                status_text.strip(),
                _awaited_run(run),
                seconds,
                *_awaited_message(run),
                can_cancel=cluster.can_write and run.state not in FINAL_STATES,
                can_delete=cluster.can_write and run.state in FINAL_STATES,
                can_rewind=bool(repeat_label),
                repeat_label="" if has_cleaned_up(run) else repeat_label,
            )
        )
    return views


def _explain_ready_wait(
    connection: LocalReader, name: str, function: Mapping[str, Any] | None
) -> str:
    """Return a sentence that explains why a function's ready runs have not started."""
    if function is None or not function["workers"]:
        return "No worker is running this function. Start one with `raft work MODULE`."
    limits = [most for _, most, _ in connection.query("workers", name)]
    if limits and all(0 < most <= function[RUNNING] for most in limits):
        return f"Queued: at most {format_count(max(limits), 'run')} may execute at a time."
    return (
        "Waiting for a free thread: the function has"
        f" {format_count(function['workers'], 'worker')}, and"
        f" {format_count(function[READY], 'ready run')}."
    )


def _describe_status(run: RunRecord, seconds: float | None) -> str:
    """Describe the status of a run in any state other than READY.

    `seconds` is the time until the run's timer fires, or None if that is unknown.
    """
    if has_cleaned_up(run):
        return f"Cancelled with its cleanup. {REWIND_ADVICE}."
    error = truncate_line(run.error.partition("\n")[0], 300)
    if step := failing_step(run):
        error += f" (in step “{truncate_line(step)}”)"
    if run.state in FINAL_STATES:
        return "Finished." if run.state == DONE else error
    if run.state == RUNNING:
        return (
            f"Executing step {len(run.steps) + 1} on {truncate_line(run.by)}, attempt {run.tries}."
        )
    when = "" if seconds is None else f" in {format_duration(seconds)}"
    if run.awaits:
        return f"Waiting for {_describe_signal(run)}." + (when and f" The wait times out{when}.")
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


def _awaited_run(run: RunRecord) -> int:
    match = re.match(f"(?:{TURN_SIGNAL} after )?{RESULT_SIGNAL_PREFIX}([0-9]+)", run.awaits)
    return int(match[1]) if match else 0


def _awaited_message(run: RunRecord) -> tuple[str, str]:
    """Return the name and the position of the message that a run waits for, or empty strings."""
    if not run.awaits.startswith(MESSAGE_SIGNAL_PREFIX):
        return "", ""
    name, _, position = run.awaits.removeprefix(MESSAGE_SIGNAL_PREFIX).rpartition(" ")
    return name, position


def _describe_signal(run: RunRecord) -> str:
    """Describe the answer, message or other run that a run is waiting for."""
    if run.awaits.startswith(ANSWER_SIGNAL_PREFIX):
        return f"the answer “{truncate_line(run.awaits.removeprefix(ANSWER_SIGNAL_PREFIX))}”"
    if name := _awaited_message(run)[0]:
        return f"a message “{truncate_line(name)}”"
    if run.awaits.startswith(TURN_SIGNAL):
        return truncate_line(run.awaits, 300)
    return f"the result of {run.awaits}" if run.began else "the end of the previous scheduled run"


def _repeat_button_label(run: RunRecord) -> str:
    if run.state == FAILED:
        return "Repeat"
    if run.state != WAITING or run.awaits or run.alarm:
        return ""
    return "Try now" if run.error else "Start now"
