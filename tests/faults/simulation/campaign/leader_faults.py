"""Faults that remove the leader at a critical moment, so that another server takes over."""

from collections.abc import Callable
from dataclasses import replace

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.types import EntryID
from tests.faults.simulation.campaign.fault_limits import (
    can_tolerate_loss_of,
    would_detect_disk_loss,
)
from tests.faults.simulation.campaign.faults import FaultGroup, ServerFaults
from tests.faults.simulation.campaign.operations import Action, Operations

_NEW_LEADER_TIMEOUT = 3.0  # seconds to wait for the other servers to elect a leader
_STORE_TIMEOUT = 1.0  # seconds to wait for a snapshot or an entry to be stored
# Maximum seconds between storing uncommitted data and losing the leader.
_MAX_UNCOMMITTED_SECONDS = 0.2
_BARRIER_COUNT = 6  # barrier entries submitted to extend the leader's log
_CALL_TIMEOUT = 3.0
_MAX_STALE_LEADER_SECONDS = 1.0  # maximum seconds that a stale leader coexists with its successor
_FAST_CLOCK, _SLOW_CLOCK = 2.0, 0.2  # clock rate multipliers
_MAX_LEASE_SECONDS = 0.4  # seconds
_SHORT_ELECTION_TIMEOUT = 0.1  # election timeout in seconds; shorter than the earlier lease promise
_EXTRA_LATENCY = 0.15  # extra message latency in seconds; shorter than a lease
_POLL_INTERVAL = 0.02  # seconds between checks of a condition


