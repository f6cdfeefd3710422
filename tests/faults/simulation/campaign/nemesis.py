"""The nemesis, which injects random faults one at a time and occasionally repairs them all.

At the end of a run it repairs every fault, and rebuilds lost servers as an operator would.
"""

from typing import Literal

from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.campaign.activation import ActivationTrials
from tests.faults.simulation.campaign.data_loss import DataLossTrials, TrialSetup
from tests.faults.simulation.campaign.elections import ElectionTrials
from tests.faults.simulation.campaign.fault_limits import possible_configurations
from tests.faults.simulation.campaign.faults import (
    DiskFaults,
    Fault,
    FaultGroup,
    NetworkFaults,
    ServerFaults,
)
from tests.faults.simulation.campaign.founding import FoundingTrials
from tests.faults.simulation.campaign.isolation import ResourceFaults, ServiceTrials
from tests.faults.simulation.campaign.leader_faults import LeaderFaults
from tests.faults.simulation.campaign.liveness import LivenessTrials
from tests.faults.simulation.campaign.lost_writes import LostWritesTrial
from tests.faults.simulation.campaign.membership_faults import MembershipFaults
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.reads import ReadTrials
from tests.faults.simulation.campaign.releases import ReleaseTrials
from tests.faults.simulation.campaign.rogue_servers import RogueServerFaults
from tests.faults.simulation.campaign.state_faults import StateFaults
from tests.faults.simulation.campaign.upgrades import UpgradeTrials

Topic = Literal[
    "",
    "service",
    "forgetting",
    "elections",
    "losing",
    "activation",
    "persistent",
    "reads",
    "releases",
    "founding",
]
"""Selects the modules that add faults.

"service" adds `isolation` and `upgrades`, "forgetting" `data_loss`, and "elections" `elections`.
"activation" adds `activation`, and "losing" ends the run with the trial in `lost_writes`.
"persistent" adds `state_faults`, and "reads" `reads`. "releases" runs only the deployments of
`releases`, which aim their own faults. "founding" begins and ends with the trials in `founding`.
"""

_MAX_FAULT_INTERVAL = 1.0  # maximum seconds between two faults
_MAX_DEPLOYMENT_INTERVAL = 0.2  # the same between two deployments
_REPAIR_PROBABILITY = 0.45  # probability that all faults are repaired before the next one
_MAX_BACKUP_READ_SECONDS = 3.0  # maximum seconds to read a backup, in `--service` runs
_REBUILD_SECONDS = 60.0  # seconds allowed for the final repair and rebuilding


