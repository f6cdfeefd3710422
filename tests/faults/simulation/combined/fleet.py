"""Dozens of non-voters that join, serve callers, vanish and get promoted, also in a deployment.

A fleet multiplies the cost of every other trial, so it exists only during its own, at the end of a
run. The run's clients call and read on all members. The simulated state machines have no locks,
so a waiter for the next command stands for the waiter of one.
"""

from collections.abc import Callable
from functools import partial

from raft.service.dead_servers import remove_dead_server
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.runtime import SimulationError
from raft.types import Configuration, ServerSuffrage
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.fault_limits import (
    any_has_missing_data,
    possible_configurations,
)
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import MAX_VOTERS, Operations, add_voter
from tests.faults.simulation.combined.deployments import Deployments
from tests.faults.simulation.combined.watchers import Watcher

_SIZES = (24, 24, 36)
_WATCHERS = 3
_SURVIVORS = 2  # non-voters that stay for the end of the run
_CHANGES, _MAX_CHANGE_INTERVAL = 8, 0.5
_CALM_SECONDS = 1.0
_CALL_SECONDS = 4.0
_CATCH_UP_SECONDS = 60.0  # all joiners may need the whole log, one entry at a time
_MAX_LAG = 0.5  # seconds; twice the manual's limit, because simulated disks and threads stall
_DEAD_AFTER = 1.0  # seconds
_REMOVAL_SECONDS = 30.0


