"""Liveness trials: repair all faults, inject one, and require progress within a deadline."""

from collections.abc import Callable

from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.runtime import SimulationError
from raft.types import NO_INDEX, NO_TERM
from tests.faults.simulation.campaign.fault_limits import can_elect_leader, possible_configurations
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Operations

# Election timeouts before a leader with a full disk transfers leadership.
_FULL_DISK_TRANSFER_TIMEOUTS = 10
# Heartbeat timeouts until a server accepts a leader outside its configuration.
_UNKNOWN_LEADER_TIMEOUTS = 10
_MAX_HEARTBEAT_DELAY = 8.0  # maximum seconds that a crashed leader's heartbeat can remain in flight
_MAX_ELECTIONS = 10  # elections allowed, each taking up to twice the election timeout
# Elections allowed when pre-vote is disabled. A server with an outdated configuration cannot win,
# but disrupts the others by raising the term.
_MAX_ELECTIONS_WITHOUT_PRE_VOTE = 40
_MAX_OUTAGE_TIMEOUTS = 8  # maximum election timeouts without a commit, after service has resumed
_OBSERVATION_SECONDS = 10.0  # seconds for which the cluster must keep committing
# Seconds per snapshot transfer; long enough for the next snapshot to be taken.
_SLOW_SNAPSHOT_SECONDS = 2.0
_LOST_SNAPSHOT_TIMEOUT = 5.0  # seconds until a sender notices that a snapshot transfer was lost
_SOLE_VOTER_SNAPSHOT_THRESHOLD = 20  # snapshot threshold, in entries, for a single-voter cluster
_SLOW_DISK_FACTOR = 40.0  # disk slowdown factor: about a tenth of a second per write
# Seconds that a busy leader gets to compact its log or update a follower.
_BACKGROUND_WORK_TIMEOUT = 12.0
_WRITE_SECONDS = 1.0
_POLL_INTERVAL = 0.1


