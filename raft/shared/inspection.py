"""Who has which lock, and when jobs ran last: what commands and the web page show operators."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from raft.shared.client.connection import Parts
from raft.shared.dicts import SharedDict
from raft.types import plain

LOCKS = ("lock/", "semaphore/")
"""How the parts begin that an operator may free."""

JOBS = "dict/raft jobs"


class Holder(NamedTuple):
    """Who has a place of a lock, or an item of a queue."""

    part: str
    key: str
    owner: str
    token: int
    seconds: float
    """Until it must be renewed."""
    tries: int


def list_holders(parts: Parts, after: Sequence[str], most: int) -> list[Holder]:
    """Return the next holders in the order of part and key, after these or their beginning."""
    rows = parts.ask("owners", list(after), most)
    return [
        Holder(part, key, _name(client, owner), token, left or 0.0, tries)
        for part, key, client, owner, token, left, tries in rows
    ]


def _name(client: bytes, owner: bytes) -> str:
    """Return who that is: a process, or the session of a client that does not say so."""
    known = owner.partition(b" ")[2] or b"session " + client
    return plain(known.decode(errors="replace"))


def list_jobs(parts: Parts, most: int | None = None) -> dict[str, dict[str, Any]]:
    """Return the state and the due time of each job's last run.

    The due time is None if 8be7f14 ran the job, because that release did not store the period.
    """
    return {
        plain(name): {"state": state, "due": number * period[0] if period else None}
        for name, (number, state, *period) in SharedDict(parts, JOBS).items(most=most).items()
    }
