"""Data-loss trials for `--forgetting` runs: rolled-back or wiped disks, and operator mistakes.

Each trial sets up a situation in which the lost data matters. It then relies on the invariant
checks, or waits for the cluster to commit again. No trial reads the engine's incarnation records:
preconditions are expressed in fault-free seconds and actual log positions.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.disk import DiskContent
from raft.types import Configuration, ServerID
from tests.faults.simulation.campaign.fault_limits import (
    can_tolerate_loss_of,
    is_fully_intact,
    possible_configurations,
)
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Action, Operations, add_voter, transfer_to

_PROPAGATION_SECONDS = 4.0  # fault-free seconds until all servers know of a restart or a new leader
_SETUP_TIMEOUT = 4.0  # seconds allowed for one setup step before the trial is abandoned
# Seconds allowed for the cluster to commit again. Covers the ten heartbeat timeouts of the
# non-member check, and many contested elections.
_RECOVERY_TIMEOUT = 30.0
_WRITE_SECONDS = 0.6  # seconds that a trial waits so that clients can write
_ELECTION_SECONDS = 3.0  # seconds given to servers to attempt an election that must fail
_CRASH_DETECTION_SECONDS = 1.5  # seconds until the other servers have noticed a crash
_MAX_BOOT_DELAY = 1.5  # maximum seconds between the restarts of two machines
_FAST_POLL_INTERVAL = 0.001


@dataclass(frozen=True, slots=True)
class _DiskCopy:
    """A copy of a server's disk, and the set of voters when the copy was made."""

    server: SimServer
    content: DiskContent
    voters: frozenset[ServerID]


class TrialSetup:
    """Puts a cluster into the state that a trial requires. Any step may time out."""

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        self._cluster = cluster
        self._operations = operations
        self._repair = repair

    def resize_cluster(self, count: int) -> SimServer | None:
        """Resize the cluster to `count` healthy voters, and wipe all running non-members.

        Return the leader, or None if the setup failed. It always fails if a second cluster shares
        the network, because an empty server would legitimately join that cluster.
        """
        cluster = self._cluster
        self._repair()
        for _ in range(2 * len(cluster.servers) + 2):
            leader = self.wait_until_stable()
            if leader is None or cluster.network.foreign_servers:
                return None
            members = _latest_configuration(leader)
            voters = [cluster.servers[each.id] for each in members.voters()]
            outside = [s for s in cluster.live_servers() if members.server(s.id) is None]
            if len(voters) == count:
                for server in outside:
                    server.reset_disk()
                    server.start()
                return leader
            if len(voters) > count:
                leaver = next(each for each in voters if each is not leader)
                leader.call(_remove_server_action(leaver), _SETUP_TIMEOUT)
            else:
                leader.call(add_voter(self.spare_server(voters)), _SETUP_TIMEOUT)
        return None

    def spare_server(self, voters: Collection[SimServer]) -> SimServer:
        """Return a running server that is not in `voters`, creating one if necessary."""
        others = [each for each in self._cluster.live_servers() if each not in voters]
        server = others[0] if others else self._cluster.add()
        server.start()
        return server

    def wait_until_stable(self, seconds: float = 0.0) -> SimServer | None:
        """Wait until the cluster is healthy, then for another `seconds`, and return the leader.

        Return None if the leader changed or a member failed to catch up.
        """
        cluster, scheduler = self._cluster, self._cluster.scheduler
        if not self.wait_until(self._is_healthy) or (leader := cluster.leader()) is None:
            return None
        term, end = leader.last_leader_term, leader.disk.last_entry()
        scheduler.sleep(seconds)
        members = [cluster.servers[each.id] for each in _latest_configuration(leader).servers]
        have_it = self.wait_until(lambda: all(s.disk.last_entry() >= end for s in members))
        is_same = cluster.leader() is leader and leader.last_leader_term == term
        return leader if have_it and is_same and self._is_healthy() else None

    def _is_healthy(self) -> bool:
        cluster, leader = self._cluster, self._cluster.leader()
        if leader is None or not self._operations.is_idle() or self._operations.lost():
            return False
        members = [cluster.servers[each.id] for each in _latest_configuration(leader).servers]
        return (
            all(each == _latest_configuration(leader) for each in possible_configurations(cluster))
            and all(s.is_up() and s.is_running() and is_fully_intact(s) for s in members)
            and all(s.disk.last_entry().term == leader.last_leader_term for s in members)
        )

    def wait_until(self, predicate: Callable[[], object], period: float = 0.05) -> bool:
        """Poll `predicate` every `period` seconds. Return False if the setup step times out."""
        scheduler = self._cluster.scheduler
        give_up = scheduler.now + _SETUP_TIMEOUT
        while not predicate():
            if scheduler.now > give_up:
                return False
            scheduler.sleep(period)
        return True


