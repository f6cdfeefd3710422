"""Deployments amid random faults, with hosts that are left behind, and on new disks."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raft.engine.fsm.restores import MAX_STALL_TIMEOUTS
from raft.engine.releases.deployments import _RETRY_FACTOR
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import Program
from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.campaign.fault_limits import (
    can_tolerate_loss_of,
    would_detect_disk_loss,
)
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.releases import ReleaseTrials
from tests.faults.simulation.campaign.scenario import TIMEOUT
from tests.faults.simulation.combined.slow_hosts import (
    SLOW_TIMEOUT,
    no_periodic_snapshots,
    slow_hosts,
)

_MAX_STEP_SECONDS = 1.0  # between two steps of the operator, and between two random faults
# A host may restore a snapshot that was on its way before the seal, and one more after an election.
_MAX_RESTORES_PER_SWITCH = 3
_STALL_LIMIT = MAX_STALL_TIMEOUTS * TIMEOUT


def _start_seconds(server: SimServer) -> float:
    """Return how long a server is silent after its start, if it rehearses new code."""
    durations = server.durations
    return durations.start + 3 * durations.restore + 2 * durations.snapshot


class Deployments(ReleaseTrials):
    """Gives a release to the programs that the other topics choose, and deploys further ones."""

    def __init__(
        self,
        cluster: SimCluster,
        operations: Operations,
        repair: Callable[[], None],
        inject_fault: Callable[[], None],
    ) -> None:
        self._choose_features = cluster.choose_program
        super().__init__(cluster, operations, repair)
        self._inject_fault = inject_fault
        if self._target.release:  # so that the first deployment can be a rollback
            self._target = self._edit(self._target)
        self.weighted_faults += [(8, self.roll_out_amid_faults), (8, self.restart_in_mixed_cluster)]

    def _choose_machines(self) -> None:
        """Keep the machines of the other topics. Most of those on disk prove their effects."""
        self._cluster.has_guests = self._cluster.has_persistent_fsms and self._scheduler.pick(6) > 0

    def _choose_program(self, server: SimServer) -> Program:
        installed = super()._choose_program(server)
        features = self._choose_features(server)
        return features._replace(code=installed.code, release=installed.release)

    def _pause(self) -> None:
        self._scheduler.sleep(_MAX_STEP_SECONDS * self._rng.random())

    @contextmanager
    def _random_faults(self) -> Iterator[None]:
        """Inject random faults on another task, so that they also strike stops and starts."""
        is_over = False

        def inject() -> None:
            self._pause()
            while not is_over:
                self._inject_fault()
                self._pause()

        self._stage, self._may_need_advice = "", True
        task = self._driver_process.spawn("faults", inject)
        yield
        is_over = True
        task.join()
        self._repair()

    def _restart(self, server: SimServer, program: Program) -> None:
        if self._scheduler.pick(5):
            self._stop(server)
        self._install(server, program)
        self._pause()

    def roll_out_amid_faults(self) -> None:
        """Restart host by host, without regard for the faults."""
        servers = self._begin()
        with self._random_faults():
            for server in servers:
                self._restart(server, self._target)
        self._finish()

    def restart_in_mixed_cluster(self) -> None:
        """Interrupt a rollout, and restart some hosts with the code that they have.

        One host may have a third release, which was abandoned.
        """
        servers, self._stage = self._begin(), ""
        for server in servers[: self._rng.randint(1, len(servers))]:
            self._restart(server, self._target)
        if self._target.release and self._previous.release and self._scheduler.pick(2):
            self._restart(self._rng.choice(servers), self._edit(self._previous))
        with self._random_faults():
            down = self._targets.random_servers(self._rng.randint(1, len(servers)))
            for server in down:
                self._stop(server)
            for server in down:
                server.start()
                self._pause()
            for server in servers:
                if self._installed[server.id] != self._target:
                    self._restart(server, self._target)
        self._finish()

    def roll_out_slowly_amid_faults(self) -> None:
        """Restart slow hosts one by one, without regard for the faults."""
        servers = self._begin()
        with self._random_faults(), slow_hosts(self._cluster):
            for server in servers:
                self._restart(server, self._target)
        self._finish()

    def switch_slowly(self) -> bool:
        """Upgrade a bare majority of slow hosts. It must take over, although the old code runs."""
        servers, self._stage = self._begin(), ""
        is_switch = bool(self._previous.release and self._target.release)
        if is_switch:
            self._expect(self._serves, "service before a slow switch")
            voters = [server for server in servers if server in self._voters()]  # now settled
            upgraded = voters[: len(voters) // 2 + 1]
            with no_periodic_snapshots(self._cluster), slow_hosts(self._cluster):
                for server in upgraded:
                    self._stop(server)
                    self._install(server, self._target)
                    self._cluster.wait_for(self._serves, SLOW_TIMEOUT, "service by slow hosts")
                self._await_switch(upgraded)
        self._finish()
        return is_switch

    def _await_switch(self, upgraded: list[SimServer]) -> None:
        before = {server: server.fsm.restores for server in upgraded}

        def has_switched() -> bool:
            for server in upgraded:
                if (count := server.fsm.restores - before[server]) > _MAX_RESTORES_PER_SWITCH:
                    raise SimulationError(f"a slow switch repeats: {count} restores on {server}")
            return all(each.node._core.release_report().state == "active" for each in upgraded)

        # A start that outlasts the stall limit makes the leader give up, and try again later.
        is_retried = any(_start_seconds(each) > _STALL_LIMIT for each in upgraded)
        timeout = SLOW_TIMEOUT + _RETRY_FACTOR * _STALL_LIMIT * is_retried
        self._cluster.wait_for(has_switched, timeout, "a slow switch")

    def roll_out_on_new_disks(self) -> None:
        """Replace each host along with its disk, and wait only until it is ready."""
        cluster = self._cluster
        for server in self._begin():
            self._stop(server)
            if (
                server in self._voters()
                and not self._is_disturbed()
                and can_tolerate_loss_of(cluster, server)
                and would_detect_disk_loss(cluster, server)
            ):
                self._installed[server.id] = self._target
                server.restart_with_data_loss()
            else:
                self._install(server, self._target)
            self._expect(partial(self._is_ready, server), f"readiness of {server}")
        self._finish()

    def _is_ready(self, server: SimServer) -> bool:
        is_needed = server in self._voters() or server.disk.content.was_replaced
        return bool(server.lost) or not is_needed or (server.is_up() and server.node.is_ready())
