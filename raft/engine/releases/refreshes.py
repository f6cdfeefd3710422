"""Takes snapshots for the servers that stand by and follow them (`engine/releases/labels.py`).

A server asks for the next snapshot only when it has restored the previous one.
"""

import math
from collections.abc import Iterable

from raft.engine.fsm.restores import MAX_STALL_TIMEOUTS
from raft.engine.releases.labels import REFRESH_AWAITED, REFRESH_WANTED
from raft.engine.services import Services
from raft.status.release_state import ReleaseReport

# The shortest pause after a snapshot: in seconds, and as a multiple of the time that it took.
_PAUSES = {REFRESH_WANTED: (1.0, 20), REFRESH_AWAITED: (0.05, 5)}


class Refreshes:
    """Limits the share of the leader's time that these snapshots take. Main thread only."""

    def __init__(self, core: Services) -> None:
        self._core = core
        self._began_at = self._ended_at = -math.inf  # the snapshot thread sets the latter

    def on_tick(self, unserved: Iterable[ReleaseReport]) -> None:
        """Take a snapshot if one is due for a server that already has the newest."""
        core = self._core
        pauses = [_PAUSES[each.refresh] for each in unserved if each.refresh in _PAUSES]
        has_news = core.state.applied_index > core.raft_log.snapshot_boundary().index
        if not (pauses and has_news) or core.snapshotter.is_busy():
            return
        seconds, factor = min(pauses)
        if core.snapshotter.failure:
            seconds = MAX_STALL_TIMEOUTS * core.config.election_timeout
        duration = self._ended_at - self._began_at if self._ended_at > self._began_at else 0.0
        now = core.runtime.monotonic()
        if now >= max(self._began_at, self._ended_at) + max(seconds, factor * duration):
            self._began_at = now
            core.snapshotter.take_now(self._on_taken, is_interim=True)

    def _on_taken(self, _: BaseException | None) -> None:
        self._ended_at = self._core.runtime.monotonic()
