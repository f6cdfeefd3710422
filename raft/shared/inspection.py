"""Queries that list lock holders, jobs, schedules and stuck runs, for the CLI and the web page."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from shlex import quote
from typing import Any, NamedTuple

from raft.errors import InvalidConfigError, NotAppliedError
from raft.shared.client.connection import SharedConnection
from raft.shared.dicts import SharedDict
from raft.shared.durable.worker.schedules import find_zone
from raft.shared.fsm.commands import RemoveSchedule
from raft.shared.fsm.run_commands import CANCEL_STEP
from raft.shared.fsm.run_store import RunRecord
from raft.status.findings import Finding, Kind
from raft.types import sanitize_for_log

LOCK_PREFIXES = ("lock/", "semaphore/")
"""Namespace prefixes of the primitives that an operator may forcibly release."""

JOBS_NAMESPACE = "dict/raft jobs"

_OVERDUE_SECONDS = 60.0  # a schedule is overdue if no worker has reported a due time for this long
_KEY_HELD_SECONDS = 3600.0  # a run that has waited for its key for this long is a finding


class Holder(NamedTuple):
    """The current owner of a lock slot or of a leased queue item."""

    part: str
    key: str
    owner: str
    token: int
    seconds: float
    """Seconds until the lease expires, unless it is renewed."""
    tries: int


class ScheduleInfo(NamedTuple):
    """The schedule of a durable function, as the workers have last reported it."""

    function: str
    schedule: str
    """The cron expression, or an interval such as `every 60 s`."""
    zone: str
    next_due: datetime | None
    """In the schedule's zone. None until a worker has reported it."""
    status: str
    """`no worker`, `overdue`, `waits for the previous run`, or empty if all is well."""

    def is_stopped(self) -> bool:
        """Return True if no worker starts the schedule's runs."""
        return self.status in ("no worker", "overdue")


class KeyInfo(NamedTuple):
    """A key of a durable function for which runs are waiting."""

    function: str
    key: str
    run: int
    """The run that has the key."""
    is_stuck: bool
    """True if that run waits for other code."""
    queued: int
    since: float
    """The Unix time since which the next run has been waiting."""


def list_keys(connection: SharedConnection) -> list[KeyInfo]:
    """Return up to 20 keys for which runs wait: stuck ones first, then the longest waits."""
    return [KeyInfo(**row) for row in connection.query("lines")]


def list_holders(connection: SharedConnection, after: Sequence[str], limit: int) -> list[Holder]:
    """Return up to `limit` holders, sorted by namespace and key.

    `after` is the pagination cursor: a namespace and a key, or a prefix of that pair.
    """
    rows = connection.query("owners", list(after), limit)
    return [
        Holder(part, key, _owner_name(client, owner), token, left or 0.0, tries)
        for part, key, client, owner, token, left, tries in rows
    ]


def _owner_name(client: bytes, owner: bytes) -> str:
    """Return an owner's display name: its process, or its session if it named no process."""
    label = owner.partition(b" ")[2] or b"session " + client
    return sanitize_for_log(label.decode(errors="replace"))


def list_jobs(connection: SharedConnection, limit: int | None = None) -> dict[str, dict[str, Any]]:
    """Return the state and the scheduled time of each job's last run.

    The time is None for a legacy record (docs/formats.md), which lacks the period.
    """
    return {
        name: {"state": state, "due": number * period[0] if period else None}
        for name, (number, state, *period) in SharedDict(connection, JOBS_NAMESPACE)
        .items(most=limit)
        .items()
    }


def list_schedules(connection: SharedConnection, now: float) -> list[ScheduleInfo]:
    """Return the schedules, sorted by function. `now` is the node's Unix time.

    The list is empty until version 4 of the shared primitives is in use.
    """
    rows = connection.query("schedules")
    functions = connection.query_runs("functions") if rows else {}
    schedules = []
    for row in rows:
        name, text, zone, due = row["function"], row["text"], row["zone"], row["next_due"]
        if not functions.get(name, {}).get("workers"):
            status = "no worker"
        elif due and now - due > _OVERDUE_SECONDS:
            status = "overdue"
        else:
            status = "waits for the previous run" if row["held_since"] else ""
        if text.startswith("every "):
            text = f"{text.removesuffix('.0')} s"
        next_due = due and datetime.fromtimestamp(due, _zone_or_utc(zone))
        schedules.append(ScheduleInfo(name, text.removesuffix(f" {zone}"), zone, next_due, status))
    return schedules


