"""Faults that remove the leader at a critical moment, so that another server takes over."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.fault_limits import may_forget, may_harm
from raft.testing.simulation.faults import Faults, ServerFaults
from raft.testing.simulation.operations import Action, Operations
from raft.types import EntryID

_LONGEST_SUCCESSION = 3.0  # seconds to wait for the other servers to elect a leader
_LONGEST_STORING = 1.0  # seconds to wait for a snapshot or an entry to be stored
_LONGEST_SHOW = 0.2  # maximum seconds between storing uncommitted data and losing the leader
_MOST_BARRIERS = 6  # barrier entries submitted to extend the leader's log
_LONGEST_ANSWER = 3.0
_LONGEST_DELUSION = 1.0  # maximum seconds that a stale leader coexists with its successor
_FAST, _SLOW = 2.0, 0.2  # clock rate multipliers
_LONGEST_LEASE = 0.4  # seconds
_HASTE = 0.1  # election timeout in seconds; shorter than the earlier lease promise
_LATE = 0.15  # extra message latency in seconds; shorter than a lease
_LOOK_PERIOD = 0.02  # seconds between checks of a condition


class Succession(Faults):
    """Base class with helpers for faults that force a leader change."""

    def __init__(self, cluster: SimCluster, operations: Operations) -> None:
        super().__init__(cluster)
        self._operations = operations

    def _ask_soon(self, server: SimServer, action: Action) -> None:
        """Run `action` on the server's node in the background."""

        def ask() -> None:
            server.call(action, _LONGEST_ANSWER)

        self._world.spawn("nemesis-ask", ask)

    def _minority(self, leader: SimServer) -> list[SimServer]:
        """Return the leader and random other voters, too few to elect a leader by themselves."""
        voters = self._targets.voters(leader)
        others = [voter for voter in voters if voter is not leader]
        most = max(1, (len(voters) - 1) // 2)
        count = max(self._scheduler.pick(most), self._scheduler.pick(most))
        return [leader, *self._scheduler.chance.sample(others, count)]

    def _others(self, side: list[SimServer]) -> list[SimServer]:
        return [server for server in self._cluster.servers.values() if server not in side]

    def _lose(self, side: list[SimServer]) -> None:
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
            self._scheduler.sleep(_LOOK_PERIOD)


class Successions(Succession):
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
        self.deck = [
            (4, self.restore_in_vain),
            (2, self.outdate_leader),
            (2, self.delude_leader),
            (3, self.lose_needed_snapshots),
        ]
        if cluster.leases is not None:
            self.deck += [(4, self.break_promises), (4, self.succeed_unheard)]
        if is_forgetful:
            self.deck.append((6, self.forget_what_counted))

    def restore_in_vain(self) -> bool:
        """Remove the leader after it stores a user restore but before the restore commits.

        Followers that already have the snapshot are often removed too. The majority never receives
        it, because the leader is partitioned or the transfer is dropped or slow. The removed
        servers return afterwards, sometimes with a restart.
        """
        leader, chance = self._cluster.leader(), self._scheduler.chance.random
        plan = self._operations.plan_restore
        restore = None if leader is None else plan(leader, may_fail=False)
        if leader is None or restore is None:
            return False
        side = self._minority(leader)
        if len(side) > 1:  # the majority gets the leader's heartbeats, but not its snapshot
            ways = self._cluster.network.ways
            for other in self._others(side):
                ways.swallowing[leader.address, other.address] = None
        elif self._scheduler.pick(2):
            self._cluster.cut_off(side)
        else:
            self._cluster.network.snapshot_slowness = 10.0 ** (1.0 + 2.0 * chance())
        restore()
        self._wait(leader.disk.has_unsettled, _LONGEST_STORING)
        self._wait(lambda: all(_holds_what(leader, each) for each in side), _LONGEST_STORING)
        self._scheduler.sleep(_LONGEST_SHOW * chance())
        self._lose(side)
        self._cluster.network.ways.swallowing.clear()
        self._wait(lambda: self._successor(side) is not None, _LONGEST_SUCCESSION)
        self._scheduler.sleep(0.5 * chance())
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
        for _ in range(_MOST_BARRIERS):
            self._ask_soon(leader, lambda node: node.barrier(1.0).result(1.0))
        self._wait(lambda: self._successor(side) is not None, _LONGEST_SUCCESSION)
        successor = self._successor(side)
        if successor is not None:
            self._wait(lambda: _has_committed(successor), _LONGEST_STORING)
            for server in self._others(side):
                self._operations.compact(server)
        self._scheduler.sleep(0.2 * self._scheduler.chance.random())
        if self._scheduler.pick(2):
            self._servers.crash_at_next_snapshot(leader)
        elif leader.fsm is not None:
            leader.fsm.fails_to_restore = self._scheduler.pick(2)
        network.duplication = 0.5 * self._scheduler.pick(2)
        network.heal()
        return True

    def delude_leader(self) -> bool:
        """Slow the leader's clock and delay messages to it, while the other clocks run fast.

        The followers elect a new leader before their earlier responses reach the old one.
        """
        leader, chance = self._cluster.leader(), self._scheduler.chance.random
        if leader is None:
            return False
        for server in self._others([leader]):
            server.run_clock(_FAST)
        leader.run_clock(_SLOW)
        self._cluster.network.ways.lag[leader.address] = 0.8 + 0.6 * chance()
        self._wait(lambda: self._successor([leader]) is not None, _LONGEST_SUCCESSION)
        self._scheduler.sleep(_LONGEST_DELUSION * chance())
        self._cluster.network.ways.lag.clear()
        return True

    def lose_needed_snapshots(self) -> bool:
        """Delete the leader's snapshots while a follower needs one, so it must take a new one.

        In runs without automatic snapshots, the follower cannot catch up in any other way.
        """
        leader = self._cluster.leader()
        if leader is None or not self._operations.is_quiet() or not may_harm(self._cluster, leader):
            return False
        others = self._others([leader])
        laggard = others[self._scheduler.pick(len(others))]
        self._cluster.cut_off([laggard])
        for _ in range(_MOST_BARRIERS):
            self._ask_soon(leader, lambda node: node.barrier(1.0).result(1.0))
        # The leader retains the entries that a follower needs until it finds the follower
        # unreachable.
        self._wait(lambda: _misses(leader, laggard), _LONGEST_SUCCESSION)
        self._operations.compact(leader)
        self._wait(lambda: _lacks_what_follows(leader, laggard), _LONGEST_STORING)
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
            _restart(server, _HASTE)
            self._scheduler.sleep(_LOOK_PERIOD)  # a starting node asks running peers for the voters
        self._scheduler.sleep(_LONGEST_LEASE)
        for server in others:
            _restart(server, server.config.heartbeat_timeout)
        return True

    def succeed_unheard(self) -> bool:
        """Transfer leadership while messages to the old leader, and so the outcome, are delayed."""
        leader, lag = self._cluster.leader(), self._cluster.network.ways.lag
        if leader is None:
            return False
        lag[leader.address] = _LATE
        self._ask_soon(leader, lambda node: node.leadership_transfer().result(1.0))
        self._wait(lambda: self._successor([leader]) is not None, _LONGEST_SUCCESSION)
        self._scheduler.sleep(_LATE)
        lag.clear()
        return True

    def forget_what_counted(self) -> bool:
        """Store entries on a bare majority, then wipe one of its servers and partition the rest.

        The wiped server and the servers that lack the entries also form a majority. Disk-loss
        detection must prevent them from electing a leader.
        """
        leader, cluster = self._cluster.leader(), self._cluster
        if leader is None or leader.node is None or not self._operations.is_quiet():
            return False
        voters = self._targets.voters(leader)
        others = [voter for voter in voters if voter is not leader]
        lacking, (victim, *rest) = (
            others[: len(voters) // 2],
            others[len(voters) // 2 :] or [leader],
        )
        if victim is leader or not may_harm(cluster, victim) or not may_forget(cluster, victim):
            return False
        cluster.cut_off(lacking)
        for _ in range(_MOST_BARRIERS):
            self._ask_soon(leader, lambda node: node.barrier(1.0).result(1.0))
        self._scheduler.sleep(_LONGEST_SHOW)
        cluster.cut_off([leader, *rest])
        victim.forget()
        self._wait(lambda: self._successor([leader, *rest]) is not None, _LONGEST_SUCCESSION)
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


def _misses(leader: SimServer, other: SimServer) -> bool:
    """Return True if the leader has recorded failed requests to `other`."""
    peers = leader.node.peers() if leader.node is not None else ()
    return any(peer.failures for peer in peers if peer.id == other.id)


def _lacks_what_follows(leader: SimServer, laggard: SimServer) -> bool:
    """Return True if `laggard` is so far behind that the leader must send it a snapshot."""
    content = leader.disk.content
    first = min(content.logs, default=leader.disk.last_entry().index + 1)
    return bool(content.snapshots) and first > laggard.disk.last_entry().index + 1


def _holds_what(leader: SimServer, other: SimServer) -> bool:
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
