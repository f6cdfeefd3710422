"""Builds the admin web page's views of locks, functions, schedules, queues, jobs and sizes."""

import heapq
from collections.abc import Mapping
from typing import Any, NamedTuple

from raft.client import RaftClient
from raft.contrib.web.cluster import QUERY_TIMEOUT
from raft.shared.client.connection import SharedConnection
from raft.shared.fsm.run_store import FAILED, READY, STATES
from raft.shared.inspection import (
    JOBS_NAMESPACE,
    LOCK_PREFIXES,
    Holder,
    list_holders,
    list_jobs,
    list_schedules,
)

CANCELLED = "cancelled"
PAGE_STATES = (*STATES, CANCELLED)
"""The states of runs on the page. A cancelled run needs no attention, so it is not `failed`."""

_MAX_OVERVIEW_ROWS = 10  # maximum rows in the overview's tables of locks, queues and sizes
_MAX_TABLE_ROWS = 100  # maximum rows in the other tables


class LocalReader(SharedConnection):
    """Reads shared state from the local node. Reads need no leader, but may be slightly stale."""

    def __init__(self, client: RaftClient) -> None:
        super().__init__(client, QUERY_TIMEOUT)

    def query(self, name: str, *arguments: Any, is_consistent: bool = False) -> Any:
        """Run a query on the local node, ignoring `is_consistent` so that no leader is needed."""
        return super().query(name, *arguments, is_consistent=False)


class QueueView(NamedTuple):
    """A non-empty queue as the page shows it."""

    name: str
    size: int
    taken: int | None = None
    oldest: float | None = None  # Unix time at which the oldest item was enqueued


def overview_context(connection: LocalReader, now: float) -> dict[str, Any]:
    """Return the template variables for the shared primitives on the overview page."""
    sizes = connection.query("sizes")
    keys: dict[str, int] = {str(part): count for part, count in sizes["keys"].items()}
    queues = {part: count for part, count in keys.items() if part.startswith("queue/")}
    others = {
        part: n for part, n in keys.items() if not part.startswith((*LOCK_PREFIXES, "queue/"))
    }
    jobs = list_jobs(connection, _MAX_TABLE_ROWS) if JOBS_NAMESPACE in keys else {}
    schedules = sorted(list_schedules(connection, now), key=lambda each: not each.is_stopped())
    return {
        **_functions_context(connection),
        "schedules": schedules[:_MAX_TABLE_ROWS],
        "schedule_count": len(schedules),
        "locks": _lock_holders(connection, "", _MAX_OVERVIEW_ROWS),
        "lock_count": sum(count for part, count in keys.items() if part.startswith(LOCK_PREFIXES)),
        "queues": _build_queue_views(connection, _largest_by_key_count(queues)),
        "queue_count": len(queues),
        "jobs": jobs,
        "job_count": keys.get(JOBS_NAMESPACE, 0),
        "bytes": sizes["bytes"],
        "largest": _largest_by_key_count(others),
        "part_count": len(others),
    }


def lock_list_context(connection: LocalReader, prefix: str) -> dict[str, Any]:
    """Return the template variables for the locks page, filtered by a name prefix."""
    locks = _lock_holders(connection, prefix, _MAX_TABLE_ROWS + 1)
    return {
        "locks": locks[:_MAX_TABLE_ROWS],
        "has_more": len(locks) > _MAX_TABLE_ROWS,
    }


def _largest_by_key_count(keys: Mapping[str, int]) -> dict[str, int]:
    return dict(heapq.nsmallest(_MAX_OVERVIEW_ROWS, keys.items(), lambda each: (-each[1], each[0])))


def read_functions(connection: LocalReader) -> dict[str, Any]:
    """Return the statistics of each durable function, with a count for each of `PAGE_STATES`."""
    functions: dict[str, Any] = connection.query_runs("functions")
    cancelled = connection.query_runs("cancelled")
    for name, each in functions.items():
        each[CANCELLED] = min(cancelled.get(name, 0), each[FAILED])  # the second query is newer
        each[FAILED] -= each[CANCELLED]
    return functions


def _functions_context(connection: LocalReader) -> dict[str, Any]:
    """Return the template variables for the table of durable functions.

    If the table is truncated, functions with failed runs, or with ready runs but no workers, are
    kept first.
    """
    functions = read_functions(connection)

    def is_healthy(name: str) -> bool:
        return not functions[name][FAILED] and not (
            functions[name][READY] and not functions[name]["workers"]
        )

    shown = sorted(sorted(functions, key=is_healthy)[:_MAX_TABLE_ROWS])
    return {
        "functions": {name: functions[name] for name in shown},
        "function_count": len(functions),
        "states": PAGE_STATES if any(each[CANCELLED] for each in functions.values()) else STATES,
        "failed": sum(each[FAILED] for each in functions.values()),
    }


def _lock_holders(connection: LocalReader, prefix: str, limit: int) -> list[Holder]:
    """Return the holders of the locks and semaphores with a name prefix, sorted by name."""
    holders = [
        holder
        for start in (kind + prefix for kind in LOCK_PREFIXES)
        for holder in list_holders(connection, [start], limit)
        if holder.part.startswith(start)
    ]
    return sorted(holders, key=lambda holder: holder.part.partition("/")[2])[:limit]


def _build_queue_views(connection: LocalReader, sizes: Mapping[str, int]) -> list[QueueView]:
    known = connection.query("queues", list(sizes)) if sizes else {}
    views = []
    for part, count in sizes.items():
        taken, key = known.get(part, (None, ""))
        # An item's key is the version of the log entry that added it, which is a Unix time in
        # microseconds.
        oldest = int(key) / 1e6 if str(key).isdecimal() else None
        views.append(QueueView(part.removeprefix("queue/"), count, taken, oldest))
    return views
