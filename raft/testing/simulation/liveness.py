"""Trials: nothing else is wrong for a while, and something must happen in time all the same."""

from __future__ import annotations

from collections.abc import Callable

from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.fault_limits import can_go_on, configurations
from raft.testing.simulation.faults import Faults
from raft.testing.simulation.operations import Operations
from raft.testing.simulation.runtime import SimulationError
from raft.types import NO_INDEX, NO_TERM

_LED_WHILE_FULL = 10  # election timeouts that a leader with a full disk has led when it hands over
_PATIENCE = 10  # heartbeat timeouts after which a server believes a leader that it does not know
_ECHO = 8.0  # seconds after which a heartbeat of a leader that is gone may still arrive
_ELECTIONS = 10  # each takes up to twice the election timeout
_CONTESTED = 40  # without pre-votes: who cannot win, as it has old members, raises the term
_LONGEST_GAP = 8  # election timeouts without service, once there was some
_CALM_SECONDS = 10.0  # in which service goes on
_SLOW_SNAPSHOT = 2.0  # seconds that one takes to be sent; meanwhile the next is taken
_LOST_SNAPSHOT = 5.0  # seconds after which it is noticed that one was sent into nothing
_ENTRIES_ALONE = 20  # after which a lone voter takes another snapshot
_SLOW_WRITES = 40.0  # how many times as long they take: a tenth of a second
_LONGEST_CHORE = 12.0  # seconds that a leader has for what it does beside its clients
_WRITE_SECONDS = 1.0
_LOOK_PERIOD = 0.1


