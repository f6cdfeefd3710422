"""Disk faults without an operator: a wiped voter must regain its vote by itself."""

from raft.testing.simulation.cluster import SimServer
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.fault_limits import would_detect_disk_loss
from tests.faults.simulation.campaign.faults import DiskFaults, cut_power

_PROPAGATION_SECONDS = 1.0  # fault-free seconds until all servers know each other's data directory
_POLL_INTERVAL = 0.002  # seconds; short enough to strike between a demotion and its promotion
_READMISSION_SECONDS = 30.0


class UnattendedDisks(DiskFaults):
    """Leaves wiped servers alone. Only a rolled-back disk is rebuilt, as the manual demands."""

    def __init__(self, cluster, operations, repair) -> None:
        super().__init__(cluster, operations.is_idle)
        self._setup, self._heal = TrialSetup(cluster, operations, repair), repair

    def _repair_replaced_disk(self, server: SimServer) -> None:
        if server.disk.is_rolled_back:
            super()._repair_replaced_disk(server)
        elif (leader := self._cluster.leader()) and server.is_up():
            members, node = leader.node._core.membership, server.node
            is_member = members.committed.server(server.id) or members.latest.server(server.id)
            if not is_member or (node.is_ready() and node.commit_index() >= members.latest_index):
                server.disk.content.was_replaced = False

    def interrupt_readmission(self) -> bool:
        """Wipe a voter, and crash it or all servers once it is demoted. Its vote must return."""
        cluster, rng = self._cluster, self._scheduler.rng
        if not self._setup.resize_cluster(3):
            return False
        if not (leader := self._setup.wait_until_stable(_PROPAGATION_SECONDS)):
            return False
        victim = rng.choice(self._targets.voters(leader))
        if not would_detect_disk_loss(cluster, victim):
            return False
        victim.restart_with_data_loss()
        self._setup.wait_until(
            lambda: cluster.leader() and not self._has_vote(victim), _POLL_INTERVAL
        )
        self._scheduler.sleep(rng.choice((0.0, 0.05)) * rng.random())
        victim.crash()
        self._scheduler.sleep(rng.random())
        if self._scheduler.pick(2):  # the snapshots cover the entry of the demotion
            for server in cluster.live_servers():
                server.call(lambda node: node.snapshot().result(1.0), 1.0)
        if self._scheduler.pick(2):
            cut_power(cluster)
        victim.start()
        self._heal()  # during a deployment, a server may have restarted with code that is too old
        cluster.wait_for(
            lambda: self._has_vote(victim) and victim.is_up() and victim.node.is_ready(),
            _READMISSION_SECONDS,
            f"{victim} to regain its vote",
        )
        return True

    def _has_vote(self, server: SimServer) -> bool:
        leader = self._cluster.leader()
        return leader is not None and leader.node._core.membership.latest.has_vote(server.id)