class Nemesis:
    """Chooses and injects faults according to the seed. Call its methods from a simulation task."""

    def __init__(
        self, cluster: SimCluster, about: Topic = "", *, is_forgetful: bool = False
    ) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._operations = Operations(cluster)
        servers = ServerFaults(cluster)
        trials = LivenessTrials(cluster, self._operations, self._repair_all)
        self._upgrades: UpgradeTrials | None = None
        self._activation: ActivationTrials | None = None
        self._reads: ReadTrials | None = None
        self._founding: FoundingTrials | None = None
        self.releases: ReleaseTrials | None = None
        self._groups: tuple[FaultGroup, ...] = (
            servers,
            NetworkFaults(cluster),
            DiskFaults(cluster, self._operations.is_idle),
            self._operations,
            LeaderFaults(cluster, self._operations, servers, is_forgetful=is_forgetful),
            MembershipFaults(cluster, self._operations, trials.do_without_some),
            RogueServerFaults(cluster),
            trials,
        )
        self._add_topic(about, trials)
        # Number of times each fault was injected, by name.
        self.counts = {
            fault.__name__: 0 for group in self._groups for _, fault in group.weighted_faults
        }

    def _add_topic(self, about: Topic, trials: LivenessTrials) -> None:
        cluster = self._cluster
        if about == "forgetting":
            cluster.known_addresses = lambda: {
                each.id: each.address for each in cluster.servers.values()
            }
            self._groups += (
                DataLossTrials(cluster, self._operations, self.repair, trials.can_commit),
            )
        elif about == "elections":
            # This group must be repaired before `ServerFaults` restarts the servers.
            self._groups = (ElectionTrials(cluster, self._operations, self.repair), *self._groups)
        elif about == "activation":
            self._activation = ActivationTrials(cluster, self._operations, self.repair)
            self._groups += (self._activation,)
        elif about == "founding":
            self._founding = FoundingTrials(cluster, self._operations, self.repair)
        elif about == "reads":
            self._reads = ReadTrials(cluster, self._operations, self.repair)
            self._groups += (self._reads,)
        elif about == "releases":
            for group in self._groups:
                group.weighted_faults = []
            self.releases = ReleaseTrials(cluster, self._operations, self._repair_groups)
            self._groups += (self.releases,)
        elif about == "persistent":
            # This group must be repaired before `ServerFaults` restarts the servers.
            self._groups = (StateFaults(cluster), *self._groups)
        elif about == "service":
            self._operations.backup_seconds = self._random_backup_seconds
            self._upgrades = UpgradeTrials(cluster, self._operations, self._repair_all)
            self._groups = (
                # These two groups must be repaired before `ServerFaults` restarts the servers.
                ResourceFaults(cluster),
                self._upgrades,
                *self._groups,
                ServiceTrials(cluster, self._operations, self._repair_all),
            )

    def _random_backup_seconds(self) -> float:
        return self._scheduler.pick(2) * _MAX_BACKUP_READ_SECONDS * self._scheduler.rng.random()

    @property
    def count(self) -> int:
        """The total number of faults injected so far."""
        return sum(self.counts.values())

    @property
    def rebuilt(self) -> int:
        """The number of servers rebuilt so far."""
        return self._operations.rebuilt

    def run_required_trials(self) -> None:
        """Run the trials that every run of this topic must contain, before any random fault."""
        if self._reads is not None:
            for name in self._reads.run_each():
                self.counts[name] += 1
        if self._founding is not None:
            self.counts["form_without_minority"] = int(self._founding.form_without_minority())

    def run(self, until: float) -> None:
        """Inject faults until the virtual time `until`."""
        scheduler = self._scheduler
        deck = [
            fault
            for group in self._groups
            for weight, fault in group.weighted_faults
            for _ in range(weight)
        ]
        interval = _MAX_DEPLOYMENT_INTERVAL if self.releases else _MAX_FAULT_INTERVAL
        while scheduler.now < until:
            scheduler.sleep(scheduler.rng.random() * interval)
            if scheduler.rng.random() < _REPAIR_PROBABILITY or self._are_all_lost():
                self.repair()
                scheduler.sleep(scheduler.rng.random() * interval)
            if not self._are_all_lost():
                self._inject(deck[scheduler.pick(len(deck))])

    def _are_all_lost(self) -> bool:
        return all(server.lost for server in self._cluster.servers.values())

    def _inject(self, fault: Fault) -> None:
        name = fault.__name__
        self._scheduler.note(f"fault {name}")
        if fault() is not False:
            self.counts[name] += 1

    def repair(self) -> None:
        """Undo all faults, so that all servers except lost ones are up and connected."""
        self._scheduler.note("repair")
        self._repair_groups()

    def _repair_groups(self) -> None:
        for group in self._groups:
            group.repair()

    def _repair_all(self) -> None:
        """Undo all faults, and finish any rolling upgrade."""
        if self._upgrades is not None:
            self._upgrades.finish()
        if self._activation is not None:
            self._activation.finish()
        self.repair()

    def end(self) -> None:
        """Repair all faults, wait for pending operator requests, and rebuild lost servers."""
        self._repair_all()
        until = self._scheduler.now + _REBUILD_SECONDS
        self._join()
        while not self._is_healed():
            if self._scheduler.now > until:
                raise SimulationError(
                    f"the cluster did not recover in time: {self._cluster.describe()}"
                )
            self.repair()
            self._join()
            self._scheduler.sleep(_MAX_FAULT_INTERVAL)
        self.repair()

    def lose_writes(self) -> None:
        """Lose acknowledged writes through a rollback. No invariant can be checked afterwards."""
        setup = TrialSetup(self._cluster, self._operations, self.repair)
        self.counts["lose_writes"] = int(LostWritesTrial(self._cluster, setup).run())

    def wipe_majority(self) -> None:
        """End a `--founding` run with its last trial. Do nothing in other runs."""
        if self._founding is not None:
            self.counts["wipe_majority"] = int(self._founding.bootstrap_beside_survivor())

    def _join(self) -> None:
        for task in [task for group in self._groups for task in group.tasks]:
            task.join()

    def _is_healed(self) -> bool:
        """Return True if no server is lost and no member has an uncommitted user restore.

        Corrupt logs are not checked, because nodes must repair those themselves during recovery.
        """
        members = {s.id for c in possible_configurations(self._cluster) for s in c.servers}
        return not self._operations.lost() and not any(
            server.disk.has_uncommitted_restore()
            for i, server in self._cluster.servers.items()
            if i in members
        )
