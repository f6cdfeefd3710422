"""Lease reads, which the leader serves without contacting its peers (thesis 6.4.1).

In each heartbeat response, a voter promises not to elect another leader for a limited time (see
`consensus/lease_promise.py`). While a quorum is bound by such promises, no other server can have
committed anything.
"""

from raft.consensus.core import Core
from raft.consensus.replication.peers import Peers
from raft.types import ServerID

# A voter promises not to elect another leader for some time. The leader leaves this fraction of
# that time unused, because its clock may run slower than the voter's. Time daemons change a clock's
# rate by up to 1/12 (chrony), and Linux allows 1/10. The margin covers the worst case: 1.1 / 0.9 <
# 1 / (1 - 0.2).
_CLOCK_DRIFT_MARGIN = 0.2


class ReadLease:
    """Decides whether the leader may serve a read without contacting its peers. Main thread only.

    It may do so while a quorum of voters has promised not to elect another leader.
    """

    def __init__(self, core: Core, peers: Peers) -> None:
        self._core = core
        self._peers = peers
        self._is_disabled = False

    def give_up(self) -> None:
        """Disable lease reads for the rest of this term. Call this before sending TimeoutNow.

        Voters elect the target of a leadership transfer even if they have promised not to elect
        another leader. TimeoutNow may reach the target arbitrarily late, so the lease never becomes
        safe again in this term.
        """
        self._is_disabled = True

    def holds(self) -> bool:
        """Return True if a quorum of voters is currently bound not to elect another leader."""
        core, latest = self._core, self._core.membership.latest
        now = core.runtime.elapsed()
        bound = [
            s
            for s in latest.voters()
            if s.id == core.local_id or self._has_valid_promise(s.id, now)
        ]
        return not self._is_disabled and len(bound) >= latest.quorum()

    def _has_valid_promise(self, server_id: ServerID, now: float) -> bool:
        """Return True if the leader can still rely on a voter's promise not to elect another one.

        The promise must not have expired, and the voter must not have lost its data. The promised
        time is measured from before the heartbeat was sent, because the leader cannot know when the
        voter responded.
        """
        promised = self._peers.lease_promise(server_id)
        lasts = now < promised.sent_at + promised.seconds * (1 - _CLOCK_DRIFT_MARGIN)
        return lasts and self._peers.voters.counts_for_quorum(server_id, promised.incarnation)
