"""The basic network, disk and process faults, and the code that repairs them."""

from collections.abc import Callable
from functools import partial

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.runtime import SimRuntime, SimTask
from raft.types import ServerID
from tests.faults.simulation.campaign.fault_limits import (
    can_elect_leader,
    can_tolerate_loss_of,
    is_stored_as_sole_voter,
    would_detect_disk_loss,
)

# A fault returns False if it could not be injected in the cluster's current state.
type Fault = Callable[[], bool | None]
# (weight, fault) pairs to choose from at random.
type WeightedFaults = list[tuple[int, Fault]]

_STORM_SECONDS = 3.0
_TIMER_SYNC_PAUSE = 0.8  # seconds; long enough for every election timer to expire
_MAX_PAUSE_SECONDS = 3.0  # maximum seconds for which all processes are paused
_NEW_LEADER_TIMEOUT = 3.0  # seconds to wait for a paused leader to be replaced
_MAX_STALE_LEADER_PAUSE = 1.0  # maximum seconds that a leader stays paused after it is replaced
_PRE_PAUSE_SLOWDOWN = 20.0
_MAX_SLOWDOWN_SECONDS = 0.3  # maximum seconds of slow network before the leader is paused
_MAX_SHORT_PAUSES = 8
_MAX_SHORT_PAUSE_SECONDS = 0.6  # maximum seconds of one pause that imitates a held GIL
# Number of entries at the end of the log that a power cut may corrupt.
_CORRUPTIBLE_TAIL_ENTRIES = 3
# Maximum seconds between two power cuts; often too short for an election.
_MAX_POWER_CUT_INTERVAL = 0.4
_MAX_CLOCK_RATE_FACTOR = 2.0  # maximum factor by which a clock runs fast or slow
# In seconds; short enough that the next write has barely started.
_CRASH_BEFORE_NEXT_WRITE_SECONDS = 0.002
_MAX_VOTE_WRITE_DELAY = 0.4  # maximum extra seconds to write a vote; equals the election timeout
# Seconds that a leader gets to step down when it cannot commit. This is six times the commit stall
# timeout on the slowest clock.
_STEP_DOWN_TIMEOUT = 12.0
# Extra seconds for a stalled leader to step down, because a snapshot transfer counts as progress
# until it times out, which the slowest clock delays fivefold.
_STALLED_SNAPSHOT_GRACE = 30.0
_MAX_CLOCK_JUMP = 86_400.0  # maximum jump of a wall clock, in seconds


