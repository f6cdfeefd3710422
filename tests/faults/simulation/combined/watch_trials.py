"""The runs of `--watches`: a watcher in every process, faults aimed at them, and a recovery."""

from dataclasses import replace

from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.leader_faults import LeaderFaults
from tests.faults.simulation.campaign.liveness import LivenessTrials
from tests.faults.simulation.campaign.nemesis import Topic
from tests.faults.simulation.campaign.operations import Operations, reset_settings
from tests.faults.simulation.campaign.scenario import Result
from tests.faults.simulation.combined.dialing import DialingTransport
from tests.faults.simulation.combined.first_elections import SlowFounding
from tests.faults.simulation.combined.scenario import CombinedNemesis, CombinedScenario
from tests.faults.simulation.combined.watchers import TICK, RoamingClient, Watcher

_OUTAGE_SECONDS = 13.0  # longer than a watch may stay silent
_CATCH_UP_SECONDS = 30.0
_STEP_SECONDS = 1.0


class WatchFaults(FaultGroup):
    """The faults that the other groups cause too rarely, or end too early."""

    def __init__(self, cluster: SimCluster, operations: Operations) -> None:
        super().__init__(cluster)
        self._operations = operations

    def cut_off_for_long(self) -> None:
        """Isolate a server until its watches must have raised."""
        self._cluster.cut_off([self._targets.random_server()])
        self._scheduler.sleep(_OUTAGE_SECONDS)

    def fall_back_to_older_snapshot(self) -> bool:
        """Fail a user's restore and its rollback. Return True if the leader's state went back."""

        def keep_snapshot_usable(node: Raft) -> None:
            node.reload_config(replace(node.reloadable_config(), trailing_logs=1000))
            node.snapshot().result()

        if (leader := self._cluster.leader()) is None:
            return False
        leader.call(keep_snapshot_usable, _STEP_SECONDS)
        self._scheduler.sleep(_STEP_SECONDS)
        restore = self._operations.plan_restore(leader, may_fail=False, seconds=0.0)
        fsm, losses = leader.fsm, []
        if restore is not None:
            before, convert = fsm.count(), fsm.convert
            fsm.convert = lambda code, logs: (
                losses.append(len(logs) < before) or convert(code, logs)
            )
            fsm.restores_to_fail = 3  # the backup, and twice the newest snapshot
            restore()
            self._scheduler.sleep(2 * _STEP_SECONDS)
            fsm.convert = convert
        reset_settings(leader)
        return any(losses)


class WatchNemesis(CombinedNemesis):
    """Gives each fault that matters to a watch a turn of its own."""

    def _add_topic(self, about: Topic, trials: LivenessTrials) -> None:
        super()._add_topic(about, trials)
        self._cluster.make_transport = DialingTransport  # the recovery has slow hosts
        faults = WatchFaults(self._cluster, self._operations)
        leader_faults = next(each for each in self._groups if isinstance(each, LeaderFaults))
        for fault in (
            faults.cut_off_for_long,
            faults.fall_back_to_older_snapshot,
            leader_faults.restore_in_vain,
            self._operations.restore,
        ):
            self._decks[fault.__name__] = [fault]

    def wipe_majority(self) -> None:
        """End the run with a recovery, which the roaming watcher outlives."""
        trial = SlowFounding(self._cluster, self._operations, self.repair)
        self.counts["recover_survivors"] = int(trial.recover_unequal_survivors())


class WatchScenario(CombinedScenario):
    """Also demands that the watches work again once the faults have ended."""

    nemesis_class = WatchNemesis

    def __init__(self, seed: int, topics: list[str]) -> None:
        # A watch must go back if the cluster loses acknowledged writes.
        super().__init__(seed, [each for each in topics if each != "losing"])
        self._watchers: dict[Raft | None, Watcher] = {}  # None has the roaming one

    def run(self) -> None:
        """Run the scenario beside the watchers."""
        self._scheduler.current_task().process.spawn("watchers", self._watch_new_nodes)
        super().run()
        self._expect_next_write()

    def result(self) -> Result:
        """Add what the watchers got to the statistics."""
        result, watchers = super().result(), self._watchers.values()
        counts = {
            "watch_results": sum(each.results for each in watchers),
            "watch_timeouts": sum(each.timeouts for each in watchers),
        }
        return replace(result, strikes={**result.strikes, **counts})

    def _watch_new_nodes(self) -> None:
        self._scheduler.sleep(TICK)  # until the servers exist
        self._watchers[None] = RoamingClient(self.cluster).watcher
        while True:
            for server in self.cluster.live_servers():
                node = server.node
                if node is not None and node not in self._watchers:
                    watch = node.watch(b"last")
                    self._watchers[node] = Watcher(
                        self.cluster, server.process, watch, server.is_up
                    )
            self._scheduler.sleep(TICK)

    def _check_end(self) -> None:
        super()._check_end()
        self._expect_next_write()

    def _expect_next_write(self) -> None:
        cluster = self.cluster

        def write() -> bool:
            leader = cluster.leader()
            return leader is not None and self._probe(leader)

        def has_seen(node: Raft | None) -> bool:
            watcher = self._watchers.get(node)
            return watcher is not None and min(watcher.seen.values()) >= floor

        cluster.wait_for(write, _CATCH_UP_SECONDS, "a write for the watchers")
        floor = self.oracle.begin_read()
        leader = cluster.wait_for(cluster.leader, _CATCH_UP_SECONDS, "a leader")
        nodes = [None, *(each.node for each in self._members(leader))]
        cluster.wait_for(lambda: all(map(has_seen, nodes)), _CATCH_UP_SECONDS, "current watches")
