"""Faults and trials for `--service` runs: one server's problem must not affect the others.

`ResourceFaults` slows down state machines and shrinks disks while other faults are active, and
relies on the usual invariant checks. `ServiceTrials` injects such faults into an otherwise healthy
cluster, and checks that clients are still served in time.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.runtime import SimulationError
from raft.testing.simulation.sizes import LOG_RESERVE_BYTES, MIB, Volume
from tests.faults.simulation.campaign.fault_limits import (
    any_has_missing_data,
    can_elect_leader,
    is_fully_intact,
)
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Operations

_POLL_INTERVAL = 0.1  # seconds
_SETTLE_TIMEOUT = 6.0  # seconds for the cluster to recover from earlier faults before a trial
_RESPONSE_TIMEOUT = 1.5  # seconds allowed for a response while the leader does not change
RECOVERY_TIMEOUT = 12.0  # seconds allowed for a response, including elections and log compaction
_OBSERVATION_SECONDS = 6.0  # seconds for which a trial checks that clients are served
_SLOW_APPLY_SECONDS = 1.0  # seconds to apply one command; slower than clients send them
_SLOW_DISK_FACTOR = 100.0  # disk slowdown factor: about a quarter of a second per write
_STALLED_DISK_FACTOR = 2000.0  # disk slowdown factor: about five seconds per write
_LARGE_VALUE = 4 * MIB
_LARGE_STATE = 400 * MIB
_SLOW_SNAPSHOT_FACTOR = 4.0  # transfer slowdown factor: about four seconds for a large state
_WRITERS = 2
_WRITE_INTERVAL = 0.05  # seconds between writes; the writers total over 100 MiB per second


def delay(servers: Sequence[SimServer], seconds: float) -> None:
    """Delay every apply, snapshot and restore by `seconds` until the servers restart."""
    for server in servers:
        if server.fsm is not None:
            server.fsm.delay = seconds


class ResourceFaults(FaultGroup):
    """Faults that slow down state machines or limit disk space until the next repair."""

    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self.weighted_faults = [
            (6, self.delay_machine),
            (2, self.delay_all_machines),
            (4, self.shrink_disk),
        ]

    def repair(self) -> None:
        """Remove the FSM delays, the snapshot padding and the disk size limits."""
        for server in self._cluster.servers.values():
            server.disk.volume = None
            if server.fsm is not None:
                server.fsm.delay, server.fsm.padding_bytes = 0.0, 0

    def _random_delay(self) -> float:
        return math.inf if self._scheduler.pick(2) else self._scheduler.rng.random()

    def delay_machine(self) -> None:
        """Make one state machine hang or run slowly."""
        server = (
            self._targets.leader() if self._scheduler.pick(2) else self._targets.random_server()
        )
        delay([server], self._random_delay())

    def delay_all_machines(self) -> None:
        """Make all state machines hang or run slowly."""
        delay(self._cluster.live_servers(), self._random_delay())

    def shrink_disk(self) -> None:
        """Leave the leader's disk, or every disk, space for at most a few seconds of commands."""
        servers = (
            self._cluster.live_servers() if self._scheduler.pick(2) else [self._targets.leader()]
        )
        for server in servers:
            is_small = self._scheduler.pick(2) > 0
            used = server.disk.used_bytes(has_small_state=is_small)
            server.disk.volume = Volume(
                used + self._scheduler.pick(2 * LOG_RESERVE_BYTES), is_small
            )


