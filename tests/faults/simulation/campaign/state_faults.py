"""Faults for `--persistent` runs: a state machine's file is lost, replaced, or left half written.

The log and the snapshots stay, so any number of servers may suffer these faults at the same time.
A guest's switch takes no snapshot, though. Until the next one, a server that loses its state needs
another server's, or the earlier code.
"""

from raft.engine.releases.labels import parse_release_entry
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import Program
from raft.testing.simulation.persistent_machine import StoredState
from tests.faults.simulation.campaign.faults import FaultGroup

_SNAPSHOT_TIMEOUT = 1.0  # seconds


class StateFaults(FaultGroup):
    """Gives a cluster `PersistentFSM`s, and injects the faults of their files."""

    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self._version = 1
        cluster.has_persistent_fsms = True
        cluster.choose_program = lambda _: Program(self._version)
        self.weighted_faults = [
            (6, self.lose_state),
            (2, self.lose_all_states),
            (10, self.put_older_state_back),
            (6, self.crash_in_snapshot),
            (6, self.crash_in_restore),
            (3, self.deploy_migration),
        ]

    def repair(self) -> None:
        """Cancel the crashes that have not happened yet, and copy each file for later faults."""
        for server in self._cluster.servers.values():
            file = server.disk.content.state_file
            file.crashes_at_sync = False
            if not file.history[-1].is_restoring:
                file.copies.append(file.history[-1])

    def _switch_after_snapshot(self, server: SimServer) -> int:
        """Return the last entry of a guest's switch that the server's snapshots lack, or 0."""
        content = server.disk.content
        newest = max((meta.index for meta, _ in content.snapshots.values()), default=0)
        switches = [i for i, log in content.logs.items() if i > newest and parse_release_entry(log)]
        return max(switches, default=0) if self._cluster.has_guests else 0

    def _choose_victim(self) -> SimServer | None:
        """Return a server that can get its state back without the earlier code, or None."""
        server, leader = self._targets.random_server(), self._cluster.leader()
        switch = self._switch_after_snapshot(server)
        source = None if leader is None or leader is server else leader.node
        has_source = source is not None and source.applied_index() >= switch
        return server if not switch or has_source else None

    def _replace_state(self, server: SimServer, state: StoredState) -> None:
        server.crash()
        self._scheduler.note(f"state of {server} replaced: position={state.position}")
        server.disk.content.state_file.history = [state]

    def lose_state(self) -> bool:
        """Restart a server without its state."""
        if (server := self._choose_victim()) is None:
            return False
        self._replace_state(server, StoredState())
        server.start()
        return True

    def lose_all_states(self) -> bool:
        """Restart all servers without their states."""
        if any(map(self._switch_after_snapshot, self._cluster.servers.values())):
            return False
        for server in self._cluster.servers.values():
            self._replace_state(server, StoredState())
        self._cluster.revive()
        return True

    def put_older_state_back(self) -> bool:
        """Restart a server with an older copy of its state."""
        server = self._choose_victim()
        if server is None or not (copies := server.disk.content.state_file.copies):
            return False
        self._replace_state(server, self._scheduler.rng.choice(copies))
        server.start()
        return True

    def crash_in_snapshot(self) -> None:
        """Crash a server when it stores the position for a snapshot."""
        server = self._targets.random_server()
        server.disk.content.state_file.crashes_at_sync = True
        server.call(lambda node: node.snapshot().result(_SNAPSHOT_TIMEOUT), _SNAPSHOT_TIMEOUT)
        server.start()

    def crash_in_restore(self) -> bool:
        """Restart a server with an old state, and crash it at the end of its next restore."""
        if (server := self._choose_victim()) is None:
            return False
        file = server.disk.content.state_file
        self._replace_state(server, self._scheduler.rng.choice([StoredState(), *file.copies]))
        file.crashes_at_sync = True
        server.start()
        server.start()  # does nothing unless the first start crashed
        return True

    def deploy_migration(self) -> None:
        """Restart one server after another with a new version of the state machine."""
        self._version += 1
        for server in list(self._cluster.servers.values()):
            server.crash()
            server.start()
