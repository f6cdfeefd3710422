"""Questions about the keys of the shared parts, and about what waits there."""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import Counter
from itertools import takewhile
from typing import Any

from raft.runtime import THREADS
from raft.shared.fsm.keyspace import Items
from raft.shared.fsm.run_store import Register

_NAMES = "get", "watch", "sizes", "size", "owners", "queues", "dues", "workers"
METHODS = {name: name for name in _NAMES} | {"list": "page"}
"""Which method answers each question."""


class Questions:
    """FSM thread only."""

    def __init__(self, items: Items, register: Register) -> None:
        self.items = items
        self._register = register
        self.applied_at = THREADS.elapsed()  # the latest command

    def get(self, part: str, keys: list[str]) -> dict[str, list[Any]]:
        """Return keys that are there, each with value, version, and about the seconds left."""
        there, late = self.items.parts.get(part, {}), THREADS.elapsed() - self.applied_at
        return {key: self.items.row(part, key, late) for key in keys if key in there}

    def page(self, part: str, prefix: str, after: str, most: int) -> dict[str, list[Any]]:
        """Return keys that begin so and come after one, in order."""
        names = self.items.names_in(part)
        first = max(bisect_left(names, prefix), bisect_right(names, after) if after else 0)
        found = takewhile(lambda key: key.startswith(prefix), names[first : first + most])
        return self.get(part, list(found))

    def watch(self, part: str, prefix: str, since: int) -> Any:
        """Return the changes after a version, or later the next ones, or the whole state.

        Who asks must do so with a read barrier: this server may be about to replay its log. Then a
        version that is yet to come is of a past that a restored backup has ended.
        """
        version = self.items.version
        changes = self.items.history.after(since, part, prefix) if since <= version else None
        if changes is None:
            there = self.items.parts.get(part, {}).items()
            rows = [[key, *item[:2], "merged"] for key, item in there if key.startswith(prefix)]
            return ["state", version, rows]
        return ["changes", version, changes] if changes else self.items.history.wait(part, prefix)

    def sizes(self) -> dict[str, Any]:
        keys = {name: len(items) for name, items in self.items.parts.items()}
        return {"bytes": self.items.bytes + self._register.bytes, "keys": keys}

    def size(self, part: str) -> int:
        return len(self.items.parts.get(part, ()))

    def owners(self, after: list[str], most: int) -> list[list[Any]]:
        """Return who has what: part, key, client, owner, token, seconds left, tries."""
        late, rows = THREADS.elapsed() - self.applied_at, []
        owned = {at for there in self.items.held.values() for at in there if list(at) > after}
        for part, key in heapq.nsmallest(most, owned):
            item, (_, version, left) = self.items.find(part, key), self.items.row(part, key, late)
            client, _, owner = item.owner.partition(b"\0")
            rows.append([part, key, client, owner, version, left, item.tries])
        return rows

    def queues(self, parts: list[str]) -> dict[str, list[Any]]:
        """Return for each queue that has items how many are taken, and the oldest one's key."""
        owned = {at for there in self.items.held.values() for at in there}
        taken, known = Counter(part for part, _ in owned), self.items.parts
        return {part: [taken[part], next(iter(known[part]))] for part in parts if part in known}

    def dues(self, numbers: list[int]) -> list[float | None]:
        """Return about the seconds until each run goes on or is forgotten, None for never."""
        late, now = THREADS.elapsed() - self.applied_at, self.items.clock.now
        runs = map(self._register.runs.get, numbers)
        return [max(0.0, (run.due - now) / 1e9 - late) if run and run.due else None for run in runs]

    def workers(self, function: str) -> list[list[Any]]:
        """Return the workers of a function: who that is, its `most`, and the runs that it has."""
        return [
            [each.about, each.functions[function], len(self._register.taken.get(each.number, ()))]
            for each in self._register.workers.values()
            if function in each.functions
        ]
