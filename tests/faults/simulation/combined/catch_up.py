"""A follower restarts with a long replay ahead, and is slow to store its catch-up snapshot.

The replay, the reads and the follower's own snapshots go on meanwhile.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

from raft.testing.simulation.cluster import SimCluster, SimServer
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.combined.slow_hosts import no_periodic_snapshots
from tests.faults.simulation.load import Load, Stream

_COST = 0.25  # seconds; a few such commands make a replay that is worth a snapshot
_SLOW_COMMANDS, _FREE_COMMANDS = 8, 40
_TIMEOUT = 10.0
_CALM_SECONDS = 0.5
_TRIAL_SECONDS = 4.0  # after the restart
_POLL_INTERVAL = 0.01


class CatchUpTrial(FaultGroup):
    """Only safety is checked, by the oracle and the invariants."""

    def __init__(
        self,
        cluster: SimCluster,
        operations: Operations,
        heal: Callable[[], None],
        paused_writers: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__(cluster)
        self._setup = TrialSetup(cluster, operations, heal)
        self._operations, self._heal, self._paused_writers = operations, heal, paused_writers
        self.weighted_faults = [(3, self.store_catch_up_snapshot_slowly)]

    def store_catch_up_snapshot_slowly(self) -> bool:
        """Return False if the cluster is not stable, or has no follower."""
        self._heal()
        with no_periodic_snapshots(self._cluster):
            leader = self._setup.wait_until_stable(_CALM_SECONDS)
            followers = (
                [i for i in self._targets.voters(leader) if i is not leader] if leader else []
            )
            if followers:
                self._restart_under_load(leader, self._scheduler.rng.choice(followers))
        return bool(followers)

    def _restart_under_load(self, leader: SimServer, follower: SimServer) -> None:
        self._operations.compact(leader)  # a leader sends a snapshot only if it has timed one
        with Load(self._cluster, [leader, follower]) as load, self._paused_writers():
            for cost, count in (_COST, _SLOW_COMMANDS), (0.0, _FREE_COMMANDS):
                load.send(leader, cost, _TIMEOUT, count)
                load.drain()
            follower.crash(
                is_power_failure=True
            )  # or it may know enough to replay before it starts
            leader.disk.before_snapshot = partial(self._write_meanwhile, load, leader)
            follower.disk.before_snapshot = partial(self._delay_store, follower)
            follower.start()
            load.offer(_TRIAL_SECONDS, Stream([follower], 8.0, 0.0, _TIMEOUT, is_query=True))
            leader.disk.before_snapshot = follower.disk.before_snapshot = lambda _: None
            load.drain()

    def _write_meanwhile(self, load: Load, leader: SimServer, _index: int) -> None:
        """Commit entries that the leader's snapshot lacks, before the transfer holds them up."""
        leader.disk.before_snapshot = lambda _: None
        for cost in 0.0, 2 * _COST:
            load.send(leader, cost, _TIMEOUT)
            self._scheduler.sleep(_COST)

    def _delay_store(self, follower: SimServer, index: int) -> None:
        """Let the replay reach the snapshot at `index`. Runs on the task that stores it."""
        follower.disk.before_snapshot = lambda _: None
        node, fsm, scheduler = follower.node, follower.fsm, self._scheduler
        if node is None or node.applied_index() >= index:
            return
        scheduler.note(f"{follower} stores snapshot {index} slowly")
        self._setup.wait_until(lambda: fsm.last_index() > index, _POLL_INTERVAL)
        if not scheduler.pick(3):
            self._operations.compact(follower)
            scheduler.sleep(4 * _COST * scheduler.rng.random())