class Trials(Faults):
    """Runs on the nemesis' own task, and fails the run if the time is over."""

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """Take the parts of a run, and what undoes every fault."""
        super().__init__(cluster)
        self._operations = operations
        self._repair = repair
        self.deck = [
            (4, self.do_without_some),
            (2, self.catch_up_slowly),
            (2, self.compact_slowly),
        ]

    # ---- service ----

    def do_without_some(self) -> bool:
        """Crash as many servers as the others can do without; a leader of those must commit.

        Often the disk of one that is left is full: then another one has to lead, and to go on.
        """
        self._repair()
        cluster, scheduler = self._cluster, self._scheduler
        left = cluster.up()
        drawn = scheduler.chance.sample(left, len(left))
        # Servers that were removed may run on, and say what they know.
        for server in drawn if scheduler.pick(2) else filter(self._has_vote, drawn):
            others = [each for each in left if each is not server]
            if can_go_on(cluster, others):
                left = others
        if not self._operations.is_quiet() or not can_go_on(cluster, left):
            return False
        for server in cluster.servers.values():
            if server not in left:
                server.crash()
        is_any_full = scheduler.pick(2) > 0 and len(list(filter(self._has_vote, left))) > 1
        if is_any_full:
            (cluster.leader() or left[0]).disk.is_full = True
        config, names = left[0].config, " ".join(server.id for server in left)
        timeout, elections = config.election_timeout, _ELECTIONS
        if config.pre_vote_disabled:
            elections = _CONTESTED
        seconds = _PATIENCE * config.heartbeat_timeout + 2 * elections * timeout
        seconds += _ECHO
        if is_any_full:
            seconds += _LED_WHILE_FULL * timeout  # it may be elected first, and hands over then
        cluster.wait_for(self.commits, seconds, f"a leader that commits among {names}")
        calm_until = scheduler.now + (_CALM_SECONDS if is_any_full else 0.0)
        while scheduler.now < calm_until:
            cluster.wait_for(self.commits, _LONGEST_GAP * timeout, f"lasting service by {names}")
            scheduler.sleep(_LOOK_PERIOD)
        return True

    def _has_vote(self, server: SimServer) -> bool:
        return any(each.has_vote(server.id) for each in configurations(self._cluster))

    def commits(self) -> bool:
        """Tell whether a leader takes an entry, and commits it; one with room on its disk."""

        def write(node: Raft) -> None:
            node.barrier(_WRITE_SECONDS).result(_WRITE_SECONDS)

        leader = self._cluster.leader()
        if leader is None:
            return False
        # Also where the disk is full: a server looks at that when somebody writes.
        has_committed = leader.call(write, 2 * _WRITE_SECONDS) == (True, None)
        return has_committed and not leader.disk.is_full

    # ---- chores of a leader that has much to do ----

    def catch_up_slowly(self) -> bool:
        """Have a server need a snapshot that takes long to be sent, and then what comes behind it.

        Meanwhile the leader takes snapshots again and again.
        """
        self._repair()
        cluster, leader = self._cluster, self._cluster.leader()
        others = [] if leader is None else self._others(leader)
        if leader is None or not others or not self._operations.is_quiet():
            return False
        laggard = others[self._scheduler.pick(len(others))]
        cluster.cut_off([laggard])
        self._operations.compact(leader, threshold=4)
        self._scheduler.sleep(_SLOW_SNAPSHOT)
        pieces = sum(len(data) for _, data in leader.disk.content.snapshots.values()) / 1024
        cluster.network.snapshot_slowness = _SLOW_SNAPSHOT / (0.005 * max(pieces, 1.0))
        cluster.network.heal()
        end = leader.disk.last_entry().index

        def has_caught_up() -> bool:
            return laggard.disk.has_durably(end, NO_TERM) and bool(laggard.disk.content.logs)

        # The first snapshot may have left before the network was whole. The next one is longer.
        seconds = _LONGEST_CHORE + 2 * _LOST_SNAPSHOT
        return self._expect(leader, has_caught_up, f"{laggard} to catch up with {leader}", seconds)

    def compact_slowly(self) -> bool:
        """Let a leader's disk be slow while clients write: it must find time to compact its log."""
        self._repair()
        leader = self._cluster.leader()
        if leader is None or not self._operations.is_quiet():
            return False
        first, logs = min(leader.disk.content.logs, default=NO_INDEX), leader.disk.content.logs
        if any(
            s.disk.last_entry().index <= first + 1 or s.disk.has_unsettled()
            for s in self._others(leader)
        ):
            return False  # it keeps what they need
        if leader.node is None or leader.node.applied_index() <= first:
            return False  # it has just started, and has nothing to take a snapshot of
        leader.disk.slowness = _SLOW_WRITES
        # Without another voter it keeps what follows the snapshot before the newest one.
        is_alone = not leader.node.get_configuration().result().has_other_voter(leader.id)
        self._operations.compact(leader, threshold=_ENTRIES_ALONE if is_alone else None)
        # So it needs two snapshots, and between them that many commands of slow clients.
        seconds = 2 * _LONGEST_CHORE if is_alone else _LONGEST_CHORE

        def has_compacted() -> bool:
            return min(logs, default=first + 1) > first

        return self._expect(leader, has_compacted, f"{leader} to compact its log", seconds)

    def _others(self, leader: SimServer) -> list[SimServer]:
        """Return the other members that are up."""
        if leader.node is None:
            return []
        members = leader.node.get_configuration().result()
        others = [server for server in self._cluster.up() if server is not leader]
        return [server for server in others if members.server(server.id) is not None]

    def _expect(
        self,
        leader: SimServer,
        predicate: Callable[[], bool],
        what: str,
        seconds: float = _LONGEST_CHORE,
    ) -> bool:
        """Wait for something, as long as the same server leads; tell whether it came."""
        scheduler, term = self._scheduler, leader.last_led
        until = scheduler.now + seconds
        while not predicate():
            if not leader.is_leader() or leader.last_led != term:
                return False
            if scheduler.now > until:
                raise SimulationError(
                    f"waited {seconds:g} s for {what}: {self._cluster.describe()}"
                )
            scheduler.sleep(_LOOK_PERIOD)
        return True