def _zone_or_utc(name: str) -> tzinfo:
    with suppress(InvalidConfigError):  # this host may lack the worker's time zone database
        return find_zone(name)
    return UTC


def format_zoned_time(at: datetime) -> str:
    """Format a time in its own zone, as in `2030-01-01 02:30:00 CET`."""
    return at.strftime("%Y-%m-%d %H:%M:%S %Z")


def remove_schedule(connection: SharedConnection, function: str) -> None:
    """Remove a retired schedule. Raise `NotAppliedError` if there is none, or a worker has it."""
    connection.require_version_4()
    is_removed = connection.apply_run_command(RemoveSchedule(function))
    if is_removed is None:
        raise NotAppliedError(f"{function} has no schedule")
    if not is_removed:
        raise NotAppliedError(
            f"a running worker still has the schedule of {function}: first remove it from the code,"
            " and restart the workers"
        )


def find_cancel_step(run: RunRecord) -> int | None:
    """Return how many steps preceded a run's cancel with cleanup, or None if there was none."""
    return next((at for at, (name, _, _) in enumerate(run.steps) if name == CANCEL_STEP), None)


def has_cleaned_up(run: RunRecord) -> bool:
    """Return True if a run has ended by a cancel with cleanup, which a replay would meet again."""
    return run.is_cancelled and find_cancel_step(run) is not None


def diagnose_functions(connection: SharedConnection, now: float) -> Iterator[Finding]:
    """Yield a finding for each stopped schedule, blocked key, and wait for other code."""
    for each in list_schedules(connection, now):
        if each.is_stopped():
            name = sanitize_for_log(each.function)
            due = f" It {_describe_due(each.next_due, now)}." if each.next_due else ""
            yield Finding(
                Kind.FUNCTIONS,
                f"No worker follows the schedule of {name}"
                f" ({sanitize_for_log(each.schedule)}).{due}",
                steps=[
                    "Start a worker with `raft work MODULE`.",
                    f"If the schedule is retired, use `raft runs {quote(name)} --remove-schedule`.",
                ],
                servers=[],
            )
    for function, count, number in connection.query("mismatches"):
        name = sanitize_for_log(function)
        subject = f"1 run of {name} waits" if count == 1 else f"{count:,} runs of {name} wait"
        yield Finding(
            Kind.FUNCTIONS,
            f"{subject} for other code: `raft run {number}` says why.",
            steps=[
                "If you have edited a step or its arguments, deploy the edit under"
                ' `if changed("name")`, with the old code in its `else`. The run then continues.',
                f"Or deploy the code that the run began with, or end the wait with `raft run"
                f" {number} --cancel`.",
                "To repeat the run from a step instead, see `raft help functions`.",
            ],
            servers=[],
        )
    for key in list_keys(connection):
        if key.is_stuck or now - key.since > _KEY_HELD_SECONDS:
            yield _describe_blocked_key(key)


def _describe_blocked_key(key: KeyInfo) -> Finding:
    name = sanitize_for_log(key.function)
    subject = f"1 run of {name} waits" if key.queued == 1 else f"{key.queued:,} runs of {name} wait"
    cause = "That run waits for other code" if key.is_stuck else "The wait has lasted over an hour"
    return Finding(
        Kind.FUNCTIONS,
        f"{subject} for the key {sanitize_for_log(repr(key.key))}, which run {key.run} has."
        f" {cause}. `raft run {key.run}` shows the run, and `raft run {key.run} --cancel` frees"
        " the key.",
        servers=[],
    )


def _describe_due(at: datetime, now: float) -> str:
    return f"{'was' if at.timestamp() <= now else 'is'} due at {format_zoned_time(at)}"
