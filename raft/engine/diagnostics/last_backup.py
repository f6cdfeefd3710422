"""Remembers when the cluster's last backup began, on whichever server it was taken.

The time is no part of the replicated state. Each server keeps it in its stable store. Heartbeats
and their responses carry it, and the later time wins.
"""

from collections.abc import Callable
from contextlib import suppress

from raft.consensus.state import read_value
from raft.consensus.storage.writer import DiskWriter, Write
from raft.errors import StoreError
from raft.interfaces import StableStore
from raft.runtime import Runtime

_KEY = b"LastBackup"
# A time that is more seconds ahead than this comes from a wrong clock. It is ignored, because it
# would hide every later backup, and also their absence.
_MAX_CLOCK_SKEW = 60


class LastBackup:
    """The time of the last backup, in seconds since 1970. Thread-safe."""

    def __init__(self, runtime: Runtime, stable: StableStore, disk: DiskWriter) -> None:
        self._runtime = runtime
        self._stable = stable
        self._disk = disk
        self._stored = 0  # after `load`, only the disk thread changes this
        self._queued = 0  # keeps heartbeats from queueing a write each while the disk is slow

    def load(self) -> None:
        """Read the time from the stable store. Called at startup."""
        with suppress(StoreError):  # a node starts without it
            self._stored = read_value(self._stable, _KEY, int, 0)

    def time(self) -> int:
        """Return when the last backup began, or 0 if none is known."""
        stored = self._stored
        return stored if stored and self._is_plausible(stored) else 0

    def age(self) -> float | None:
        """Return the seconds since the last backup began, or None if none is known."""
        at = self.time()
        return max(0.0, self._runtime.wall_time_ns() / 1e9 - at) if at else None

    def merge(self, at: int) -> None:
        """Take over the time that a peer reports, if it is later. Never waits for the disk."""
        if at and at != self._queued and self._is_later(at):
            self._queued = at
            self.record(at, lambda: None)

    def record(self, at: int, on_done: Callable[[], None]) -> None:
        """Store the time of a backup, if it is later. `on_done` runs on the disk thread."""

        def store() -> None:
            if self._is_later(at):
                self._stable.set(_KEY, b"%d" % at)
                self._stored = at

        def finish(_: Write) -> None:
            self._queued = 0  # after a failure, the next heartbeat tries again
            on_done()

        self._disk.submit("last backup", store, finish)

    def _is_later(self, at: int) -> bool:
        return at > self.time() and self._is_plausible(at)

    def _is_plausible(self, at: int) -> bool:
        return at <= self._runtime.wall_time_ns() / 1e9 + _MAX_CLOCK_SKEW