class DataLossTrials(FaultGroup):
    """Trials in which a member loses data or is removed by mistake. Run on the nemesis task."""

    def __init__(
        self,
        cluster: SimCluster,
        operations: Operations,
        repair: Callable[[], None],
        commits: Callable[[], bool],
    ) -> None:
        """`repair` undoes all faults, and `commits` returns True if a test write commits."""
        super().__init__(cluster)
        self._operations = operations
        self._setup = TrialSetup(cluster, operations, repair)
        self._commits = commits
        self._outdated_copies: list[
            _DiskCopy
        ] = []  # disk copies that every voter can recognize as outdated
        self.weighted_faults = [
            (30, self.let_copy_decide),
            (30, self.go_back),
            (20, self.lose_one_of_two),
            (15, self.add_third_unheard),
            (30, self.spoil_after_orderly_stop),
            (15, self.return_alone),
            (15, self.remove_the_wrong_one),
        ]

    def _copy_disk(self, server: SimServer) -> _DiskCopy:
        voters = frozenset(each.id for each in _latest_configuration(server).voters())
        return _DiskCopy(server, server.disk.content.copy(), voters)

    def _expect_service(self, what: str) -> None:
        self._cluster.wait_for(self._commits, _RECOVERY_TIMEOUT, f"service {what}")

    # ---- rolled-back disks in clusters of three or five ----

    def let_copy_decide(self) -> bool:
        """Commit on a bare majority, crash it, and restart one of its servers from an older disk.

        After the disk copy is made, either its server restarts or the leader changes.
        """
        cluster, pick = self._cluster, self._scheduler.pick
        leader = (
            None if cluster.has_durable_fsms else self._setup.resize_cluster(3 if pick(4) else 5)
        )
        if leader is None:
            return False
        voters = self._targets.voters(leader)
        victim = voters[pick(len(voters))]
        copy = self._copy_disk(victim)
        if pick(2):
            victim.crash()
            victim.start()
        else:
            term = leader.last_leader_term
            leader.call(transfer_to(voters[voters.index(leader) - 1]), _SETUP_TIMEOUT)
            if not self._setup.wait_until(lambda: any(s.last_leader_term > term for s in voters)):
                return False
        if (leader := self._setup.wait_until_stable(_PROPAGATION_SECONDS)) is None:
            return False
        self._outdated_copies.append(copy)
        others = [each for each in voters if each not in (leader, victim)]
        having = [*dict.fromkeys([leader, victim, *others])][: len(voters) // 2 + 1]
        cluster.cut_off(having)
        self._scheduler.sleep(_WRITE_SECONDS)
        for server in having:
            server.crash()
        cluster.network.heal()
        victim.restart_with_data_loss(copy.content)
        self._scheduler.sleep(_ELECTION_SECONDS)
        return True

    def go_back(self) -> bool:
        """Roll a server back to an older disk copy while other faults remain active."""
        cluster = self._cluster
        if not self._outdated_copies or not self._operations.is_idle():
            return False
        copy = self._outdated_copies[self._scheduler.pick(len(self._outdated_copies))]
        in_force = {
            frozenset(s.id for s in each.voters()) for each in possible_configurations(cluster)
        }
        if (
            copy.server.lost
            or in_force != {copy.voters}
            or not can_tolerate_loss_of(cluster, copy.server)
        ):
            return False
        if self._scheduler.pick(2):
            cluster.cut_off([self._targets.leader()])
        copy.server.restart_with_data_loss(copy.content)
        return True

    # ---- two voters ----

    def lose_one_of_two(self) -> bool:
        """Wipe or roll back one of two voters. The other keeps its data, but often restarts."""
        cluster, pick = self._cluster, self._scheduler.pick
        if (leader := self._setup.resize_cluster(2)) is None:
            return False
        victim, other = self._scheduler.rng.sample(self._targets.voters(leader), 2)
        copy = self._copy_disk(victim).content if pick(2) and not cluster.has_durable_fsms else None
        self._scheduler.sleep(_WRITE_SECONDS)
        if pick(3):
            other.crash()
        victim.restart_with_data_loss(copy)
        other.start()
        self._expect_pair_recovers(victim, f"after {victim} has forgotten")
        return True

    def _expect_pair_recovers(self, victim: SimServer, what: str) -> None:
        """Wait until a two-voter cluster commits again, and mark `victim` as recovered."""
        self._expect_service(what)
        victim.disk.content.was_replaced = False

    def add_third_unheard(self) -> bool:
        """Add a third voter while the follower is partitioned, then wipe the leader's disk.

        The follower still sees a two-voter cluster, so the leader must not have committed anything
        without it.
        """
        cluster = self._cluster
        if (leader := self._setup.resize_cluster(2)) is None:
            return False
        voters = self._targets.voters(leader)
        unheard, third = voters[voters.index(leader) - 1], self._setup.spare_server(voters)
        leader.call(
            lambda node: node.add_nonvoter(third.id, third.address).result(2), _SETUP_TIMEOUT
        )
        if self._setup.wait_until_stable() is not leader:
            return False
        term = leader.last_leader_term
        cluster.cut_off([unheard])
        leader.call(lambda node: node.add_voter(third.id, third.address), _SETUP_TIMEOUT)
        self._scheduler.sleep(_WRITE_SECONDS / 2)
        if not leader.is_leader() or leader.last_leader_term != term:
            return False
        third.crash()
        cluster.network.heal()
        leader.restart_with_data_loss()
        self._expect_pair_recovers(leader, f"by {unheard} and the emptied {leader}")
        third.start()
        return True

    def spoil_after_orderly_stop(self) -> bool:
        """Stop all servers after a leadership transfer, then restart two, one with corruption.

        The transfer imitates an orderly shutdown. With two voters, the intact server can always
        lead. With three, the third stays down, and the intact server can lead unless its log is
        shorter.
        """
        pick = self._scheduler.pick
        if (leader := self._setup.resize_cluster(2 if pick(2) else 3)) is None:
            return False
        voters, term = self._targets.voters(leader), leader.last_leader_term
        pair = [leader, voters[voters.index(leader) - 1]]
        self.tasks.append(
            self._driver_process.spawn("operator", partial(_transfer_leadership, *pair))
        )
        if not self._setup.wait_until(
            lambda: all(each.disk.content.vote().term > term for each in pair), _FAST_POLL_INTERVAL
        ):
            return False
        self._scheduler.sleep(pick(2) * 20 * _FAST_POLL_INTERVAL * self._scheduler.rng.random())
        for server in voters:
            server.crash()
        victim, whole = self._scheduler.rng.sample(pair, 2)
        is_longer = victim.disk.last_entry() > whole.disk.last_entry()
        logs = victim.disk.content.logs
        if not logs or (is_longer and len(voters) > 2):
            return False
        if is_longer or pick(2):
            victim.disk.corrupt_entry(max(logs))
        elif victim.disk.content.snapshots:
            victim.disk.lose_snapshots()  # this usually loses the configuration too
        else:
            victim.disk.corrupt_entry(min(logs))  # typically the bootstrap configuration
        for server in pair:
            server.start()
        self._expect_service(f"by {whole} and the damaged {victim}")
        return True

    # ---- the first server of a cluster ----

    def return_alone(self) -> bool:
        """Roll a member back to a disk copy from when it was the only voter.

        Half of the time, all servers crash together and the others restart later.
        """
        cluster, pick = self._cluster, self._scheduler.pick
        if cluster.has_durable_fsms or (first := self._setup.resize_cluster(1)) is None:
            return False
        copy, count = self._copy_disk(first), 2 + pick(2)
        leader = self._setup.resize_cluster(count)
        if leader is None or self._setup.wait_until_stable(_WRITE_SECONDS) is None:
            return False
        others = [each for each in self._targets.voters(leader) if each is not first]
        for server in others if pick(2) else ():
            server.crash()
        first.restart_with_data_loss(copy.content)
        self._scheduler.sleep(_MAX_BOOT_DELAY * self._scheduler.rng.random())
        for server in others:
            server.start()
        self._scheduler.sleep(_ELECTION_SECONDS)
        if count == 2:
            self._expect_pair_recovers(first, f"by {others[0]} and the old {first}")
        return True

    # ---- operator mistakes ----

    def remove_the_wrong_one(self) -> bool:
        """Try to remove healthy voters while another is down, often just after an election."""
        cluster, pick = self._cluster, self._scheduler.pick
        if (leader := self._setup.resize_cluster(3 + pick(2))) is None:
            return False
        others = [each for each in self._targets.voters(leader) if each is not leader]
        down, *healthy = self._scheduler.rng.sample(others, len(others))
        down.crash()
        self._scheduler.sleep(_CRASH_DETECTION_SECONDS)
        if pick(2):
            leader.call(transfer_to(healthy[0]), _SETUP_TIMEOUT)
            self._setup.wait_until(lambda: cluster.leader() is healthy[0], _FAST_POLL_INTERVAL)
            leader, healthy[0] = healthy[0], leader
        asking = [
            self._driver_process.spawn(
                "operator", partial(_call_node, leader, _remove_server_action(each))
            )
            for each in healthy
        ]
        for task in asking:
            task.join()
        self._expect_service(f"without {down}")
        return True


def _latest_configuration(server: SimServer) -> Configuration:
    return Configuration() if server.node is None else server.node._core.membership.latest


def _remove_server_action(server: SimServer) -> Action:
    def remove(node: Raft) -> object:
        return node.remove_server(server.id, 0, _SETUP_TIMEOUT / 2).result(_SETUP_TIMEOUT / 2)

    return remove


def _call_node(server: SimServer, action: Action) -> None:
    server.call(action, _SETUP_TIMEOUT)


def _transfer_leadership(leader: SimServer, target: SimServer) -> None:
    _call_node(leader, transfer_to(target))
