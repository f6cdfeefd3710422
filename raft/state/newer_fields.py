"""Keeps the fields that only the node's newer code has, until a caller sends their record back.

Without them, a web server that is one deployment behind would reset them at each save. They are
kept outside the record, which must look to its program exactly like any other.
"""

import weakref
from collections import deque
from typing import Any

_MAX_PINNED = 10_000  # of the latest records with slots, whose end cannot be observed


class NewerFields:
    """The unknown fields of the results in one process. Thread-safe without a lock."""

    def __init__(self) -> None:
        self._by_id: dict[int, dict[str, Any]] = {}
        self._pinned: deque[object] = deque()

    def keep(self, record: object, fields: dict[str, Any]) -> None:
        """Remember the fields for as long as the record lives."""
        self._by_id[id(record)] = fields
        if hasattr(record, "__weakref__"):
            weakref.finalize(record, self._by_id.pop, id(record)).atexit = False
            return
        self._pinned.append(record)
        if len(self._pinned) > _MAX_PINNED:
            oldest = self._pinned.popleft()
            del self._by_id[id(oldest)]

    def of(self, record: object) -> dict[str, Any]:
        """Return the fields to send with a record. A copy has none, like a new record."""
        return self._by_id.get(id(record), {})
