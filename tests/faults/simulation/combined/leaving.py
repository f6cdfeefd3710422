"""A cluster without application code, which 0.4.0 has labelled, leaves releases by itself."""

from collections.abc import Callable

from raft.engine.releases.labels import RELEASE_KEY
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import Program
from tests.faults.simulation.campaign.faults import FaultGroup

# 0.4.0 took the name for any state machine, as this version does for one with application code.
_OLD = Program(shared=1, release="r1")
_NEW = Program(shared=1, release="r2", has_application=False)
_STOP_SECONDS = 60.0


class LeavingTrial(FaultGroup):
    """Upgrades the servers to a version that ignores their release name."""

    def __init__(self, cluster: SimCluster, inject_fault: Callable[[], None]) -> None:
        super().__init__(cluster)
        self._inject_fault = inject_fault
        self._is_upgraded = False
        cluster.choose_program = self._choose_program
        self.weighted_faults = [(1, self.upgrade_without_application)]

    def _choose_program(self, server: SimServer) -> Program:
        if not self._is_upgraded:
            return _OLD
        if RELEASE_KEY in server.disk.content.values:
            server.disk.content.values[RELEASE_KEY] = b"1"  # as 0.4.0 wrote it
        return _NEW

    def upgrade_without_application(self) -> None:
        """Stop or crash all hosts, and then start each, with random faults in between."""
        rng = self._scheduler.rng
        servers = list(self._cluster.servers.values())
        rng.shuffle(servers)
        for server in servers:
            if self._scheduler.pick(3):
                server.call(lambda node: node.shutdown().result(), _STOP_SECONDS)
                server.crash()
        for server in servers:  # at once, so that no earlier fault restarts an old program
            server.crash()
        self._is_upgraded = True
        rng.shuffle(servers)
        for server in servers:
            server.start()
            if self._scheduler.pick(3):
                self._scheduler.sleep(rng.random())
                self._inject_fault()
