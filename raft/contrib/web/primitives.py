"""Builds the admin web page's views of locks, durable functions, queues, jobs and data sizes."""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from typing import Any, NamedTuple

from raft.client import RaftClient
from raft.contrib.web.cluster import PATIENCE
from raft.errors import NotAppliedError
from raft.shared.client.connection import Parts
from raft.shared.fsm.run_store import FAILED, READY
from raft.shared.inspection import JOBS, LOCKS, Holder, list_holders, list_jobs

_FEW = 10  # maximum rows in the overview's tables of locks, queues and sizes
_MOST = 100  # maximum rows in the tables of functions and jobs, and on the locks page


class LocalParts(Parts):
    """Reads shared state from the local node. Reads need no leader, but may be slightly stale."""

    def __init__(self, client: RaftClient) -> None:
        super().__init__(client, PATIENCE)

    def ask(self, name: str, *arguments: Any, is_consistent: bool = False) -> Any:
        """Run a query on the local node, ignoring `is_consistent` so that no leader is needed."""
        return super().ask(name, *arguments, is_consistent=False)

    def ask_newer(self, name: str, *arguments: Any) -> Any:
        """Run a query on the local node, or return None if the node does not support it."""
        try:
            return self.ask(name, *arguments)
        except ValueError:
            return None


class QueueView(NamedTuple):
    """A non-empty queue as the page shows it. Nodes on older releases report only its size."""

    name: str
    size: int
    taken: int | None = None
    oldest: float | None = None  # Unix time at which the oldest item was enqueued


def show_parts(parts: LocalParts) -> dict[str, Any]:
    """Return the template variables for the shared primitives on the overview page."""
    sizes = parts.ask("sizes")
    keys: dict[str, int] = {str(part): count for part, count in sizes["keys"].items()}
    queues = {part: count for part, count in keys.items() if part.startswith("queue/")}
    others = {part: n for part, n in keys.items() if not part.startswith((*LOCKS, "queue/"))}
    return {
        **_functions(parts),
        "locks": _locks(parts, "", _FEW),
        "lock_count": sum(count for part, count in keys.items() if part.startswith(LOCKS)),
        "queues": _queues(parts, _largest(queues)),
        "queue_count": len(queues),
        "jobs": list_jobs(parts, _MOST) if JOBS in keys else {},
        "job_count": keys.get(JOBS, 0),
        "bytes": sizes["bytes"],
        "largest": _largest(others),
        "part_count": len(others),
    }


def show_locks(parts: LocalParts, beginning: str) -> dict[str, Any]:
    """Return the template variables for the locks page, filtered by a name prefix."""
    locks = _locks(parts, beginning, _MOST + 1)
    return {"locks": locks and locks[:_MOST], "has_more": len(locks or ()) > _MOST}


def _largest(keys: Mapping[str, int]) -> dict[str, int]:
    return dict(heapq.nsmallest(_FEW, keys.items(), lambda each: (-each[1], each[0])))


def _functions(parts: LocalParts) -> dict[str, Any]:
    """Return the template variables for the table of durable functions.

    "functions" is None if the node is too old to support them. If the table is truncated, functions
    with failed runs, or with ready runs but no workers, are kept first.
    """
    try:
        found = parts.ask_runs("functions")
    except NotAppliedError as error:
        if isinstance(error, TimeoutError):
            raise
        return {"functions": None}

    def is_well(name: str) -> bool:
        return not found[name][FAILED] and not (found[name][READY] and not found[name]["workers"])

    shown = sorted(sorted(found, key=is_well)[:_MOST])
    return {
        "functions": {name: found[name] for name in shown},
        "function_count": len(found),
        "failed": sum(each[FAILED] for each in found.values()),
    }


def _locks(parts: LocalParts, beginning: str, most: int) -> list[Holder] | None:
    """Return the holders of the locks and semaphores with a name prefix, sorted by name.

    Return None if the node's release is too old to list holders.
    """
    try:
        found = [
            holder
            for start in (kind + beginning for kind in LOCKS)
            for holder in list_holders(parts, [start], most)
            if holder.part.startswith(start)
        ]
    except ValueError:
        return None
    return sorted(found, key=lambda holder: holder.part.partition("/")[2])[:most]


def _queues(parts: LocalParts, sizes: Mapping[str, int]) -> list[QueueView]:
    known = (parts.ask_newer("queues", list(sizes)) if sizes else None) or {}
    views = []
    for part, count in sizes.items():
        taken, key = known.get(part, (None, ""))
        # An item's key is the version of the log entry that added it, which is a Unix time in
        # microseconds.
        oldest = int(key) / 1e6 if str(key).isdecimal() else None
        views.append(QueueView(part.removeprefix("queue/"), count, taken, oldest))
    return views