class FleetTrial(FaultGroup):
    """Acts as an autoscaler. The voters must not suffer, and no healthy host may be left behind."""

    def __init__(
        self,
        cluster: SimCluster,
        operations: Operations,
        heal: Callable[[], None],
        inject_fault: Callable[[], None],
    ) -> None:
        super().__init__(cluster)
        self._setup = TrialSetup(cluster, operations, heal)
        self._operations, self._heal, self._inject_fault = operations, heal, inject_fault
        self._rng = cluster.scheduler.rng
        self._hosts: list[SimServer] = []
        self._vanished: list[SimServer] = []
        self.weighted_faults = []
        self.write: Callable[[SimServer], bool] = bool  # returns True if it was acknowledged

    def run(self, deployments: Deployments | None) -> bool:
        """Run the trial. Return False if the cluster does not become stable for it."""
        self._heal()
        if (leader := self._setup.wait_until_stable(_CALM_SECONDS)) is None:
            return False
        self._join_as_crowd(leader)
        for host in self._rng.sample(self._hosts, _WATCHERS):
            Watcher(self._cluster, host.process, host.node.watch(b"last"), host.is_up)
        if deployments is None:
            self._change_fleet(self._inject_fault, self._inject_fault, self._crash_leader)
        else:
            changes = self._driver_process.spawn("autoscaler", self._change_fleet)
            self._rng.choice(
                (deployments.roll_out, deployments.stop_all, deployments.kill_in_switch)
            )()
            changes.join()
        self._heal()
        self._await_current_members()
        self._expect_timely_entries()
        for host in self._nonvoters()[_SURVIVORS:]:
            self._delete(host)
        self._expect_removal_of_dead_hosts()
        return True

    # ---- the autoscaler ----

    def _join_as_crowd(self, leader: SimServer) -> None:
        """Add all hosts at once. Only a voter with a higher priority may take over meanwhile."""
        voters, term = self._targets.voters(leader), leader.last_leader_term
        for _ in range(self._rng.choice(_SIZES)):
            self._start_host()
        for host in self._hosts:
            self._cluster.wait_for(partial(self._add, host), _CATCH_UP_SECONDS, f"{host} to join")
        self._await_current_members()
        is_preferred = leader.config.priority == max(each.config.priority for each in voters)
        if is_preferred and self._leader().last_leader_term != term:
            raise SimulationError(f"joiners have caused an election: {self._cluster.describe()}")

    def _start_host(self) -> SimServer:
        self._hosts.append(host := self._cluster.add())
        host.start()
        return host

    def _add(self, host: SimServer) -> bool:
        """Ask the leader to add a non-voter, and return True if that has succeeded."""
        if (leader := self._cluster.leader()) is None:
            return False
        has_ended, outcome = leader.call(
            lambda node: node.add_nonvoter(host.id, host.address).result(_CALL_SECONDS),
            _CALL_SECONDS,
        )
        return has_ended and not isinstance(outcome, Exception)

    def _change_fleet(self, *faults: Callable[[], object]) -> None:
        changes = (self._join, self._join, self._vanish, self._vanish, self._promote, *faults)
        for _ in range(_CHANGES):
            self._scheduler.sleep(_MAX_CHANGE_INTERVAL * self._rng.random())
            self._rng.choice(changes)()

    def _join(self) -> None:
        self._operations._spawn(partial(self._add, self._start_host()))

    def _vanish(self) -> None:
        if self._operations.is_idle() and (hosts := self._nonvoters()):
            self._delete(self._rng.choice(hosts))

    def _delete(self, host: SimServer) -> None:
        self._operations._replaced_ids[host.id] = None  # so that no operator rebuilds it
        host.mark_lost("the autoscaler has deleted it")
        self._vanished.append(host)

    def _promote(self) -> None:
        """Promote a host, within the limits that `Operations.change_membership` keeps."""
        leader, hosts = self._cluster.leader(), self._nonvoters()
        if leader is None or not hosts or any_has_missing_data(self._cluster):
            return
        if len(self._targets.voters(leader)) < MAX_VOTERS:
            promote = add_voter(self._rng.choice(hosts))
            self._operations._spawn(partial(self._operations._call_node, leader, promote))

    def _crash_leader(self) -> None:
        self._targets.leader().crash()

    def _nonvoters(self) -> list[SimServer]:
        """Return the hosts that are non-voters in each configuration that may take effect."""
        configurations = possible_configurations(self._cluster)
        return [
            host
            for host in self._hosts
            if not host.lost and all(_is_nonvoter(host, each) for each in configurations)
        ]

    # ---- checks on the healed cluster ----

    def _leader(self) -> SimServer:
        return self._cluster.wait_for(self._cluster.leader, _CATCH_UP_SECONDS, "a leader")

    def _await_current_members(self) -> None:
        def are_current() -> bool:
            self._cluster.revive()
            if (leader := self._cluster.leader()) is None or not self.write(leader):
                return False
            index = leader.node.commit_index() if leader.node else 0
            self._scheduler.sleep(_MAX_LAG)
            return all(i.is_up() and i.node.applied_index() >= index for i in self._nonvoters())

        self._cluster.wait_for(are_current, _CATCH_UP_SECONDS, "the fleet to catch up")

    def _expect_timely_entries(self) -> None:
        """Check that a write reaches every log in time, and wakes a waiter on a non-voter."""
        if not (hosts := self._nonvoters()):
            return
        leader, waiter = self._leader(), self._rng.choice(hosts)
        term, outcomes = leader.last_leader_term, []

        def wait() -> None:
            outcomes.append(waiter.call(lambda node: node.query(b"next", 10.0), 10.0)[1])

        waiting = self._driver_process.spawn("waiter", wait)
        self._scheduler.sleep(_MAX_LAG)
        if not self.write(leader) or not leader.is_leader():
            return
        index = leader.node.commit_index()
        self._scheduler.sleep(_MAX_LAG)
        if self._leader().last_leader_term != term:
            return
        if late := [each.id for each in hosts if each.node.last_index() < index]:
            raise SimulationError(f"entry {index} is late on {late}: {self._cluster.describe()}")
        waiting.join(_CALL_SECONDS)
        if outcomes != [b"applied"]:
            raise SimulationError(f"a waiter on {waiter} has missed a command: {outcomes}")

    def _expect_removal_of_dead_hosts(self) -> None:
        """Check that the leader removes each deleted host, and no other."""

        def are_removed() -> bool:
            leader = self._leader()
            while removed := leader.call(partial(remove_dead_server, after=_DEAD_AFTER), 10.0)[1]:
                if removed not in [each.id for each in self._cluster.servers.values() if each.lost]:
                    raise SimulationError(f"{leader} has removed a live server: {removed!r}")
            members = possible_configurations(self._cluster)
            return not any(each.server(host.id) for each in members for host in self._vanished)

        self._cluster.wait_for(are_removed, _REMOVAL_SECONDS, "the removal of the deleted hosts")


def _is_nonvoter(host: SimServer, configuration: Configuration) -> bool:
    member = configuration.server(host.id)
    return member is not None and member.suffrage is ServerSuffrage.NONVOTER
