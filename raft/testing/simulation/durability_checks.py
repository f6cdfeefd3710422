"""What servers say and delete, held against all disks of their cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from raft.engine.state import CLUSTER_ID_KEY
from raft.node import Raft
from raft.testing.invariants import Invariants
from raft.testing.simulation.disk import SimDisk
from raft.testing.simulation.network import Witness
from raft.types import NO_INDEX, EntryID, Log, LogType, RaftState, ServerID


class Seen(Protocol):
    """What is looked at of a server."""

    disk: SimDisk
    node: Raft | None
    last_seen: tuple[int, int, RaftState]  # term, commit index and role after its latest step


class ServerWitness(Witness):
    """Knows the disks and the nodes of a cluster's servers."""

    def __init__(self, servers: Mapping[ServerID, Seen], invariants: Invariants) -> None:
        self._servers = servers
        self._invariants = invariants

    def sends(self, server_id: ServerID) -> None:
        """Report what a leader has just committed: what it sends may rest on that."""
        server = self._servers[server_id]
        if server.node is not None:
            state, (term, commit_index, role) = server.node._core.state, server.last_seen
            is_leader = role is state.role is RaftState.LEADER and state.term == term
            if is_leader and state.commit_index > commit_index:
                self._invariants.committed_own(term)

    def has_term(self, server_id: ServerID, term: int) -> bool:
        """Look into the vote record."""
        return self._servers[server_id].disk.content.vote().term >= term

    def has_cluster_id(self, server_id: ServerID) -> bool:
        """Look for it among the values."""
        return CLUSTER_ID_KEY in self._servers[server_id].disk.content.values

    def has_durably(self, server_id: ServerID, index: int, term: int) -> bool:
        """Look into log and snapshots."""
        return self._servers[server_id].disk.has_durably(index, term)

    def last_entry(self, server_id: ServerID) -> EntryID:
        """Look at the end of the log."""
        return self._servers[server_id].disk.last_entry()

    def stored_own(self, leader_id: ServerID, index: int, term: int) -> None:
        """Report an entry that a quorum has: it is committed, though nobody may know yet (§5.4.2).

        If a change of the members is under way, both majorities must have it.
        """
        node = self._servers[leader_id].node
        if node is None or node._core.state.role is not RaftState.LEADER:
            return
        members = node._core.membership
        if node._core.state.term == term and all(
            sum(self._servers[v.id].disk.has_durably(index, term) for v in each.voters())
            >= each.quorum()
            for each in (members.latest, members.committed)
        ):
            self._invariants.replicated(EntryID(term, index))

    def wrong_members(self, server_id: ServerID, index: int) -> str:
        """Compare with log and snapshots: the latest configuration there is in use (§4.1)."""
        server = self._servers[server_id]
        if server.node is None:
            return ""
        core = server.node._core
        used = core.membership.latest_index
        log = server.disk.content.logs.get(used)
        latest = max(index, self._latest_members(server))
        if used < latest:
            return f"uses the configuration of entry {used}, and has that of {latest}"
        if log is None:
            # Or known to be committed by the others alone, or behind a spoiled entry until now.
            known = max(core.state.commit_index, server.disk.damaged_end().index)
            is_there = server.disk.covers(used) or used <= known
        else:
            is_there = log.type is LogType.CONFIGURATION or not log.is_intact()
        return "" if is_there else f"uses the configuration of entry {used}, which it has not"

    def _latest_members(self, server: Seen) -> int:
        """Return the index of the latest configuration on a disk."""
        logs = server.disk.content.logs
        there = [
            entry.index
            for entry in self._invariants.configurations
            if (log := logs.get(entry.index)) and log.term == entry.term and log.is_intact()
        ]
        return max(there, default=NO_INDEX)

    def deleted(self, server_id: ServerID, logs: Sequence[Log]) -> None:
        """Look for entries that a node has deleted on all disks."""
        own = self._servers[server_id].disk
        if own.covers(logs[-1].index):
            return  # compacted

        def is_kept(log: Log) -> bool:
            return any(server.disk.has_whole(log) for server in self._servers.values())

        self._invariants.deleted(server_id, logs, is_kept)
