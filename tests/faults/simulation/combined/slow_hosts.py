"""Hosts that start and store snapshots slowly, and whose `snapshot` and `restore` stop the process.

Some also have a bottleneck: a slow processor, disk, link or state machine.
The deadlines of the other topics assume quick hosts, so hosts are slow only during these trials.
"""

import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raft.testing.simulation.cluster import Durations, SimCluster, SimServer
from raft.testing.simulation.machine import pack_state
from raft.testing.simulation.runtime import SimRuntime, SimulationError
from raft.types import Configuration, SnapshotMeta
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Operations, reset_settings
from tests.faults.simulation.campaign.scenario import _NO_THRESHOLD, TIMEOUT

# The durations that a host can draw, in election timeouts.
_STARTS = 0, 3, 8, 15
_SNAPSHOTS = 0, 0, 0.3, 1, 3
_RESTORES = 0.3, 1, 3, 3, 8
_STORES = 0, 0, 1, 3, 8  # the longest that storing a snapshot takes, while the process runs on
_FAULTS = 4  # in one turn
_CALM_SECONDS = 1.0
SLOW_TIMEOUT = 100 * TIMEOUT  # for a restore or a switch, which takes several stalls in a row
_QUOTA_PERIOD = 0.1  # seconds


class Bottleneck:
    """Keeps one part of a host slow until `end`, also across restarts and repairs."""

    KINDS = "processor", "disk", "link", "machine"

    def __init__(self, server: SimServer, kind: str, severity: float) -> None:
        """`severity` is at most 1, at which a host can still lead."""
        self._server, self._kind, self._severity = server, kind, severity
        self._scheduler = server.cluster.scheduler
        self._throttled: SimRuntime | None = None
        self._is_over = False
        self._scheduler.note(f"bottleneck {server} {kind} severity={severity:.2f}")
        self._renew()

    def _renew(self) -> None:
        if self._is_over:
            return
        server, process = self._server, self._server.process
        if self._kind == "disk":
            server.disk.slowness = max(server.disk.slowness, 40 * self._severity)
        elif self._kind == "link":
            server.cluster.network.links.lag[server.address] = 0.08 * self._severity
        elif self._kind == "machine" and server.fsm is not None:
            server.fsm.delay = max(server.fsm.delay, 0.04 * self._severity)
        elif self._kind == "processor" and process not in (None, self._throttled):
            self._throttled = process
            self._scheduler.add_task(f"{server}-quota", process, partial(self._throttle, process))
        self._scheduler.call_later(_QUOTA_PERIOD, self._renew)

    def _throttle(self, process: SimRuntime) -> None:
        stopped = 0.9 * self._severity * _QUOTA_PERIOD
        while not self._is_over:
            process.stall(stopped)
            self._scheduler.sleep(_QUOTA_PERIOD - stopped)

    def end(self) -> None:
        """Make that part quick again."""
        server, self._is_over = self._server, True
        if self._kind == "disk":
            server.disk.slowness = 1.0
        elif self._kind == "link":
            server.cluster.network.links.lag.pop(server.address, None)
        elif self._kind == "machine" and server.fsm is not None:
            server.fsm.delay = 0.0


@contextmanager
def slow_hosts(cluster: SimCluster) -> Iterator[None]:
    """Let each host draw its durations for the block. In one case of four, all are equal.

    One or two hosts also draw a bottleneck.
    """
    scheduler, servers = cluster.scheduler, list(cluster.servers.values())

    def draw() -> Durations:
        rng, choices = scheduler.rng, (_STARTS, _SNAPSHOTS, _RESTORES)
        return Durations(*(TIMEOUT * rng.choice(i) * rng.uniform(0.8, 1.2) for i in choices))

    def store_slowly(seconds: float, _index: int) -> None:
        scheduler.sleep(seconds * scheduler.rng.random())

    common = None if scheduler.pick(4) else draw()
    for server in servers:
        server.durations = common or draw()
        seconds = TIMEOUT * scheduler.rng.choice(_STORES)
        server.disk.before_snapshot = partial(store_slowly, seconds)
        scheduler.note(f"slow {server} {server.durations} store={seconds:g}")
    rng = scheduler.rng
    # A new server may have the address of a former one, and two bottlenecks would cut it off.
    chosen = {i.address: i for i in rng.sample(servers, min(len(servers), rng.randint(1, 2)))}
    bottlenecks = [
        Bottleneck(server, rng.choice(Bottleneck.KINDS), rng.uniform(0.3, 1.0))
        for server in chosen.values()
    ]
    yield
    for bottleneck in bottlenecks:
        bottleneck.end()
    for server in servers:
        server.durations, server.disk.before_snapshot = Durations(), lambda _: None
    cluster.wait_for(
        lambda: not any(each.process and each.process.is_stalled for each in servers),
        SLOW_TIMEOUT,
        "the last stall to end",
    )


@contextmanager
def no_periodic_snapshots(cluster: SimCluster) -> Iterator[None]:
    """Suspend the snapshots that a run takes every few seconds, to keep their stalls apart."""
    thresholds = {each: each.config.snapshot_threshold for each in cluster.servers.values()}
    for server in thresholds:
        server.config.snapshot_threshold = _NO_THRESHOLD
        reset_settings(server)
    yield
    for server, threshold in thresholds.items():
        server.config.snapshot_threshold = threshold
        reset_settings(server)


class SlowTrials(FaultGroup):
    """Restores backups and injects random faults while the hosts are slow."""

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
        self.weighted_faults = [(1, self.restore_slowly), (1, self.disturb_slow_hosts)]

    def disturb_slow_hosts(self) -> None:
        """Inject random faults, often during a restore. Only safety is checked meanwhile."""
        with slow_hosts(self._cluster):
            if self._scheduler.pick(2):
                self._operations.restore()
            for _ in range(_FAULTS):
                self._scheduler.sleep(_CALM_SECONDS * self._scheduler.rng.random())
                self._inject_fault()

    def restore_slowly(self) -> bool:
        """Restore a backup in a healthy cluster. One request must bring it to all voters."""
        cluster = self._cluster
        self._heal()
        with no_periodic_snapshots(cluster):
            if leader := self._setup.wait_until_stable(_CALM_SECONDS):
                # The threshold does not suspend the first snapshot of a release on disk.
                voters = self._targets.voters(leader)
                self._setup.wait_until(lambda: not any(map(_lacks_base, voters)))
                with slow_hosts(cluster):
                    self._restore(leader)
        return leader is not None

    def _restore(self, leader: SimServer) -> None:
        cluster, voters = self._cluster, self._targets.voters(leader)
        mark = b"slow-%d" % leader.node.last_index()
        data = pack_state(mark, [])
        meta = SnapshotMeta("by-user", 1, 1, Configuration(), 0, len(data))
        outcome = leader.call(lambda node: node.restore(meta, io.BytesIO(data)), SLOW_TIMEOUT)
        if outcome != (True, None):
            raise SimulationError(f"a slow restore ended with {outcome}: {cluster.describe()}")
        cluster.oracle.restored(mark)
        for server in voters:
            has_backup = partial(_has_mark, server, mark)
            cluster.wait_for(has_backup, SLOW_TIMEOUT, f"a slow restore on {server}")


def _lacks_base(server: SimServer) -> bool:
    return server.node._core.fsm.lacks_base()


def _has_mark(server: SimServer, mark: bytes) -> bool:
    return server.fsm.mark == mark
