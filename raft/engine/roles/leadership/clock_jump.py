"""A leader whose wall clock was set, as by NTP after a boot: the next term has the right time.

The times of a leadership's entries go on evenly (`due.py`), since what ends by the log's time would
else end early. So a leader keeps the time that it had at first. Where that is far from what its
clock shows, another leadership begins.
"""

from __future__ import annotations

from raft.engine.core import Core
from raft.engine.roles.leadership.timers import Due
from raft.engine.roles.leadership.transfer import Transfers

_MOST_WRONG = 5 * 10**9  # nanoseconds; for less it is not worth an interruption
_PAUSE = 10.0  # election timeouts between two tries


class SetClock:
    """Compares the times of one leadership's entries with the clock. Main thread only."""

    def __init__(self, core: Core, due: Due, transfers: Transfers) -> None:
        self._core = core
        self._due = due
        self._transfers = transfers
        self._next_at = 0.0

    def on_tick(self, now: float, *, is_busy: bool) -> str:
        """Hand leadership over if the clock was set; return why to step down if nobody can take it.

        Not while the leader is busy with a transfer or a user restore.
        """
        core, wrong = self._core, abs(self._core.runtime.wall_time_ns() - self._due.real_now())
        if wrong < _MOST_WRONG or now < self._next_at or is_busy:
            return ""
        if not core.membership.latest.has_other_voter(core.local_id):
            return "its clock was set"
        self._next_at = now + core.config.election_timeout * _PAUSE
        self._transfers.hand_over("own clock was set")
        return ""
