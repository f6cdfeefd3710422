"""Checks servers' messages and log deletions against the actual contents of their disks."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from raft.consensus.state import CLUSTER_ID_KEY
from raft.node import Raft
from raft.testing.invariants import Invariants
from raft.testing.simulation.disk import SimDisk
from raft.testing.simulation.network import Witness
from raft.types import NO_INDEX, EntryID, Log, LogType, RaftState, ServerID


class ObservedServer(Protocol):
    """The attributes of a simulated server that the durability checks read."""

    disk: SimDisk
    node: Raft | None
    last_seen: tuple[int, int, RaftState]  # term, commit index and role after its latest step


class ServerWitness(Witness):
    """A `Witness` that answers the network's checks by inspecting the servers' disks and nodes."""

    def __init__(self, servers: Mapping[ServerID, ObservedServer], invariants: Invariants) -> None:
        self._servers = servers
        self._invariants = invariants

    def before_send(self, server_id: ServerID) -> None:
        """Report a leader's latest commit before it sends a request that may depend on it."""
        server = self._servers[server_id]
        if server.node is not None:
            state, (term, commit_index, role) = server.node._core.state, server.last_seen
            is_leader = role is state.role is RaftState.LEADER and state.term == term
            if is_leader and state.commit_index > commit_index:
                self._invariants.committed_own(term)

    def has_term(self, server_id: ServerID, term: int) -> bool:
        """Return True if the server has stored `term` or a later term."""
        return self._servers[server_id].disk.content.vote().term >= term

    def has_cluster_id(self, server_id: ServerID) -> bool:
        """Return True if the server has stored a cluster id."""
        return CLUSTER_ID_KEY in self._servers[server_id].disk.content.values

    def has_durably(self, server_id: ServerID, index: int, term: int) -> bool:
        """Return True if the entry is in the server's log or covered by one of its snapshots."""
        return self._servers[server_id].disk.has_durably(index, term)

    def last_entry(self, server_id: ServerID) -> EntryID:
        """Return the last entry on the server's disk."""
        return self._servers[server_id].disk.last_entry()

    def on_current_term_ack(self, leader_id: ServerID, index: int, term: int) -> None:
        """Report an entry of the leader's term as committed once a quorum has stored it (§5.4.2).

        The leader may not know this yet. During a membership change, the entry must be on a quorum
        of both configurations. A replaced disk does not count, because the former one may return.
        """
        node = self._servers[leader_id].node
        if node is None or node._core.state.role is not RaftState.LEADER:
            return
        members = node._core.membership
        disks = {i: s.disk for i, s in self._servers.items() if not s.disk.content.was_replaced}
        if node._core.state.term == term and all(
            sum(v.id in disks and disks[v.id].has_durably(index, term) for v in each.voters())
            >= each.quorum()
            for each in (members.latest, members.committed)
        ):
            self._invariants.replicated(EntryID(term, index))

    def configuration_error(self, server_id: ServerID, index: int) -> str:
        """Check that the server uses the latest configuration on its disk (§4.1).

        Return a description of the mismatch, or an empty string if there is none.
        """
        server = self._servers[server_id]
        if server.node is None:
            return ""
        core = server.node._core
        used = core.membership.latest_index
        log = server.disk.content.logs.get(used)
        latest = max(index, self._latest_configuration_index(server))
        if used < latest:
            return f"uses the configuration of entry {used}, and has that of {latest}"
        if log is None:
            # The entry may also be missing because it is known to be committed on other servers, or
            # because it was dropped together with a corrupt entry.
            known = max(core.state.commit_index, server.disk.last_entry_before_corruption().index)
            is_there = server.disk.snapshot_covers(used) or used <= known
        else:
            is_there = log.type is LogType.CONFIGURATION or not log.is_intact()
        return (
            "" if is_there else f"uses the configuration of entry {used}, which is not on its disk"
        )

    def _latest_configuration_index(self, server: ObservedServer) -> int:
        """Return the index of the latest configuration on a disk."""
        logs = server.disk.content.logs
        there = [
            entry.index
            for entry in self._invariants.configurations
            if (log := logs.get(entry.index)) and log.term == entry.term and log.is_intact()
        ]
        return max(there, default=NO_INDEX)

    def deleted(self, server_id: ServerID, logs: Sequence[Log]) -> None:
        """Report deleted entries to the invariant checker, which looks for other copies."""
        own = self._servers[server_id].disk
        if own.snapshot_covers(logs[-1].index):
            return  # compacted

        def is_kept(log: Log) -> bool:
            return any(server.disk.has_intact_entry(log) for server in self._servers.values())

        self._invariants.deleted(server_id, logs, is_kept)
