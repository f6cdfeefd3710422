"""The first and last trial of a `--founding` run: elections among servers that have no data.

A new cluster must form although a minority is absent, or its first leader dies at once. But a
majority that was wiped and bootstrapped again must not outvote a server that still has the data.
"""

from collections.abc import Callable, Sequence
from functools import partial

from raft.consensus.state import CLUSTER_ID_KEY
from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.cluster import SimCluster, SimServer
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.isolation import RECOVERY_TIMEOUT, ClientTrials
from tests.faults.simulation.campaign.operations import Operations

_PROPAGATION_SECONDS = 2.0  # fault-free seconds until all servers know each other's data directory
_ELECTION_SECONDS = 8.0  # seconds given to the empty servers for elections that must fail
_MAX_LEADER_LIFETIME = 0.02  # seconds; about the time in which the first entries are replicated
_POLL_INTERVAL = 0.002
_MAX_SURVIVOR_LAG = 0.05  # seconds by which a survivor responds later than the empty servers


class FoundingTrials(ClientTrials):
    """Trials of the first election check. They run before and after the random faults."""

    _command_prefix = b"f"

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults."""
        super().__init__(cluster, operations, repair)
        self._setup = TrialSetup(cluster, operations, repair)

    def form_without_minority(self) -> bool:
        """Take a minority away from a cluster that has just started, and expect service."""
        cluster, scheduler = self._cluster, self._scheduler
        voters = [each for each in cluster.servers.values() if each.disk.content.logs]
        scheduler.rng.shuffle(voters)
        if scheduler.pick(2):
            self._setup.wait_until(cluster.leader, _POLL_INTERVAL)
            scheduler.sleep(scheduler.rng.random() * _MAX_LEADER_LIFETIME)
            voters.sort(key=lambda server: not server.is_leader())
        absent = voters[: (len(voters) - 1) // 2]
        if scheduler.pick(2):
            cluster.cut_off(absent)
        else:
            for server in absent:
                server.crash()
        cluster.wait_for(partial(self.write, voters[-1]), RECOVERY_TIMEOUT, "a new cluster")
        self._repair()
        return bool(absent)

    def bootstrap_beside_survivor(self) -> bool:
        """Wipe a majority, and bootstrap it again. No invariant can be checked afterwards."""
        cluster, scheduler, rng = self._cluster, self._scheduler, self._scheduler.rng
        if self._setup.resize_cluster(rng.choice([3, 5])) is None:
            return False
        if (leader := self._setup.wait_until_stable(_PROPAGATION_SECONDS)) is None:
            return False
        voters = list(self._targets.voters(leader))
        rng.shuffle(voters)
        count = rng.randint(1, len(voters) // 2)
        survivors, wiped = voters[:count], voters[count:]
        # To the others, a recovered survivor is one with another cluster id.
        cluster_id = rng.choice([leader.disk.content.values[CLUSTER_ID_KEY].decode(), "another"])
        for server in cluster.servers.values():
            server.crash()
        scheduler.sleep(_ELECTION_SECONDS)  # until no entry is in flight
        scheduler.on_step = lambda _: self._check_nobody_leads(wiped)
        for server in wiped:
            server.reset_disk()
        founders = wiped[: rng.randint(1, len(wiped))]
        cluster.bootstrap(founders, cluster_id, members=voters)
        for server in survivors:
            cluster.network.links.lag[server.address] = rng.random() * _MAX_SURVIVOR_LAG
        self._start_in_turn(voters)
        scheduler.sleep(_ELECTION_SECONDS)
        cluster.wait_for(
            lambda: any(map(_advises_recovery, founders)), RECOVERY_TIMEOUT, "advice on recovery"
        )
        return True

    def _start_in_turn(self, voters: list[SimServer]) -> None:
        for server in voters:
            server.start()
            self._scheduler.sleep(self._scheduler.pick(2) * self._scheduler.rng.random())

    def _check_nobody_leads(self, wiped: Sequence[SimServer]) -> None:
        for server in wiped:
            if server.is_leader():
                self._scheduler.stop(InvariantViolation(f"election: the empty {server} leads"))


def _advises_recovery(server: SimServer) -> bool:
    return server.node is not None and "recover_cluster" in " ".join(server.node.explain())
