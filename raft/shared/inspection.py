"""Queries that list lock holders and the last runs of jobs, for the CLI and the web page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from raft.shared.client.connection import SharedConnection
from raft.shared.dicts import SharedDict
from raft.types import sanitize_for_log

LOCK_PREFIXES = ("lock/", "semaphore/")
"""Namespace prefixes of the primitives that an operator may forcibly release."""

JOBS_NAMESPACE = "dict/raft jobs"


class Holder(NamedTuple):
    """The current owner of a lock slot or of a leased queue item."""

    part: str
    key: str
    owner: str
    token: int
    seconds: float
    """Seconds until the lease expires, unless it is renewed."""
    tries: int


def list_holders(parts: SharedConnection, after: Sequence[str], limit: int) -> list[Holder]:
    """Return up to `limit` holders, sorted by namespace and key.

    `after` is the pagination cursor: a namespace and a key, or a prefix of that pair.
    """
    rows = parts.query("owners", list(after), limit)
    return [
        Holder(part, key, _owner_name(client, owner), token, left or 0.0, tries)
        for part, key, client, owner, token, left, tries in rows
    ]


def _owner_name(client: bytes, owner: bytes) -> str:
    """Return an owner's display name: its process, or its session if it named no process."""
    label = owner.partition(b" ")[2] or b"session " + client
    return sanitize_for_log(label.decode(errors="replace"))


def list_jobs(parts: SharedConnection, limit: int | None = None) -> dict[str, dict[str, Any]]:
    """Return the state and the scheduled time of each job's last run.

    The time is None if release 0.0.3 ran the job, because that release did not store the period.
    """
    return {
        name: {"state": state, "due": number * period[0] if period else None}
        for name, (number, state, *period) in SharedDict(parts, JOBS_NAMESPACE)
        .items(most=limit)
        .items()
    }