class TargetPicker:
    """Chooses the servers that a fault affects."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    def random_server(self) -> SimServer:
        """Return a random server that is not lost."""
        servers = [s for s in self._cluster.servers.values() if not s.lost]
        return servers[self._cluster.scheduler.pick(len(servers))]

    def random_servers(self, count: int) -> list[SimServer]:
        """Return up to `count` distinct random servers that are not lost."""
        servers = [s for s in self._cluster.servers.values() if not s.lost]
        return self._cluster.scheduler.rng.sample(servers, min(count, len(servers)))

    def voters(self, leader: SimServer) -> list[SimServer]:
        """Return the voters in the leader's configuration, or an empty list if it is down."""
        if leader.node is None:
            return []
        voters = leader.node.get_configuration().result().voters()
        return [self._cluster.servers[voter.id] for voter in voters]

    def bare_majority(self, leader: SimServer) -> list[SimServer]:
        """Return the leader and just enough random voters to form a quorum."""
        voters = self.voters(leader)
        others = [voter for voter in voters if voter is not leader]
        count = min(len(voters) // 2, len(others))
        return [leader, *self._cluster.scheduler.rng.sample(others, count)]

    def leader(self) -> SimServer:
        """Return the leader, or a random server if there is no leader."""
        return self._cluster.leader() or self.random_server()


def cut_power(cluster: SimCluster) -> None:
    """Crash all servers, and start them again."""
    for server in cluster.servers.values():
        server.crash()
    for server in cluster.servers.values():
        server.start()


class FaultGroup:
    """Base class for a group of related faults. The faults run on the nemesis task."""

    weighted_faults: WeightedFaults

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._targets = TargetPicker(cluster)
        self._driver_process = SimRuntime(cluster.scheduler, "world")
        self.tasks: list[SimTask] = []  # background tasks that the nemesis joins at the end

    def repair(self) -> None:
        """Undo this group's faults. The default does nothing."""


class NetworkFaults(FaultGroup):
    """Faults that drop, delay or duplicate messages."""

    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self._network = cluster.network
        self.weighted_faults = [
            (3, self.partition),
            (3, self.isolate_leader),
            (2, self.bridge),
            (2, self.close_one_way),
            (1, self.cut_link),
            (2, self.lose_messages),
            (2, self.slow_network),
            (1, self.slow_snapshots),
            (1, self.throttle),
            (1, self.swallow_entries),
        ]

    def repair(self) -> None:
        """Restore normal message delivery."""
        self._network.heal()
        self._network.loss = self._network.duplication = 0.0
        self._network.slowness = self._network.snapshot_slowness = 1.0
        self._network.links.clear()

    def _random_split(self) -> tuple[list[str], list[str]]:
        sides: tuple[list[str], list[str]] = ([], [])
        for server in self._cluster.servers.values():
            sides[self._scheduler.pick(2)].append(server.address)
        return sides

    def partition(self) -> None:
        """Partition the servers into two random groups."""
        self._network.partition(*self._random_split())

    def isolate_leader(self) -> None:
        """Partition the leader from all other servers."""
        self._cluster.cut_off([self._targets.leader()])

    def bridge(self) -> None:
        """Partition the cluster in two, leaving one server connected to both sides."""
        middle = (
            self._targets.leader() if self._scheduler.pick(2) else self._targets.random_server()
        )
        self._network.bridge(middle.address, *self._random_split())

    def close_one_way(self) -> None:
        """Block two links in one direction only. One of them starts at the leader."""
        self._network.block_link(
            self._targets.leader().address, self._targets.random_server().address
        )
        self._network.block_link(
            self._targets.random_server().address, self._targets.random_server().address
        )

    def cut_link(self) -> None:
        """Block the link between the leader and one other server, in both directions."""
        one, other = self._targets.leader().address, self._targets.random_server().address
        self._network.block_link(one, other)
        self._network.block_link(other, one)

    def lose_messages(self) -> None:
        """Drop and duplicate a random fraction of all messages."""
        self._network.loss = 0.2 * self._scheduler.rng.random()
        self._network.duplication = 0.3 * self._scheduler.rng.random()

    def slow_network(self) -> None:
        """Increase the latency of all messages."""
        self._network.slowness = 1.0 + 30.0 * self._scheduler.rng.random()

    def slow_snapshots(self) -> None:
        """Slow down snapshot transfers to imitate large snapshots."""
        self._network.snapshot_slowness = 10.0 ** (3.0 * self._scheduler.rng.random())

    def throttle(self) -> None:
        """Limit the bandwidth of the leader or all servers, so heartbeats queue behind entries."""
        rate = 10.0 ** (2.5 + 2.0 * self._scheduler.rng.random())
        servers = list(self._cluster.servers.values())
        for server in servers if self._scheduler.pick(2) else [self._targets.leader()]:
            self._network.links.rates[server.address] = rate

    def swallow_entries(self) -> bool:
        """Drop the leader's entries and snapshots, but deliver its heartbeats.

        The leader must step down, unless it has nothing to commit or can commit on its own.
        """
        leader = self._cluster.leader()
        if leader is None or leader.node is None:
            return False
        node, scheduler = leader.node, self._scheduler
        term, committed = node.current_term(), node.commit_index()
        self._network.links.dropping_large[leader.address] = None
        until = scheduler.now + _STEP_DOWN_TIMEOUT
        while leader.is_leader() and (node.current_term(), node.commit_index()) == (
            term,
            committed,
        ):
            scheduler.sleep(0.1)
            if scheduler.now > until and node.last_index() <= committed:
                break
            if scheduler.now > until + _STALLED_SNAPSHOT_GRACE:
                self._cluster.invariants.fail(
                    f"stall: {leader} cannot commit but did not step down"
                )
        return True


class DiskFaults(FaultGroup):
    """Faults that make disks slow, full or failing, or that corrupt or erase their data."""

    def __init__(self, cluster: SimCluster, may_harm_now: Callable[[], bool]) -> None:
        super().__init__(cluster)
        self._is_data_loss_allowed = may_harm_now
        self.weighted_faults = [
            (1, self.slow_disk),
            (1, self.slow_votes),
            (2, self.fail_disk),
            (1, self.fill_disk),
            (2, self.spoil),
            (1, self.spoil_all),
            (2, self.spoil_in_power_cut),
            (1, self.wipe),
            (2, self.come_back_empty),
            (2, self.lose_snapshots),
        ]

    def repair(self) -> None:
        """Restore normal disk behavior, and mark wiped or rolled-back servers for rebuilding."""
        for server in self._cluster.servers.values():
            server.disk.slowness = 1.0
            server.disk.vote_seconds = 0.0
            server.disk.failures = 0
            server.disk.is_full = False
            if server.disk.content.was_replaced and not server.lost:
                self._repair_replaced_disk(server)
        servers = list(self._cluster.servers.values())
        # The servers that a sole voter has removed may not know that, and look like a majority.
        is_sole_voter_lost = any(each.lost and is_stored_as_sole_voter(each) for each in servers)
        if is_sole_voter_lost or not can_elect_leader(self._cluster, servers):
            self._undo_corruption()

    def _repair_replaced_disk(self, server: SimServer) -> None:
        server.mark_lost("it came back empty")

    def slow_disk(self) -> None:
        """Slow down all writes on one disk, by a factor of up to 1,000."""
        self._targets.random_server().disk.slowness = 10.0 ** (3.0 * self._scheduler.rng.random())

    def slow_votes(self) -> None:
        """Delay writes of the vote record on all disks, by up to one election timeout."""
        seconds = _MAX_VOTE_WRITE_DELAY * self._scheduler.rng.random()
        for server in self._cluster.servers.values():
            server.disk.vote_seconds = seconds

    def fail_disk(self) -> None:
        """Fail the next one or two writes on a disk, often after a long delay.

        The target is often a leader that can reach only a bare majority, so that a commit depends
        on its own disk.
        """
        server = (
            self._targets.leader() if self._scheduler.pick(2) else self._targets.random_server()
        )
        if server.is_leader() and self._scheduler.pick(2):
            self._cluster.cut_off(self._targets.bare_majority(server))
        if self._scheduler.pick(2):
            server.disk.slowness = 10.0 ** (0.5 + self._scheduler.rng.random())
        server.disk.failures = 1 + self._scheduler.pick(2)

    def fill_disk(self) -> None:
        """Make the leader's disk report that it is almost full."""
        self._targets.leader().disk.is_full = True

    def _undo_corruption(self) -> None:
        """Undo all injected corruption, because no server that could lead has a complete log.

        The library does not promise to recover from that. Entries that it deleted stay deleted.
        """
        servers = self._cluster.servers.values()
        for server in servers:
            if not server.disk.undo_corruption():
                continue
            if server.lost and server.disk.content.was_replaced:
                continue
            if server.lost and sum(each.address == server.address for each in servers) > 1:
                continue  # a replacement server now uses this address
            server.crash()  # a running node would not notice that its entries are back
            server.lost = ""
            server.start()

    def spoil(self) -> bool:
        """Corrupt a random entry on one disk, often followed by a restart or a failed write."""
        server = self._targets.random_server()
        indexes = list(server.disk.content.logs)
        if not indexes:
            return False
        server.disk.corrupt_entry(indexes[self._scheduler.pick(len(indexes))])
        if self._scheduler.pick(2):
            server.crash()
            server.start()
        else:
            server.disk.failures = self._scheduler.pick(2)
        return True

    def spoil_all(self) -> None:
        """Corrupt a random entry on every disk, and restart all servers half of the time."""
        for server in self._cluster.servers.values():
            indexes = list(server.disk.content.logs)
            if indexes:
                server.disk.corrupt_entry(indexes[self._scheduler.pick(len(indexes))])
        if self._scheduler.pick(2):
            cut_power(self._cluster)

    def spoil_in_power_cut(self) -> bool:
        """Corrupt one of the newest entries on a disk, then restart all servers once or twice.

        There is no leader when the corruption is found, so the affected server is asked to vote.
        """
        server, rand = self._targets.random_server(), self._scheduler.rng.random
        newest = sorted(server.disk.content.logs)[-_CORRUPTIBLE_TAIL_ENTRIES:]
        if not newest:
            return False
        server.disk.corrupt_entry(newest[self._scheduler.pick(len(newest))])
        for _ in range(1 + self._scheduler.pick(2)):
            cut_power(self._cluster)
            self._scheduler.sleep(_MAX_POWER_CUT_INTERVAL * rand())
        return True

    def wipe(self) -> bool:
        """Erase a server's disk and mark the server as lost, if enough others are intact."""
        server = self._targets.random_server()
        if not self._can_lose_data(server):
            return False
        server.mark_lost("its disk is gone")
        server.disk.wipe()
        return True

    def come_back_empty(self) -> bool:
        """Restart a member with an empty disk, to test disk-loss detection.

        The leader is often partitioned at the same time, so that this server's vote would be
        decisive.
        """
        server = self._targets.random_server()
        if not self._can_lose_data(server) or not would_detect_disk_loss(self._cluster, server):
            return False
        if self._scheduler.pick(2):
            self._cluster.cut_off([self._targets.leader()])
        server.restart_with_data_loss()
        return True

    def lose_snapshots(self) -> bool:
        """Delete the newest snapshot or all snapshots of a server, usually the leader.

        A lagging follower may need them soon afterwards.
        """
        server = (
            self._targets.leader() if self._scheduler.pick(3) else self._targets.random_server()
        )
        if not server.disk.content.snapshots or not self._can_lose_data(server):
            return False
        server.disk.lose_snapshots(1 if self._scheduler.pick(2) else None)
        return True

    def _can_lose_data(self, server: SimServer) -> bool:
        return self._is_data_loss_allowed() and can_tolerate_loss_of(self._cluster, server)


class ServerFaults(FaultGroup):
    """Faults that crash or pause processes, or skew their clocks."""

    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self._storms_until = 0.0
        self._crash_at_snapshots_until = 0.0
        self._crash_at_snapshot_ids: dict[ServerID, None] = {}
        cluster.on_leader = self._on_leader
        cluster.on_snapshot = self._on_snapshot
        cluster.network.on_vote = self._on_vote
        self.weighted_faults = [
            (4, self.crash_one),
            (4, self.crash_leader),
            (1, self.crash_all),
            (2, self.pause_one),
            (1, self.pause_all),
            (3, self.outlive_leader),
            (1, self.stutter),
            (1, self.jump_clock),
            (2, self.run_clocks_wild),
            (1, self.fail_restores),
            (6, self.storm),
            (2, self.crash_at_snapshots),
        ]

    def repair(self) -> None:
        """Resume or restart all processes, and reset their clock rates."""
        self._storms_until = self._crash_at_snapshots_until = 0.0
        self._crash_at_snapshot_ids.clear()
        self._scheduler.jitter_scale = 1.0
        for server in self._cluster.servers.values():
            server.set_clock_speed()
            if server.process is not None:
                server.process.resume()
            if server.fsm is not None:
                server.fsm.restores_to_fail = 0
        self._cluster.revive()

    def crash_one(self) -> None:
        """Crash a random server, and restart it immediately half of the time."""
        server = self._targets.random_server()
        server.crash()
        if self._scheduler.pick(2):
            server.start()

    def crash_leader(self) -> None:
        """Crash the leader, and restart it immediately one time in three."""
        server = self._targets.leader()
        server.crash()
        if not self._scheduler.pick(3):
            server.start()

    def crash_all(self) -> None:
        """Crash and restart all servers, as in a power cut."""
        cut_power(self._cluster)

    def pause_one(self) -> None:
        """Stop a process for a while, as SIGSTOP does."""
        server = (
            self._targets.leader() if self._scheduler.pick(2) else self._targets.random_server()
        )
        self._pause(server, 2.0 * self._scheduler.rng.random())

    def pause_all(self) -> None:
        """Pause all processes for the same time, as if their host were suspended."""
        seconds = _MAX_PAUSE_SECONDS * self._scheduler.rng.random()
        for server in self._cluster.servers.values():
            self._pause(server, seconds)

    def outlive_leader(self) -> bool:
        """Pause the leader until another is elected, so that it resumes as a stale leader.

        The network is often slowed first, so that responses arrive during the pause.
        """
        leader, network = self._cluster.leader(), self._cluster.network
        if leader is None or leader.process is None:
            return False
        process, scheduler = leader.process, self._scheduler
        slowness = network.slowness
        if scheduler.pick(2):
            network.slowness = _PRE_PAUSE_SLOWDOWN
            scheduler.sleep(_MAX_SLOWDOWN_SECONDS * scheduler.rng.random())
        process.pause()
        network.slowness = slowness
        until = scheduler.now + _NEW_LEADER_TIMEOUT
        while self._cluster.leader() is None and scheduler.now < until:
            scheduler.sleep(0.05)
        scheduler.sleep(_MAX_STALE_LEADER_PAUSE * scheduler.rng.random())
        process.resume()
        return True

    def stutter(self) -> None:
        """Pause the leader briefly several times, imitating a thread that holds the GIL."""
        server, rand = self._targets.leader(), self._scheduler.rng.random
        at = 0.0
        for _ in range(1 + self._scheduler.pick(_MAX_SHORT_PAUSES)):
            seconds = _MAX_SHORT_PAUSE_SECONDS * rand()
            self._scheduler.call_later(at, partial(self._pause, server, seconds))
            at += seconds + 0.3 * rand()

    def _pause(self, server: SimServer, seconds: float) -> None:
        process = server.process
        if process is not None:
            process.pause()
            self._scheduler.call_later(seconds, process.resume)

    def jump_clock(self) -> bool:
        """Move a server's wall clock by up to a day. Raft's behavior must not depend on it."""
        process = self._targets.random_server().process
        if process is None:
            return False
        process.wall_offset += _MAX_CLOCK_JUMP * (2.0 * self._scheduler.rng.random() - 1.0)
        return True

    def run_clocks_wild(self) -> None:
        """Run each server's clock at a random rate between half and twice the normal rate.

        The leader often gets the slowest clock, so it is late to notice that it was deposed.
        """
        for server in self._cluster.servers.values():
            server.set_clock_speed(
                _MAX_CLOCK_RATE_FACTOR ** (2.0 * self._scheduler.rng.random() - 1.0)
            )
        if self._scheduler.pick(2):
            self._targets.leader().set_clock_speed(1.0 / _MAX_CLOCK_RATE_FACTOR)

    def fail_restores(self) -> bool:
        """Make the next one or two snapshot restores fail halfway, on one FSM or on all."""
        machines = [s.fsm for s in self._cluster.servers.values() if s.fsm is not None]
        if not machines:
            return False
        if self._scheduler.pick(2):
            machines = [machines[self._scheduler.pick(len(machines))]]
        for fsm in machines:
            fsm.restores_to_fail = 1 + self._scheduler.pick(2)
        return True

    # ---- precisely timed crashes ----

    def crash_at_snapshots(self) -> None:
        """For a few seconds, randomly crash servers right after they store a snapshot."""
        self._crash_at_snapshots_until = self._scheduler.now + 2 * _STORM_SECONDS

    def crash_at_next_snapshot(self, server: SimServer) -> None:
        """Crash `server` right after its next snapshot becomes durable."""
        self._crash_at_snapshot_ids[server.id] = None

    def _on_snapshot(self, server: SimServer) -> None:
        if server.id in self._crash_at_snapshot_ids:
            del self._crash_at_snapshot_ids[server.id]
            self._schedule_restart(server, _CRASH_BEFORE_NEXT_WRITE_SECONDS, 1.0)
        elif self._scheduler.now < self._crash_at_snapshots_until and self._scheduler.pick(2):
            self._schedule_restart(
                server, self._scheduler.rng.choice((_CRASH_BEFORE_NEXT_WRITE_SECONDS, 0.02)), 1.0
            )

    def storm(self) -> None:
        """For a few seconds, crash every election winner and many of the servers that vote.

        This provokes the scenario of thesis Figure 3.7, and duplicate vote requests. Often all
        candidates campaign at the same moment, and disk writes take as long as messages.
        """
        scheduler, network = self._scheduler, self._cluster.network
        network.slowness = 1.0 + 15.0 * scheduler.rng.random()
        network.duplication = 0.5
        scheduler.jitter_scale = scheduler.rng.choice((1.0, 0.2, 0.05))
        self._slow_all_disks(scheduler.rng.choice((1.0, 10.0)))
        self._targets.leader().crash()
        if scheduler.pick(2):
            for server in self._cluster.servers.values():
                self._pause(server, _TIMER_SYNC_PAUSE)  # synchronize the election timers
        self._storms_until = scheduler.now + _STORM_SECONDS
        for _ in range(2):
            scheduler.sleep(_STORM_SECONDS / 2)
            self._targets.random_server().revive()
        scheduler.jitter_scale = 1.0
        self._slow_all_disks(1.0)

    def _slow_all_disks(self, slowness: float) -> None:
        for server in self._cluster.servers.values():
            server.disk.slowness = slowness

    def _on_leader(self, server: SimServer) -> None:
        if self._scheduler.now < self._storms_until:
            self._schedule_restart(server, 0.1, 1.0)
            self._schedule_restart(self._targets.random_server(), 0.1, 0.02)

    def _on_vote(self, server_id: ServerID) -> None:
        if self._scheduler.now < self._storms_until and self._scheduler.pick(2):
            self._schedule_restart(self._cluster.servers[server_id], 0.005, 0.02)

    def _schedule_restart(self, server: SimServer, seconds: float, pause: float) -> None:
        """Schedule a crash within `seconds`, and a restart within `pause` seconds after it.

        Does not block, so it can be called outside a task.
        """
        rand, process = self._scheduler.rng.random, server.process

        def strike() -> None:
            if server.process is process and process is not None:
                server.crash()
                self._scheduler.call_later(rand() * pause, revive)

        def revive() -> None:
            self.tasks.append(self._driver_process.spawn("nemesis-revive", server.start))

        self._scheduler.call_later(rand() * seconds, strike)
