"""Limits the snapshots that a leader sends at once, because all transfers share its link.

Commands may wait for a voter's copy, so a voter's transfer starts at once. Non-voters take turns,
and only while no voter receives a snapshot.
"""

from collections.abc import Callable

from raft.runtime import Runtime

_MAX_TRANSFERS = 2  # to non-voters. With only one, a slow receiver would hold up all others

Wake = Callable[[], None]  # makes a replicator try again, and identifies it


class SnapshotSlots:
    """The transfers of one leadership term. Thread-safe."""

    def __init__(self, runtime: Runtime) -> None:
        self._lock = runtime.lock()
        self._sending: dict[Wake, bool] = {}  # True for a voter
        self._waiting: dict[Wake, None] = {}  # in the order of arrival

    def try_acquire(self, wake: Wake, *, is_voter: bool) -> bool:
        """Return True if a transfer may start. Otherwise call `wake` once a slot is free."""
        with self._lock:
            if not (is_voter or wake in self._sending or self._free_slots()):
                self._waiting[wake] = None
                return False
            self._waiting.pop(wake, None)
            self._sending[wake] = is_voter
            return True

    def release(self, wake: Wake) -> None:
        """End a replicator's transfer, or its wait for one."""
        with self._lock:
            self._sending.pop(wake, None)
            self._waiting.pop(wake, None)
            due = list(self._waiting)[: self._free_slots()]
            for each in due:  # it may no longer need a snapshot, and must not keep its place
                del self._waiting[each]
        for each in due:
            each()

    def _free_slots(self) -> int:
        return 0 if any(self._sending.values()) else max(0, _MAX_TRANSFERS - len(self._sending))
