"""Simulated operator actions: membership changes, snapshots, transfers, restores and reloads.

Each request runs on a task of the target server's process. The nemesis does not wait for the
result, but the outcome of a restore is reported to the oracle.
"""

import io
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from raft.codec import encode_hard_state
from raft.consensus.state import HARD_STATE_KEY
from raft.errors import NotAppliedError, OutcomeUnknownError, SnapshotError
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import FATAL_MARK, pack_state
from raft.testing.simulation.runtime import Scheduler, SimulationError
from raft.types import Configuration, ServerID, SnapshotMeta
from tests.faults.simulation.campaign.fault_limits import (
    any_has_missing_data,
    would_detect_disk_loss,
)
from tests.faults.simulation.campaign.faults import FaultGroup

_CALL_SECONDS = 4.0
_CATCH_UP_SECONDS = 8.0
MAX_VOTERS = 6
_FOREIGN_CLUSTER_TERM = 50  # initial term of the second cluster; higher than most runs reach
_MAX_ADDRESS_SWAP_SECONDS = 2.0  # maximum seconds for which two servers have swapped addresses
_MAX_RESTORE_INDEX_GAP = 40  # maximum distance of a user restore's index past the end of the log

Action = Callable[[Raft], object]


class _SlowBackup(io.BytesIO):
    """A backup reader that returns its first byte at once, and the rest after a delay."""

    def __init__(self, data: bytes, scheduler: Scheduler, seconds: float) -> None:
        super().__init__(data)
        self._scheduler = scheduler
        self._seconds = seconds

    def read(self, size: int | None = -1, /) -> bytes:
        """Read up to `size` bytes. The second call blocks for the configured delay."""
        if self._seconds and self.tell() == 0:
            return super().read(1)
        if self._seconds:
            self._scheduler.sleep(self._seconds)
            self._seconds = 0.0
        return super().read(size)


