"""Where in the log each further MiB of it ended.

What a log keeps is bounded in entries and in bytes. The log itself knows the sizes of its newest
entries alone.
"""

from __future__ import annotations

from collections import deque

from raft.types import NO_INDEX

MIB = 1 << 20
_MOST = 1 << 16


class Marks:
    """Those of what was applied since the start, which begins behind the newest snapshot."""

    def __init__(self) -> None:
        self._ends: deque[int] = deque(maxlen=_MOST)
        self._bytes = 0

    def add(self, size: int, index: int) -> None:
        """Note that so many bytes were applied, up to an entry."""
        before, self._bytes = self._bytes, self._bytes + size
        if passed := self._bytes // MIB - before // MIB:
            self._ends.extend([index] * passed)

    def before(self, mib: int) -> int:
        """Return the entry behind which there are about so many MiB; 0 if there are fewer."""
        return self._ends[-mib] if len(self._ends) >= mib else NO_INDEX
