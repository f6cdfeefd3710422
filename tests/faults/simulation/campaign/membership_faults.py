"""Faults in which a voter misses membership changes, and a server unknown to it becomes leader."""

from collections.abc import Callable

from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from tests.faults.simulation.campaign.fault_limits import any_has_missing_data, has_missing_data
from tests.faults.simulation.campaign.leader_faults import LeaderChangeFaultGroup
from tests.faults.simulation.campaign.operations import (
    MAX_VOTERS,
    Action,
    Operations,
    add_voter,
    transfer_to_anybody,
)

_NEW_LEADER_TIMEOUT = 3.0  # seconds to wait for the other servers to elect a leader
_JOIN_TIMEOUT = 6.0  # seconds for a new server to catch up, become a voter and take over
_STORE_TIMEOUT = 1.0
_REQUEST_START_DELAY = 0.02  # seconds to let a server start a background request
# Maximum number of entries that a partitioned leader appends. It is large because the next leader
# searches backwards for a matching entry in doubling steps.
_MAX_BARRIERS = 50
_MAX_SERVERS = 12  # maximum servers per run; each one slows the simulation down


class MembershipFaults(LeaderChangeFaultGroup):
    """Faults that add servers while one voter is unable to learn of the change."""

    def __init__(
        self, cluster: SimCluster, operations: Operations, prove: Callable[[], bool]
    ) -> None:
        """`prove` runs a liveness trial that needs every server to know the current members."""
        super().__init__(cluster, operations)
        self._run_liveness_trial = prove
        self.weighted_faults = [(4, self.hand_over_to_newcomer), (2, self.replace_the_others)]

    def hand_over_to_newcomer(self) -> bool:
        """Add a server and make it leader while one voter is partitioned (thesis 4.1).

        The partitioned voter is often the old leader, whose log ends with its own uncommitted
        attempt to add the same server.
        """
        leader, cluster = self._stable_leader(), self._cluster
        voters = self._targets.voters(leader) if leader else []
        if leader is None or not 1 < len(voters) < MAX_VOTERS:
            return False
        newcomer = self._pick_newcomer(voters)
        if len(voters) > 2 and self._scheduler.pick(2):
            begins_anew = self._scheduler.pick(2) > 0
            if begins_anew:
                self._compact_followers_and_add_nonvoter(leader, voters, newcomer)
            leader = self._append_uncommitted_change(leader, newcomer, forgets=begins_anew)
            if begins_anew:  # a new leader must search for each follower's matching entry
                self._scheduler.sleep(_STORE_TIMEOUT * self._scheduler.rng.random())
                leader.call(transfer_to_anybody, _STORE_TIMEOUT)
                cluster.network.heal()
                self._scheduler.sleep(_STORE_TIMEOUT)
                leader = cluster.leader() or leader
        else:
            others = [server for server in voters if server is not leader]
            cluster.cut_off([others[self._scheduler.pick(len(others))]])
        self._promote_to_leader(leader, newcomer)
        cluster.network.heal()
        return self._maybe_check_liveness()

    def _compact_followers_and_add_nonvoter(
        self, leader: SimServer, voters: list[SimServer], newcomer: SimServer
    ) -> None:
        """Compact the followers' logs, so that a membership change becomes their first entry.

        The next leader then shares few entries with the old one, and may send it a snapshot that
        predates the change.
        """
        for server in voters:
            if server is not leader:
                self._operations.compact(server)
        self._scheduler.sleep(_REQUEST_START_DELAY)
        leader.call(_add_nonvoter(newcomer), _JOIN_TIMEOUT)

    def _append_uncommitted_change(
        self, leader: SimServer, newcomer: SimServer, *, forgets: bool
    ) -> SimServer:
        """Partition the leader, and make it append entries and a change that cannot commit.

        If `forgets` is True, also restart it so that it loses its commit index. Return the new
        leader, or the old one if none was elected.
        """
        self._cluster.cut_off([leader])
        for _ in range(self._scheduler.pick(_MAX_BARRIERS)):
            self._call_in_background(leader, lambda node: node.barrier(1.0).result(1.0))
        self._scheduler.sleep(_REQUEST_START_DELAY)
        self._call_in_background(leader, add_voter(newcomer, catch_up=self._scheduler.pick(2) > 0))
        self._wait(lambda: self._successor([leader]) is not None, _NEW_LEADER_TIMEOUT)
        if forgets:
            leader.crash()
            leader.start()
        return self._successor([leader]) or leader

    def replace_the_others(self) -> bool:
        """Replace all voters except one while that one is down.

        On restart, it must discover the current members, although the voters it knows were removed
        and may be down. It may have known the new voters as non-voters.
        """
        leader, cluster = self._stable_leader(), self._cluster
        voters = self._targets.voters(leader) if leader else []
        if leader is None or len(voters) != 3 or len(cluster.servers) + 2 > _MAX_SERVERS:
            return False
        missing = next(server for server in voters if server is not leader)
        newcomers = [self._pick_newcomer(voters)]
        newcomers.append(self._pick_newcomer([*voters, *newcomers]))
        if self._scheduler.pick(2):
            for server in newcomers:
                leader.call(_add_nonvoter(server), _JOIN_TIMEOUT)
            self._scheduler.sleep(0.2)  # let the change replicate to all members
        missing.crash()
        for server in newcomers:
            leader.call(add_voter(server), _JOIN_TIMEOUT)
        self._promote_to_leader(leader, newcomers[0])
        successor = cluster.leader()
        if successor is not None:
            gone = [server for server in voters if server is not missing]
            for server in gone:
                successor.call(_remove(server), _JOIN_TIMEOUT)
            if self._scheduler.pick(2):
                for server in gone:
                    server.crash()
        missing.start()
        return self._maybe_check_liveness()

    # ---- helpers ----

    def _maybe_check_liveness(self) -> bool:
        """Finish a fault. Half of the time, run the liveness trial right away."""
        if self._scheduler.pick(2):
            self._run_liveness_trial()
        return True

    def _stable_leader(self) -> SimServer | None:
        """Return the leader, or None if a server needs rebuilding or a change is in progress."""
        is_quiet = self._operations.is_idle() and not any_has_missing_data(self._cluster)
        return self._cluster.leader() if is_quiet else None

    def _pick_newcomer(self, voters: list[SimServer]) -> SimServer:
        """Return a running server that is not a voter, either an existing one or a new one."""
        others = [
            s for s in self._cluster.live_servers() if s not in voters and not has_missing_data(s)
        ]
        if others and (self._scheduler.pick(2) or len(self._cluster.servers) >= _MAX_SERVERS):
            return others[self._scheduler.pick(len(others))]
        newcomer = self._cluster.add()
        newcomer.start()
        return newcomer

    def _promote_to_leader(self, leader: SimServer, newcomer: SimServer) -> None:
        """Add `newcomer` as a voter, then transfer leadership to it."""

        def hand_over(node: Raft) -> None:
            add_voter(newcomer)(node)
            node.leadership_transfer_to_server(newcomer.id, newcomer.address).result(1.0)

        leader.call(hand_over, _JOIN_TIMEOUT)
        self._wait(newcomer.is_leader, _STORE_TIMEOUT)


def _add_nonvoter(server: SimServer) -> Action:
    return lambda node: node.add_nonvoter(server.id, server.address, 0, 1.0).result(2.0)


def _remove(server: SimServer) -> Action:
    return lambda node: node.remove_server(server.id, 0, 1.0).result(2.0)
