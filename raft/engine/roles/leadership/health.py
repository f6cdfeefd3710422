"""A leader that is not well: its disk gets full, or its state machine is late.

It hands leadership over if another voter is well. With a full disk it also refuses client entries.

What must go on has space kept back by the store: votes, no-ops, memberships, compaction. So an
entry is refused before it is written or sent anywhere, and certainly has no effect. It ends when
the store has room again. What fails to be written all the same is departure 8, failing disks.
"""

from __future__ import annotations

from raft.engine.core import Core
from raft.engine.roles.leadership.transfer import Transfers
from raft.errors import DiskFullError

# Election timeouts of leading before it hands over, and between two tries.
_PATIENCE = 10.0


class FullDisk:
    """What one leadership makes of a full disk, or of a state machine that is late. Main thread."""

    def __init__(self, core: Core, transfers: Transfers) -> None:
        self._core = core
        self._transfers = transfers
        self._may_hand_over_at = self._later()

    def _later(self) -> float:
        """Return when leadership may be handed over next."""
        return self._core.runtime.monotonic() + self._core.config.election_timeout * _PATIENCE

    def refusal(self) -> DiskFullError | None:
        """Return what client entries are refused with, None while there is room."""
        if not self._core.disk.is_full:
            return None
        return DiskFullError(
            f"the disk of {self._core.local_id} is almost full: free some space there"
        )

    def on_tick(self, now: float, *, is_busy: bool) -> None:
        """See whether a full disk has room again, and let somebody lead who is better off.

        Not while the leader is busy with a transfer or a user restore. A leader that has just been
        elected waits: where all are slow in turns, leadership would only go round.
        """
        core, is_late = self._core, self._core.is_late()
        core.make_room()
        if core.disk.is_full:
            core.disk.look_for_room()
        if not (core.disk.is_full or is_late) or now < self._may_hand_over_at or is_busy:
            return
        if self._transfers.is_any_well():
            self._may_hand_over_at = self._later()
            reason = "own disk is full" if core.disk.is_full else "own state machine is late"
            self._transfers.hand_over(reason)