class LeaderChangeFaultGroup(FaultGroup):
    """Base class with helpers for faults that force a leader change."""

    def __init__(self, cluster: SimCluster, operations: Operations) -> None:
        super().__init__(cluster)
        self._operations = operations

    def _call_in_background(self, server: SimServer, action: Action) -> None:
        """Run `action` on the server's node in the background."""

        def ask() -> None:
            server.call(action, _CALL_TIMEOUT)

        self._driver_process.spawn("nemesis-ask", ask)

    def _minority(self, leader: SimServer) -> list[SimServer]:
        """Return the leader and random other voters, too few to elect a leader by themselves."""
        voters = self._targets.voters(leader)
        others = [voter for voter in voters if voter is not leader]
        max_size = max(1, (len(voters) - 1) // 2)
        count = max(self._scheduler.pick(max_size), self._scheduler.pick(max_size))
        return [leader, *self._scheduler.rng.sample(others, count)]

    def _others(self, side: list[SimServer]) -> list[SimServer]:
        return [server for server in self._cluster.servers.values() if server not in side]

    def _partition_or_crash(self, side: list[SimServer]) -> None:
        """Either partition or crash the servers in `side`, chosen at random."""
        if self._scheduler.pick(2):
            self._cluster.cut_off(side)
            return
        for server in side:
            server.crash()

    def _bring_back(self, side: list[SimServer]) -> None:
        """Bring the servers in `side` back up, randomly restarting them and healing the network."""
        if self._scheduler.pick(2):
            for server in side:
                server.crash()
        for server in side:
            server.revive()
        if self._scheduler.pick(2):
            self._cluster.network.heal()

    def _successor(self, side: list[SimServer]) -> SimServer | None:
        others = self._others(side)
        return next((s for s in others if s.is_leader() and s.is_running()), None)

    def _wait(self, predicate: Callable[[], bool], seconds: float) -> None:
        until = self._scheduler.now + seconds
        while not predicate() and self._scheduler.now < until:
            self._scheduler.sleep(_POLL_INTERVAL)


class LeaderFaults(LeaderChangeFaultGroup):
    """Multi-step leader faults. The nemesis injects no other fault until one has finished."""

    def __init__(
        self,
        cluster: SimCluster,
        operations: Operations,
        servers: ServerFaults,
        *,
        is_forgetful: bool = False,
    ) -> None:
        """`is_forgetful` enables the fault that wipes a voter's disk during a leader change."""
        super().__init__(cluster, operations)
        self._servers = servers
        self.weighted_faults = [
            (4, self.restore_in_vain),
            (2, self.outdate_leader),
            (2, self.delude_leader),
            (3, self.lose_needed_snapshots),
        ]
        if cluster.lease_rng is not None:
            self.weighted_faults += [(4, self.break_promises), (4, self.succeed_unheard)]
        if is_forgetful:
            self.weighted_faults.append((6, self.forget_what_counted))

    def restore_in_vain(self) -> bool:
        """Remove the leader after it stores a user restore but before the restore commits.

        Followers that already have the snapshot are often removed too. The majority never receives
        it, because the leader is partitioned or the transfer is dropped or slow. The removed
        servers return afterwards, sometimes with a restart.
        """
        leader, rand = self._cluster.leader(), self._scheduler.rng.random
        plan = self._operations.plan_restore
        restore = None if leader is None else plan(leader, may_fail=False)
        if leader is None or restore is None:
            return False
        side = self._minority(leader)
        if len(side) > 1:  # the majority gets the leader's heartbeats, but not its snapshot
            ways = self._cluster.network.links
            for other in self._others(side):
                ways.dropping_large[leader.address, other.address] = None
        elif self._scheduler.pick(2):
            self._cluster.cut_off(side)
        else:
            self._cluster.network.snapshot_slowness = 10.0 ** (1.0 + 2.0 * rand())
        restore()
        self._wait(leader.disk.has_uncommitted_restore, _STORE_TIMEOUT)
        self._wait(lambda: all(_has_leaders_restore(leader, each) for each in side), _STORE_TIMEOUT)
        self._scheduler.sleep(_MAX_UNCOMMITTED_SECONDS * rand())
        self._partition_or_crash(side)
        self._cluster.network.links.dropping_large.clear()
        self._wait(lambda: self._successor(side) is not None, _NEW_LEADER_TIMEOUT)
        self._scheduler.sleep(0.5 * rand())
        self._bring_back(side)
        return True

    def outdate_leader(self) -> bool:
        """Partition the leader while it appends entries, and compact the other servers' logs.

        The old leader then needs a snapshot that overlaps its own conflicting entries. The snapshot
        may arrive twice or fail to restore at first, and the server often crashes between storing
        the snapshot and discarding its log.
        """
        leader, network = self._cluster.leader(), self._cluster.network
        if leader is None:
            return False
        side = self._minority(leader)
        self._cluster.cut_off(side)
        for _ in range(_BARRIER_COUNT):
            self._call_in_background(leader, lambda node: node.barrier(1.0).result(1.0))
        self._wait(lambda: self._successor(side) is not None, _NEW_LEADER_TIMEOUT)
        successor = self._successor(side)
        if successor is not None:
            self._wait(lambda: _has_committed(successor), _STORE_TIMEOUT)
            for server in self._others(side):
                self._operations.compact(server)
        self._scheduler.sleep(0.2 * self._scheduler.rng.random())
        if self._scheduler.pick(2):
            self._servers.crash_at_next_snapshot(leader)
        elif leader.fsm is not None:
            leader.fsm.restores_to_fail = self._scheduler.pick(2)
        network.duplication = 0.5 * self._scheduler.pick(2)
        network.heal()
        return True

    def delude_leader(self) -> bool:
        """Slow the leader's clock and delay messages to it, while the other clocks run fast.

        The followers elect a new leader before their earlier responses reach the old one.
        """
        leader, rand = self._cluster.leader(), self._scheduler.rng.random
        if leader is None:
            return False
        for server in self._others([leader]):
            server.set_clock_speed(_FAST_CLOCK)
        leader.set_clock_speed(_SLOW_CLOCK)
        self._cluster.network.links.lag[leader.address] = 0.8 + 0.6 * rand()
        self._wait(lambda: self._successor([leader]) is not None, _NEW_LEADER_TIMEOUT)
        self._scheduler.sleep(_MAX_STALE_LEADER_SECONDS * rand())
        self._cluster.network.links.lag.clear()
        return True

    def lose_needed_snapshots(self) -> bool:
        """Delete the leader's snapshots while a follower needs one, so it must take a new one.

        In runs without automatic snapshots, the follower cannot catch up in any other way.
        """
        leader = self._cluster.leader()
        if (
            leader is None
            or not self._operations.is_idle()
            or not can_tolerate_loss_of(self._cluster, leader)
        ):
            return False
        others = self._others([leader])
        laggard = others[self._scheduler.pick(len(others))]
        self._cluster.cut_off([laggard])
        for _ in range(_BARRIER_COUNT):
            self._call_in_background(leader, lambda node: node.barrier(1.0).result(1.0))
        # The leader retains the entries that a follower needs until it finds the follower
        # unreachable.
        self._wait(lambda: _knows_unreachable(leader, laggard), _NEW_LEADER_TIMEOUT)
        self._operations.compact(leader)
        self._wait(lambda: _needs_snapshot(leader, laggard), _STORE_TIMEOUT)
        leader.disk.lose_snapshots()
        self._cluster.network.heal()
        return True

    def break_promises(self) -> bool:
        """Partition the leader, and restart all other servers with shorter timeouts.

        If they forgot their lease promises, they would elect a new leader while the old lease is
        valid.
        """
        leader = self._cluster.leader()
        if leader is None:
            return False
        others = self._others([leader])
        self._cluster.cut_off([leader])
        for server in others:
            _restart(server, _SHORT_ELECTION_TIMEOUT)
            # A starting node asks running peers for the voters.
            self._scheduler.sleep(_POLL_INTERVAL)
        self._scheduler.sleep(_MAX_LEASE_SECONDS)
        for server in others:
            _restart(server, server.config.heartbeat_timeout)
        return True

    def succeed_unheard(self) -> bool:
        """Transfer leadership while messages to the old leader, and so the outcome, are delayed."""
        leader, lag = self._cluster.leader(), self._cluster.network.links.lag
        if leader is None:
            return False
        lag[leader.address] = _EXTRA_LATENCY
        self._call_in_background(leader, lambda node: node.leadership_transfer().result(1.0))
        self._wait(lambda: self._successor([leader]) is not None, _NEW_LEADER_TIMEOUT)
        self._scheduler.sleep(_EXTRA_LATENCY)
        lag.clear()
        return True

    def forget_what_counted(self) -> bool:
        """Store entries on a bare majority, then wipe one of its servers and partition the rest.

        The wiped server and the servers that lack the entries also form a majority. Disk-loss
        detection must prevent them from electing a leader.
        """
        leader, cluster = self._cluster.leader(), self._cluster
        if leader is None or leader.node is None or not self._operations.is_idle():
            return False
        voters = self._targets.voters(leader)
        others = [voter for voter in voters if voter is not leader]
        lacking, (victim, *rest) = (
            others[: len(voters) // 2],
            others[len(voters) // 2 :] or [leader],
        )
        if (
            victim is leader
            or not can_tolerate_loss_of(cluster, victim)
            or not would_detect_disk_loss(cluster, victim)
        ):
            return False
        cluster.cut_off(lacking)
        for _ in range(_BARRIER_COUNT):
            self._call_in_background(leader, lambda node: node.barrier(1.0).result(1.0))
        self._scheduler.sleep(_MAX_UNCOMMITTED_SECONDS)
        cluster.cut_off([leader, *rest])
        victim.restart_with_data_loss()
        self._wait(lambda: self._successor([leader, *rest]) is not None, _NEW_LEADER_TIMEOUT)
        cluster.network.heal()
        return True


def _restart(server: SimServer, timeout: float) -> None:
    """Restart a server with its heartbeat and election timeouts set to `timeout` seconds."""
    usual = server.config
    server.config = replace(
        usual,
        heartbeat_timeout=timeout,
        election_timeout=timeout,
        leader_lease_timeout=min(timeout, usual.leader_lease_timeout),
    )
    server.crash()
    server.start()
    server.config = usual


def _knows_unreachable(leader: SimServer, other: SimServer) -> bool:
    """Return True if the leader has recorded failed requests to `other`."""
    peers = leader.node.peers() if leader.node is not None else ()
    return any(peer.failures for peer in peers if peer.id == other.id)


def _needs_snapshot(leader: SimServer, laggard: SimServer) -> bool:
    """Return True if `laggard` is so far behind that the leader must send it a snapshot."""
    content = leader.disk.content
    first = min(content.logs, default=leader.disk.last_entry().index + 1)
    return bool(content.snapshots) and first > laggard.disk.last_entry().index + 1


def _has_leaders_restore(leader: SimServer, other: SimServer) -> bool:
    """Return True if `other` has the leader's uncommitted user restore, or there is none."""
    ends = [(m.term, m.index) for m, _ in other.disk.content.snapshots.values() if m.unsettled]
    given = [(m.term, m.index) for m, _ in leader.disk.content.snapshots.values() if m.unsettled]
    return not given or given[0] in ends or other.disk.last_entry() >= EntryID(*given[0])


def _has_committed(server: SimServer) -> bool:
    """Return True if the leader has committed an entry of its own term, or is down."""
    if server.node is None:
        return True  # the server crashed, so stop waiting
    log = server.disk.content.logs.get(server.node.commit_index())
    return log is not None and log.term == server.node.current_term()