class LivenessTrials(FaultGroup):
    """Liveness trials, which run on the nemesis task and fail the run after a deadline."""

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults."""
        super().__init__(cluster)
        self._operations = operations
        self._repair = repair
        self.weighted_faults = [
            (4, self.do_without_some),
            (2, self.catch_up_slowly),
            (2, self.compact_slowly),
        ]

    # ---- availability ----

    def do_without_some(self) -> bool:
        """Crash as many servers as the cluster can tolerate, and check that the rest can commit.

        One survivor's disk is often full. Another survivor must then lead and keep committing.
        """
        self._repair()
        cluster, scheduler = self._cluster, self._scheduler
        left = cluster.live_servers()
        drawn = scheduler.rng.sample(left, len(left))
        # Sometimes crash only voters, so removed servers keep running with outdated configurations.
        for server in drawn if scheduler.pick(2) else filter(self._has_vote, drawn):
            others = [each for each in left if each is not server]
            if can_elect_leader(cluster, others):
                left = others
        if not self._operations.is_idle() or not can_elect_leader(cluster, left):
            return False
        for server in cluster.servers.values():
            if server not in left:
                server.crash()
        is_any_full = scheduler.pick(2) > 0 and len(list(filter(self._has_vote, left))) > 1
        if is_any_full:
            (cluster.leader() or left[0]).disk.is_full = True
        config, names = left[0].config, " ".join(server.id for server in left)
        timeout, elections = config.election_timeout, _MAX_ELECTIONS
        if config.pre_vote_disabled:
            elections = _MAX_ELECTIONS_WITHOUT_PRE_VOTE
        seconds = _UNKNOWN_LEADER_TIMEOUTS * config.heartbeat_timeout + 2 * elections * timeout
        seconds += _MAX_HEARTBEAT_DELAY
        if is_any_full:
            # The full server may be elected first.
            seconds += _FULL_DISK_TRANSFER_TIMEOUTS * timeout
        cluster.wait_for(self.can_commit, seconds, f"a leader that commits among {names}")
        calm_until = scheduler.now + (_OBSERVATION_SECONDS if is_any_full else 0.0)
        outage = _MAX_OUTAGE_TIMEOUTS * timeout
        if _is_departing(cluster.leader()):  # the full server may still be elected after it
            outage += _FULL_DISK_TRANSFER_TIMEOUTS * timeout
        while scheduler.now < calm_until:
            cluster.wait_for(self.can_commit, outage, f"lasting service by {names}")
            scheduler.sleep(_POLL_INTERVAL)
        return True

    def _has_vote(self, server: SimServer) -> bool:
        return any(each.has_vote(server.id) for each in possible_configurations(self._cluster))

    def can_commit(self) -> bool:
        """Return True if a leader whose disk is not full commits a test entry."""

        def write(node: Raft) -> None:
            node.barrier(_WRITE_SECONDS).result(_WRITE_SECONDS)

        leader = self._cluster.leader()
        if leader is None:
            return False
        # Write even if the disk is full, because a server checks its disk space only on a write.
        has_committed = leader.call(write, 2 * _WRITE_SECONDS) == (True, None)
        return has_committed and not leader.disk.is_full

    # ---- background work of a busy leader ----

    def catch_up_slowly(self) -> bool:
        """Check that a follower catches up through a slow snapshot and the entries after it.

        The leader keeps taking new snapshots during the transfer.
        """
        self._repair()
        cluster, leader = self._cluster, self._cluster.leader()
        others = [] if leader is None else self._others(leader)
        if leader is None or not others or not self._operations.is_idle():
            return False
        laggard = others[self._scheduler.pick(len(others))]
        cluster.cut_off([laggard])
        self._operations.compact(leader, threshold=4)
        self._scheduler.sleep(_SLOW_SNAPSHOT_SECONDS)
        pieces = sum(len(data) for _, data in leader.disk.content.snapshots.values()) / 1024
        cluster.network.snapshot_slowness = _SLOW_SNAPSHOT_SECONDS / (0.005 * max(pieces, 1.0))
        cluster.network.heal()
        end = leader.disk.last_entry().index

        def has_caught_up() -> bool:
            return laggard.disk.has_durably(end, NO_TERM) and bool(laggard.disk.content.logs)

        # Allow time for a first transfer that started before the partition healed, and for a
        # second, larger snapshot.
        seconds = _BACKGROUND_WORK_TIMEOUT + 2 * _LOST_SNAPSHOT_TIMEOUT
        return self._wait_while_leader(
            leader, has_caught_up, f"{laggard} to catch up with {leader}", seconds
        )

    def compact_slowly(self) -> bool:
        """Check that a leader with a slow disk compacts its log while clients keep writing."""
        self._repair()
        leader = self._cluster.leader()
        if leader is None or not self._operations.is_idle():
            return False
        first, logs = min(leader.disk.content.logs, default=NO_INDEX), leader.disk.content.logs
        if any(
            s.disk.last_entry().index <= first + 1 or s.disk.has_uncommitted_restore()
            for s in self._others(leader)
        ):
            return False  # the leader retains entries that a follower still needs
        if leader.node is None or leader.node.applied_index() <= first:
            return False  # the leader has just started, and has nothing to snapshot
        leader.disk.slowness = _SLOW_DISK_FACTOR
        # A sole voter retains the entries after its second-newest snapshot.
        is_alone = not leader.node.get_configuration().result().has_other_voter(leader.id)
        self._operations.compact(
            leader, threshold=_SOLE_VOTER_SNAPSHOT_THRESHOLD if is_alone else None
        )
        # A sole voter needs two snapshots, and slow clients must reach the threshold between them.
        seconds = 2 * _BACKGROUND_WORK_TIMEOUT if is_alone else _BACKGROUND_WORK_TIMEOUT

        def has_compacted() -> bool:
            return min(logs, default=first + 1) > first

        return self._wait_while_leader(
            leader, has_compacted, f"{leader} to compact its log", seconds
        )

    def _others(self, leader: SimServer) -> list[SimServer]:
        """Return the other members that are up."""
        if leader.node is None:
            return []
        members = leader.node.get_configuration().result()
        others = [server for server in self._cluster.live_servers() if server is not leader]
        return [server for server in others if members.server(server.id) is not None]

    def _wait_while_leader(
        self,
        leader: SimServer,
        predicate: Callable[[], bool],
        what: str,
        seconds: float = _BACKGROUND_WORK_TIMEOUT,
    ) -> bool:
        """Wait until `predicate` holds and return True, or return False if `leader` is deposed.

        Raises `SimulationError` if neither happens within `seconds`.
        """
        scheduler, term = self._scheduler, leader.last_leader_term
        until = scheduler.now + seconds
        while not predicate():
            if not leader.is_leader() or leader.last_leader_term != term:
                return False
            if scheduler.now > until:
                raise SimulationError(
                    f"waited {seconds:g} s for {what}: {self._cluster.describe()}"
                )
            scheduler.sleep(_POLL_INTERVAL)
        return True


def _is_departing(leader: SimServer | None) -> bool:
    """Return True if a leader has just stepped down, or must once its own removal is committed."""
    if leader is None or leader.node is None:
        return True
    return not leader.node._core.membership.latest.has_vote(leader.id)
