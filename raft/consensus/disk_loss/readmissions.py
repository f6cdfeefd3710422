"""Gives a wiped voter its vote back, once it has caught up and asks (`disk_loss/own_vote.py`).

The voter is demoted and then promoted, which is as safe as removing it and adding it again. In
between, its suffrage is `STAGING`, so that another leader can finish the work, even from a
snapshot. The demotion's entry also names it. In an older log, that may be the only trace.
"""

from raft.consensus.core import Core
from raft.consensus.disk_loss.own_vote import is_staging
from raft.consensus.inbox_messages import ChangeConfiguration
from raft.consensus.replication.peers import Peers
from raft.futures import IndexFuture
from raft.runtime import Deadline
from raft.types import NO_INDEX, ChangeKind, ServerID


class Readmissions:
    """Chooses the automatic membership changes of one leader. Main thread only."""

    def __init__(self, core: Core, peers: Peers) -> None:
        self._core, self._peers = core, peers
        self.demoted = {core.incarnations.pending_readmission()}  # those that await a promotion
        # Each disk is readmitted once, or two machines at one address would take turns forever.
        self._readmitted: dict[ServerID, set[str]] = core.membership.member_table()

    def next_change(self) -> ChangeConfiguration | None:
        """Return the change that is due, which the caller must append now."""
        core, members = self._core, self._core.membership
        for peer in self._peers.asking_for_vote():
            server, disk = peer.server, peer.header.incarnation
            counting = sum(map(members.latest.has_vote, self._peers.counting_servers()))
            if counting < members.latest.quorum() or core.incarnations.is_distrusted(server.id):
                continue
            is_demoted = server.id in self.demoted and not members.latest.has_vote(server.id)
            is_demoted |= is_staging(members.latest, server.id)
            readmitted = self._readmitted.setdefault(server.id, set())
            if server.id in self._peers.voters.excluded and disk not in readmitted:
                readmitted.add(disk)
                self.demoted.add(server.id)
                kind = ChangeKind.DEMOTE_VOTER
                core.logger.warning("readmitting a voter that has lost its data peer=%s", server.id)
            elif is_demoted and peer.match_index >= members.latest_index:
                kind = ChangeKind.ADD_VOTER
            else:
                continue
            never = Deadline(core.runtime, None)
            return ChangeConfiguration(
                kind, server.id, server.address, NO_INDEX, IndexFuture(), never, catch_up=True
            )
        return None