class Operations(FaultGroup):
    """Operator actions that the nemesis injects like faults. They run on the nemesis task.

    Lost servers are rebuilt before any other membership change, and no disk is wiped during a
    change. Otherwise the cluster could lose more servers than a majority can tolerate.
    """

    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self._pending_requests = 0  # number of operator requests in progress
        self._restores = 0
        self._reloaded: dict[ServerID, None] = {}
        self._replaced_ids: dict[
            ServerID, None
        ] = {}  # lost servers that were replaced under a new id
        self._foreign_leader: SimServer | None = None
        self._added_to_foreign_cluster: dict[
            ServerID, None
        ] = {}  # members that the second cluster tried to add
        self.rebuilt = 0
        # Returns the number of seconds that reading the next backup takes.
        self.backup_seconds: Callable[[], float] = lambda: 0.0
        self.weighted_faults = [
            (6, self.change_membership),
            (2, self.take_snapshot),
            (3, self.transfer_leadership),
            (3, self.restore),
            (1, self.reload_settings),
            (1, self.mistake),
            (1, self.swap_addresses),
        ]

    def repair(self) -> None:
        """Reset reloaded settings, and start rebuilding a lost server if there is one."""
        for server_id in self._reloaded:
            server = self._cluster.servers[server_id]
            if server.is_up():
                self._spawn(partial(reset_settings, server))
        self._reloaded.clear()
        if self._pending_requests == 0 and self.lost():
            self._spawn(lambda: self.rebuild(self.lost()[0]))

    def is_idle(self) -> bool:
        """Return True if no operator request is in progress."""
        return self._pending_requests == 0

    def lost(self) -> list[SimServer]:
        """Return the servers that must be rebuilt."""
        return [
            s for s in self._cluster.servers.values() if s.lost and s.id not in self._replaced_ids
        ]

    # ---- sending requests ----

    def _spawn(self, target: Callable[[], object]) -> None:
        self._pending_requests += 1

        def run() -> None:
            try:
                target()
            finally:
                self._pending_requests -= 1

        self.tasks.append(self._driver_process.spawn("operator", run))

    def _call_node(
        self, server: SimServer, action: Action, seconds: float = _CALL_SECONDS
    ) -> object:
        """Run `action` on a node and return its result or exception.

        Return an `OutcomeUnknownError` if the server crashes or does not respond in time.
        """
        has_ended, outcome = server.call(action, seconds + 2.0)
        if not has_ended:
            outcome = OutcomeUnknownError("no answer")
        self._scheduler.note(f"{server.id} answered {outcome!r}")
        return outcome

    # ---- membership ----

    def change_membership(self) -> bool:
        """Request one or two concurrent random membership changes from the leader."""
        leader = self._cluster.leader()
        if leader is None or leader.node is None or any_has_missing_data(self._cluster):
            return False
        configuration = leader.node.get_configuration().result()
        changes = [
            membership_change_action(
                configuration, target, self._scheduler.pick(3), self._scheduler.pick(2) > 0
            )
            for target in self._targets.random_servers(1 if self._scheduler.pick(3) else 2)
        ]
        if not self._scheduler.pick(4):
            self._cluster.cut_off([leader])  # so the change is appended, but later truncated
        for change in changes:
            if change is not None:
                self._spawn(partial(self._call_node, leader, change, _CATCH_UP_SECONDS))
        return any(changes)

    def rebuild(self, server: SimServer) -> bool:
        """Remove or demote a lost server, then add it back empty or add a replacement.

        Return False if the removal is not known to be committed. A server that has lost its vote
        record must not restart before then.
        """
        leader = self._cluster.leader()
        if leader is None:
            return False
        seconds = _CALL_SECONDS / 2

        comes_back = would_detect_disk_loss(self._cluster, server) and self._scheduler.pick(2)

        def dismiss(node: Raft) -> object:
            if comes_back and self._scheduler.pick(2):
                return node.demote_voter(server.id, 0, seconds).result(4)
            return node.remove_server(server.id, 0, seconds).result(4)

        if isinstance(self._call_node(leader, dismiss), Exception):
            return False
        self.rebuilt += 1
        fresh = server
        if comes_back:
            server.reset_disk()
        else:
            self._replaced_ids[server.id] = None
            # Often reuse the address, to check that the replacement rejects requests meant for the
            # old server. Do not reuse one that the second cluster knows, because an empty server
            # would legitimately join that cluster.
            same = server.id not in self._added_to_foreign_cluster and self._scheduler.pick(2)
            fresh = self._cluster.add(server.address if same else "")
        fresh.start()
        self._call_node(
            leader, add_voter(fresh, catch_up=self._scheduler.pick(2) > 0), _CATCH_UP_SECONDS
        )
        return True

    # ---- other operations ----

    def take_snapshot(self) -> None:
        """Request a snapshot on a random server."""
        server = self._targets.random_server()
        self._spawn(
            lambda: self._call_node(server, lambda node: node.snapshot().result(_CALL_SECONDS))
        )

    def transfer_leadership(self) -> bool:
        """Request a leadership transfer, with or without a specific target."""
        leader, target = self._cluster.leader(), self._targets.random_server()
        if leader is None:
            return False
        action = transfer_to(target) if self._scheduler.pick(2) else transfer_to_anybody
        self._spawn(lambda: self._call_node(leader, action))
        return True

    def restore(self) -> bool:
        """Request a user restore that resets the cluster to an earlier state."""
        leader = self._cluster.leader()
        ask = None if leader is None else self.plan_restore(leader)
        if ask is not None:
            ask()
        return ask is not None

    def plan_restore(
        self, leader: SimServer, *, may_fail: bool = True, seconds: float | None = None
    ) -> Callable[[], None] | None:
        """Prepare a user restore of an earlier state, and return a function that starts it.

        Return None if a restore is not possible now. Reading the backup takes `seconds`. If
        `may_fail` is True, the backup or its restore is sometimes made to fail.
        """
        source = self._targets.random_server()
        if leader.node is None or source.fsm is None:
            return None
        if not self.is_idle() or any_has_missing_data(self._cluster):
            return None
        self._restores += 1
        mark = b"restore-%d" % self._restores
        logs = list(filter(self._cluster.oracle.has_right_code, source.fsm.logs()))
        count = self._scheduler.pick(len(logs) + 1)
        if self._cluster.oracle.is_exactly_once:
            count = 0  # the backup has no sessions, so a retried command would apply twice
        data = pack_state(mark, logs[:count])
        index = leader.node.last_index() + self._scheduler.pick(_MAX_RESTORE_INDEX_GAP)
        flaw = self._scheduler.pick(7)
        if not may_fail:
            pass
        elif flaw < 2:
            data = b"\xff" * len(data)  # a backup that no state machine can read
        elif flaw == 2 and leader.fsm is not None:
            # Fail only once. The backup is readable afterwards, so a leftover copy would be
            # detected.
            leader.fsm.restores_to_fail = 1
        elif flaw == 3:
            data = pack_state(FATAL_MARK, logs)  # imitates a backup that exhausts memory
        meta = SnapshotMeta("by-user", index, 1, Configuration(), 0, len(data))
        delay = self.backup_seconds() if seconds is None else seconds
        return lambda: self._spawn(lambda: self._restore(leader, mark, meta, data, delay))

    def _restore(
        self, leader: SimServer, mark: bytes, meta: SnapshotMeta, data: bytes, delay: float
    ) -> None:
        oracle, is_spoilt = self._cluster.oracle, data.startswith(b"\xff")
        backup = _SlowBackup(data, self._scheduler, delay)
        outcome = self._call_node(leader, lambda node: node.restore(meta, backup), 8.0 + delay)
        if outcome is None and not is_spoilt:
            oracle.restored(mark)
        elif isinstance(outcome, NotAppliedError | SnapshotError):
            oracle.restore_refused(mark)
            if self._scheduler.pick(2):
                leader.crash()  # restart before a newer snapshot can hide a leftover copy
                leader.start()
        elif not isinstance(outcome, OutcomeUnknownError):
            self._scheduler.stop(SimulationError(f"unexpected result for a restore: {outcome!r}"))

    def compact(self, server: SimServer, threshold: int | None = None) -> None:
        """Set `trailing_logs` to 0 on a server and request a snapshot, in the background.

        If `threshold` is given, it becomes the server's `snapshot_threshold`.
        """

        def compact(node: Raft) -> object:
            settings = replace(node.reloadable_config(), trailing_logs=0)
            if threshold is not None:
                settings = replace(settings, snapshot_threshold=threshold)
            node.reload_config(settings)
            return node.snapshot().result(_CALL_SECONDS)

        self._reloaded[server.id] = None
        self._spawn(partial(self._call_node, server, compact))

    def reload_settings(self) -> None:
        """Reload a random server's configuration with random timeouts and snapshot settings."""
        server, rng = self._targets.random_server(), self._scheduler.rng
        heartbeat = server.config.heartbeat_timeout * (0.8 + 0.8 * rng.random())
        election = heartbeat * (1.0 + 0.5 * rng.random())
        threshold, trailing = rng.choice((4, 30)), rng.choice((0, 1, 20))

        def reload(node: Raft) -> None:
            node.reload_config(
                replace(
                    node.reloadable_config(),
                    heartbeat_timeout=heartbeat,
                    election_timeout=election,
                    snapshot_threshold=threshold,
                    trailing_logs=trailing,
                )
            )

        self._reloaded[server.id] = None
        self._spawn(lambda: self._call_node(server, reload))

    def mistake(self) -> bool:
        """Make the leader of a second cluster add one of this cluster's servers by mistake."""
        victim = self._targets.random_server()
        if not victim.disk.content.logs or self._foreign_leader is not None:
            return False
        self._foreign_leader = foreign = start_foreign_cluster(self._cluster)
        self._added_to_foreign_cluster[victim.id] = None
        self._spawn(partial(self._add_to_foreign_cluster, foreign, victim))
        return True

    def swap_addresses(self) -> bool:
        """Restart two servers with each other's addresses, then swap them back."""
        pair = self._targets.random_servers(2)
        if len(pair) < 2 or not self.is_idle() or self.lost():
            return False  # a concurrent membership change could record a swapped address
        for seconds in (_MAX_ADDRESS_SWAP_SECONDS * self._scheduler.rng.random(), 0.0):
            for server in pair:
                server.crash()
            pair[0].address, pair[1].address = pair[1].address, pair[0].address
            for server in pair:
                server.start()
            self._scheduler.sleep(seconds)
        return True

    def _add_to_foreign_cluster(self, foreign: SimServer, victim: SimServer) -> None:
        self._scheduler.sleep(1.0)  # wait for the second cluster to elect its leader
        self._call_node(
            foreign, lambda node: node.add_nonvoter(victim.id, victim.address).result(4)
        )


