"""Reads that a leader answers without asking anybody (thesis 6.4.1; departure 23, promises).

Voters promise in their answers to heartbeats to elect nobody else for a while
(`engine/lease_promise.py`). While a quorum is bound by that, nobody else can have committed anything.
"""

from __future__ import annotations

from raft.engine.core import Core
from raft.engine.roles.leadership.peers import Peers
from raft.types import ServerID

# The part of a promise that the leader does not use: its clock may run slower than a voter's. Time
# services change the speed of a clock by up to a twelfth (chrony), and Linux allows a tenth: 1.1 /
# 0.9 is less than 1 / (1 - 0.2).
_MARGIN = 0.2


class ReadLease:
    """The promises to the leader of one term. Main thread only."""

    def __init__(self, core: Core, peers: Peers) -> None:
        self._core = core
        self._peers = peers
        self._is_given_up = False

    def give_up(self) -> None:
        """Count on no promise in this term any more: a server is about to be told to campaign.

        The others vote for it in spite of their promises, however late it hears that.
        """
        self._is_given_up = True

    def holds(self) -> bool:
        """Tell whether a quorum of voters elects nobody else at this moment."""
        core, latest = self._core, self._core.membership.latest
        now = core.runtime.elapsed()
        bound = [s for s in latest.voters() if s.id == core.local_id or self._is_bound(s.id, now)]
        return not self._is_given_up and len(bound) >= latest.quorum()

    def _is_bound(self, server_id: ServerID, now: float) -> bool:
        """Tell whether a promise lasts, and its voter counts (departure 21, emptied voters).

        It counts from before the question was sent: nobody knows when it was answered.
        """
        promised = self._peers.promised(server_id)
        lasts = now < promised.asked_at + promised.seconds * (1 - _MARGIN)
        return lasts and self._peers.voters.counts(server_id, promised.incarnation)
