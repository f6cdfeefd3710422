"""What stores need beside writes: their housekeeping, and a look at how full the disk is."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

from raft.interfaces import MaintainedStore, ReservingStore
from raft.logs import Logger
from raft.runtime import Runtime

T = TypeVar("T")

_DELAY = 0.05  # seconds after a write; looking after a store takes as long as a small write


class Upkeep:
    """Plans and does the upkeep of a node's stores; used by who has the disk (`Disk`)."""

    def __init__(self, runtime: Runtime, stores: Sequence[object], logger: Logger) -> None:
        self._runtime = runtime
        self._logger = logger
        self._maintained = unique(s for s in stores if isinstance(s, MaintainedStore))
        self._reserving = unique(s for s in stores if isinstance(s, ReservingStore))
        self._at: float | None = None  # when it is due; None if nothing was written since the last
        self.is_full = False  # client entries are refused; what must go on has space kept back

    def plan(self, *, has_failed: bool) -> bool:
        """Plan it after a write, at once after one that failed; tell whether that is news."""
        if self._at is not None and not has_failed:
            return False
        self._at = self._runtime.monotonic() + (0.0 if has_failed else _DELAY)
        return True

    def is_due(self) -> bool:
        """Tell whether it must be done before anything else."""
        return self._at is not None and self._runtime.monotonic() >= self._at

    def remaining(self) -> float | None:
        """Return the seconds until it is due, None if it is not planned."""
        return None if self._at is None else max(0.0, self._at - self._runtime.monotonic())

    def perform(self, *, maintains: bool) -> None:
        """Look after all stores, or only see how full they are: one that failed takes nothing."""
        self._at = None
        for store in self._maintained if maintains else ():
            try:
                store.maintain()
            except Exception:  # a store is foreign code; the next write will tell
                self._logger.exception("store maintenance failed")
        try:
            self.is_full = any(store.is_full() for store in self._reserving)
        except Exception:  # a store is foreign code; the next write will tell
            self._logger.exception("cannot see how full the disk is")


def unique(stores: Iterable[T]) -> list[T]:
    """Return the stores without repeats: log and stable store are often one object."""
    found: list[T] = []
    for store in stores:
        if all(store is not other for other in found):
            found.append(store)
    return found