def start_foreign_cluster(cluster: SimCluster) -> SimServer:
    """Start a separate single-server cluster on the same network, with a much higher term."""
    other = SimCluster(cluster.scheduler, cluster.configure, "stranger", cluster.network)
    other.make_transport = cluster.make_transport
    foreign = other.add()
    cluster.network.foreign_servers[foreign.id] = None
    other.bootstrap([foreign], "another cluster")
    foreign.disk.content.values[HARD_STATE_KEY] = encode_hard_state(_FOREIGN_CLUSTER_TERM, "", "")
    foreign.start()
    return foreign


def reset_settings(server: SimServer) -> None:
    """Reset a node's reloadable settings to the values that it started with."""

    def reload(node: Raft) -> None:
        original, settings = server.config, node.reloadable_config()
        names = settings.__slots__
        node.reload_config(replace(settings, **{name: getattr(original, name) for name in names}))

    server.call(reload, _CALL_SECONDS)


def transfer_to_anybody(node: Raft) -> object:
    """Transfer leadership to a server of the leader's choice, and wait for the result."""
    return node.leadership_transfer().result(_CALL_SECONDS)


def transfer_to(target: SimServer) -> Action:
    """Return an action that transfers leadership to `target`."""
    return lambda node: node.leadership_transfer_to_server(target.id, target.address).result(
        _CALL_SECONDS
    )


def add_voter(server: SimServer, *, catch_up: bool = True) -> Action:
    """Return an action that adds `server` as a voter, by default after it has caught up."""
    return lambda node: node.add_voter(
        server.id, server.address, 0, _CATCH_UP_SECONDS / 2, catch_up=catch_up
    ).result(_CATCH_UP_SECONDS)


def membership_change_action(
    configuration: Configuration, target: SimServer, kind: int, catch_up: bool = False
) -> Action | None:
    """Return an action that adds, demotes or removes `target`, or None if it is the only voter.

    `kind` (0, 1 or 2) selects among the changes that apply to the target's current role.
    """
    seconds = _CALL_SECONDS / 2
    voters = len(configuration.voters())
    is_voter = configuration.has_vote(target.id)
    if configuration.server(target.id) is None or (kind == 0 and not is_voter):
        if kind == 2 or voters >= MAX_VOTERS:
            return lambda n: n.add_nonvoter(target.id, target.address, 0, seconds).result(4)
        return add_voter(target, catch_up=catch_up)
    if voters == 1 and is_voter:
        return None
    if kind == 1:
        return lambda n: n.demote_voter(target.id, 0, seconds).result(4)
    return lambda n: n.remove_server(target.id, 0, seconds).result(4)
