"""Numbers in the order of their ranks."""

from __future__ import annotations

import heapq
from contextlib import suppress

_FEW = 100  # entries of the past that are not worth looking through


class Agenda:
    """Finds the number with the lowest rank, and of equal ranks the lowest number.

    The order does not depend on what was there before, so a restored server has the same one.
    """

    def __init__(self) -> None:
        self.ranks: dict[int, int] = {}  # by number; in the order in which they came
        self._heap: list[tuple[int, int]] = []  # all but the first may have another rank by now

    def __len__(self) -> int:
        return len(self.ranks)

    def first(self) -> tuple[int, int] | None:
        """Return the first rank and its number. Any thread may look."""
        return next(iter(self._heap[:1]), None)

    def oldest(self) -> int:
        """Return the number that has been there longest, 0 for none. Any thread may look."""
        with suppress(RuntimeError):  # it has changed just now
            return next(iter(self.ranks), 0)
        return 0

    def put(self, number: int, rank: int) -> None:
        """Have a number, with this rank in place of the one before."""
        if self.ranks.get(number) != rank:
            self.ranks[number] = rank
            heapq.heappush(self._heap, (rank, number))
            self._tidy()

    def drop(self, number: int) -> None:
        """Have a number no more, if it is there."""
        if self.ranks.pop(number, None) is not None:
            self._tidy()

    def _tidy(self) -> None:
        if len(self._heap) > 2 * len(self.ranks) + _FEW:
            self._heap = sorted([(rank, number) for number, rank in self.ranks.items()])
        while self._heap and self.ranks.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