class ClientTrials(FaultGroup):
    """Base class for trials that send client requests to specific servers.

    The trials run on the nemesis task, and fail the run if a request is not served in time.
    """

    _command_prefix = b"s"  # prefix of the commands that these trials send

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults."""
        super().__init__(cluster)
        self._operations = operations
        self._repair = repair
        self._numbers = itertools.count(1)

    def write(self, server: SimServer, size: int = 0) -> bool:
        """Send a command padded with `size` bytes. Return True if it succeeded in time."""
        command = b"%s-%d" % (self._command_prefix, next(self._numbers))
        _, result = server.call(
            lambda node: node.call(command, _RESPONSE_TIMEOUT, extensions=bytes(size)),
            2 * _RESPONSE_TIMEOUT,
        )
        return isinstance(result, int)

    def read(self, server: SimServer) -> bool:
        """Return True if a linearizable read on `server` succeeds in time."""

        def read(node: Raft) -> int:
            return node.read_barrier(_RESPONSE_TIMEOUT).result(_RESPONSE_TIMEOUT)

        return isinstance(server.call(read, 2 * _RESPONSE_TIMEOUT)[1], int)

    def expect_service(self, servers: Sequence[SimServer], seconds: float, why: str) -> None:
        """Read and write on each server for `seconds`. Only a leader change may delay a request."""
        cluster, until = self._cluster, self._scheduler.now + seconds
        requests: dict[str, Callable[[SimServer], bool]] = {
            "a read": self.read,
            "a write": partial(self.write, size=_LARGE_VALUE),
        }
        while self._scheduler.now < until:
            for server, (what, request) in itertools.product(servers, requests.items()):
                leader, changes = cluster.leader(), cluster.leader_changes
                is_known = leader is not None and _follows(server, leader)
                if request(server):
                    continue
                text = f"{what} on {server}, while {why}"
                if is_known and cluster.leader() is leader and cluster.leader_changes == changes:
                    raise SimulationError(f"no answer to {text}: {cluster.describe()}")
                cluster.wait_for(partial(request, server), RECOVERY_TIMEOUT, text)
            self._scheduler.sleep(_POLL_INTERVAL)

    @contextmanager
    def background_writes(self, servers: Sequence[SimServer]) -> Iterator[None]:
        """Write large values to `servers` in the background for the duration of the block."""
        is_over = False

        def run() -> None:
            while not is_over:
                self.write(servers[self._scheduler.pick(len(servers))], _LARGE_VALUE)
                self._scheduler.sleep(_WRITE_INTERVAL)

        for number in range(_WRITERS):
            self.tasks.append(self._driver_process.spawn(f"writer-{number}", run))
        try:
            yield
        finally:
            is_over = True

    def _settle(self) -> list[SimServer]:
        """Repair all faults and wait until every member is healthy.

        Return the members with the leader first, or an empty list if the cluster does not recover.
        """
        self._repair()
        until = self._scheduler.now + _SETTLE_TIMEOUT
        while self._scheduler.now < until and not any_has_missing_data(self._cluster):
            members = self._members()
            if (
                self._operations.is_idle()
                and all(is_fully_intact(server) and self.write(server) for server in members)
                and members
                and members == self._members()
            ):
                return members
            self._scheduler.sleep(_POLL_INTERVAL)
        return []

    def _members(self) -> list[SimServer]:
        leader = self._cluster.leader()
        if leader is None or leader.node is None:
            return []
        listed = leader.node.get_configuration().result().servers
        return [leader, *(self._cluster.servers[s.id] for s in listed if s.id != leader.id)]

    def _pick_server(self, servers: Sequence[SimServer]) -> SimServer:
        return servers[self._scheduler.pick(len(servers))]

    def _expendable_members(self, members: list[SimServer]) -> list[SimServer]:
        """Return each member whose loss would leave the others able to elect a leader."""
        cluster = self._cluster
        return [s for s in members if can_elect_leader(cluster, [m for m in members if m is not s])]


def _follows(server: SimServer, leader: SimServer) -> bool:
    return server.node is not None and server.node.leader_with_id()[1] == leader.id


class ServiceTrials(ClientTrials):
    """Trials that check availability with slow state machines, small disks and slow snapshots."""

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        super().__init__(cluster, operations, repair)
        self.weighted_faults = [
            (5, self.serve_beside_late_machine),
            (4, self.lead_with_late_machines),
            (7, self.serve_with_small_disks),
            (3, self.bound_memory),
            (3, self.serve_while_backup_comes),
            (3, self.catch_up_with_large_state),
        ]

    # ---- state machines ----

    def serve_beside_late_machine(self) -> bool:
        """Stall or slow one FSM, and check that the other servers serve and one of them leads."""
        members = self._settle()
        if len(members) < 2:
            return False
        late = members[0] if self._scheduler.pick(4) else self._pick_server(members)
        others = [server for server in members if server is not late]
        is_any_better = any(voter is not late for voter in self._targets.voters(members[0]))
        delay([late], math.inf if self._scheduler.pick(2) else _SLOW_APPLY_SECONDS)
        why, until = f"the state machine of {late} is slow", self._scheduler.now + RECOVERY_TIMEOUT
        with self.background_writes(others):
            while is_any_better and late.is_leader() and self._scheduler.now < until:
                self.expect_service(others, _POLL_INTERVAL, why)
        self.expect_service(others, _OBSERVATION_SECONDS, why)
        if is_any_better and late.is_leader():
            raise SimulationError(
                f"{late} is still leader although {why}: {self._cluster.describe()}"
            )
        return True

    def lead_with_late_machines(self) -> bool:
        """Stall or slow all FSMs, and check that the cluster keeps a stable leader."""
        members, cluster = self._settle(), self._cluster
        if len(members) < 2:
            return False
        delay(members, math.inf if self._scheduler.pick(2) else _SLOW_APPLY_SECONDS)
        with self.background_writes(members):
            self._scheduler.sleep(_OBSERVATION_SECONDS)
        leader = cluster.leader()
        left = [server for server in members if server is not leader]
        if leader is not None and self._scheduler.pick(2) and can_elect_leader(cluster, left):
            leader.crash()
            cluster.wait_for(
                cluster.leader, RECOVERY_TIMEOUT, "a leader, while all state machines are slow"
            )
            return True
        changes = cluster.leader_changes
        self._scheduler.sleep(RECOVERY_TIMEOUT)
        if cluster.leader_changes > changes + 1:
            raise SimulationError("the leader keeps changing while all state machines are slow")
        return True

    # ---- disks and memory ----

    def serve_with_small_disks(self) -> bool:
        """Write more than the disks can hold, and check that each server frees space by itself.

        One follower may lag during the trial because of a slow disk or a stalled FSM.
        """
        members, cluster = self._settle(), self._cluster
        if not members:
            return False
        is_small = self._scheduler.pick(2) > 0
        self._limit_disks(members, is_small=is_small)
        dispensable = [
            server for server in self._expendable_members(members) if server is not members[0]
        ]
        late = [self._pick_server(dispensable)] if dispensable and self._scheduler.pick(3) else []
        if late and is_small and self._scheduler.pick(2):
            delay(late, math.inf)
        elif late:
            late[0].disk.slowness = _SLOW_DISK_FACTOR
        others = [server for server in members if server not in late]
        with self.background_writes(others):
            until = self._scheduler.now + _OBSERVATION_SECONDS
            while self._scheduler.now < until:
                self._expect_write(self._pick_server(others))
                self._scheduler.sleep(_POLL_INTERVAL)
        for server in late:
            server.disk.slowness = 1.0
        delay(late, 0.0)
        for server in members:
            self._expect_write(server)
            cluster.wait_for(
                server.disk.has_room, RECOVERY_TIMEOUT, f"{server} to make room on its disk"
            )
        return True

    def _limit_disks(self, members: Sequence[SimServer], *, is_small: bool) -> None:
        """Give each server a volume that will fill up, but on which it can still free space.

        With `is_small`, snapshots count as a fixed size, so that only the log grows.
        """
        state = max(
            server.disk.used_bytes(has_small_state=False, has_log=False) for server in members
        )
        # Before the first snapshot, the log shows how large the state is.
        state = state or max(server.disk.used_bytes(has_small_state=False) for server in members)
        # A large state needs room for three snapshots, and for the log between two of them.
        size = (50 + self._scheduler.pick(100)) * MIB if is_small else 300 * MIB + 3 * state
        for server in members:
            used = server.disk.used_bytes(has_small_state=is_small)
            own = max(size, used + LOG_RESERVE_BYTES)
            # Compacting the uncovered entries requires a new snapshot, so leave space for one.
            logs = server.disk.content.logs.values()
            covered = sum(log.size() for log in logs if server.disk.snapshot_covers(log.index))
            is_hopeless = not is_small and used - covered + state + LOG_RESERVE_BYTES > own
            server.disk.volume = Volume(used + size if is_hopeless else own, is_small)

    def _expect_write(self, server: SimServer) -> None:
        what = f"a write on {server}, while disks are small"
        self._cluster.wait_for(partial(self.write, server), RECOVERY_TIMEOUT, what)

    def bound_memory(self) -> bool:
        """Stall the leader's disk while followers commit, and check that its memory is bounded."""
        members = self._settle()
        if len(members) < 3 or (node := members[0].node) is None:
            return False
        leader, config = members[0], members[0].config
        # The limit covers the recent-entry cache, the pending commands, and the same amount again
        # for entries that are queued for the disk.
        limit = config.recent_log_bytes + 2 * (config.max_pending_bytes + config.max_command_bytes)
        leader.disk.slowness = _STALLED_DISK_FACTOR
        with self.background_writes(members), self.background_writes(members):
            until = self._scheduler.now + _OBSERVATION_SECONDS
            while leader.is_leader() and self._scheduler.now < until:
                self._scheduler.sleep(_POLL_INTERVAL)
                if (held := node._core.raft_log._recent.bytes) > limit:
                    self._cluster.invariants.fail(
                        f"memory: {leader} holds {held // MIB} MiB of entries while its disk hangs"
                    )
        leader.disk.slowness = 1.0
        leader.crash()  # the write in progress would still be stalled after the repair
        return True

    # ---- slow snapshots ----

    def serve_while_backup_comes(self) -> bool:
        """Start a user restore from a slow reader, and check that reads and writes continue."""
        members = self._settle()
        if not members:
            return False
        ask = self._operations.plan_restore(members[0], seconds=_OBSERVATION_SECONDS)
        if ask is not None:
            ask()
            self.expect_service(
                members, _OBSERVATION_SECONDS - 2 * _RESPONSE_TIMEOUT, "a backup is being read"
            )
        return ask is not None

    def catch_up_with_large_state(self) -> bool:
        """Check that a follower catches up from a large snapshot under heavy write load."""
        members, cluster = self._settle(), self._cluster
        dispensable = [
            server for server in self._expendable_members(members) if server is not members[0]
        ]
        if not dispensable:
            return False
        leader, laggard = members[0], self._pick_server(dispensable)
        for server in members:
            if server.fsm is not None:
                server.fsm.padding_bytes = _LARGE_STATE
        laggard.crash()
        self.write(leader)
        self._operations.compact(leader, threshold=4)
        self._scheduler.sleep(_RESPONSE_TIMEOUT)
        cluster.network.snapshot_slowness = _SLOW_SNAPSHOT_FACTOR
        changes = cluster.leader_changes
        laggard.start()

        def is_over() -> bool:
            return cluster.leader_changes > changes or self.read(laggard)

        with self.background_writes([leader]):
            cluster.wait_for(
                is_over, 2 * RECOVERY_TIMEOUT, f"{laggard} to catch up with a large state"
            )
        return True
