"""One run of `simulate`: clients write under random faults, and then the cluster heals.

The faults are crashes, restarts, partitions, message loss, snapshots and leadership transfers.
The seed determines every choice.
"""

import gc
import itertools
from functools import partial
from typing import NamedTuple

from raft.config import Config
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import FSMFactory
from raft.testing.simulation.runtime import Scheduler, SimulationError

_ELECTION_TIMEOUT = 0.4
_CLIENTS = 4
_MAX_THINK_TIME = 0.12  # maximum seconds between a response and the client's next request
_REQUEST_TIMEOUT = 2.0
_MAX_FAULT_INTERVAL = 1.0  # maximum seconds between two faults
_REPAIR_PROBABILITY = 0.45  # probability that all faults are repaired before the next one
_RECOVERY_SECONDS = 30.0  # for the cluster to agree after the last repair
_MAX_EXTRA_SECONDS = 600.0  # a run that outlasts its faults by this much is stuck
_TRACE_EVENTS_SHOWN = 60


class Result(NamedTuple):
    """Statistics of a successful run."""

    nodes: int
    trace: str  # a hash of all scheduling decisions
    faults: int
    leaders: int
    acknowledged: int
    installs: int  # snapshots that a leader has sent to a follower


def run_seed(seed: int, nodes: int, seconds: float, machine: FSMFactory | None = None) -> Result:
    """Run a cluster of `nodes` voters under `seconds` virtual seconds of faults.

    `machine` replaces the built-in state machines. Raises `SimulationError`, which lists the last
    events and whose `__cause__` is the error that ended the run.
    """
    scheduler = Scheduler(seed * 1000 + nodes)
    scenario = _Scenario(scheduler, machine)
    was_gc_enabled = gc.isenabled()
    gc.disable()  # finalizers would otherwise run at nondeterministic times
    try:
        scheduler.run(partial(scenario.run, nodes, seconds), limit=seconds + _MAX_EXTRA_SECONDS)
    except Exception as error:
        notes = "\n".join(list(scheduler.trace.notes)[-_TRACE_EVENTS_SHOWN:])
        raise SimulationError(f"{notes}\nseed {seed}: {type(error).__name__}: {error}") from error
    finally:
        if was_gc_enabled:
            gc.enable()
    cluster = scenario.cluster
    return Result(
        nodes,
        scheduler.trace.hash(),
        scenario.faults,
        cluster.leader_changes,
        len(cluster.oracle.commands.acknowledged),
        cluster.network.installs,
    )


class _Scenario:
    """The clients and faults of one run. Its tasks belong to no server, so they never crash."""

    def __init__(self, scheduler: Scheduler, machine: FSMFactory | None) -> None:
        self._scheduler = scheduler
        self._rng = scheduler.rng
        self._numbers = itertools.count()
        self._is_closing = False
        self.faults = 0
        self.cluster = SimCluster(scheduler, self._configure)
        if machine is not None:
            self.cluster.machines = (machine, machine)

    def _configure(self, config: Config) -> None:
        config.heartbeat_timeout = config.election_timeout = _ELECTION_TIMEOUT
        config.leader_lease_timeout = _ELECTION_TIMEOUT * 0.75
        config.commit_timeout = 0.1
        # Logs are short, so a server that falls behind needs the leader's snapshot.
        config.snapshot_interval = 1.0
        config.snapshot_threshold = self._rng.choice((8, 20, 60))
        config.trailing_logs = self._rng.choice((0, 3, 10))

    def run(self, nodes: int, seconds: float) -> None:
        """Start the cluster and clients, inject faults, heal, and check the final state."""
        cluster, scheduler = self.cluster, self._scheduler
        cluster.bootstrap([cluster.add() for _ in range(nodes)])
        cluster.revive()
        world = scheduler.current_task().process
        clients = [world.spawn(f"client-{number}", self._client) for number in range(_CLIENTS)]
        self._inject_faults(scheduler.now + seconds)
        self._repair()
        cluster.wait_for(self._write, _RECOVERY_SECONDS, "service after healing")
        self._is_closing = True
        for client in clients:
            client.join()
        cluster.wait_for(self._is_settled, _RECOVERY_SECONDS, "equal logs")
        machines = {s.id: s.fsm for s in cluster.servers.values() if s.fsm is not None}
        if problems := cluster.oracle.faults(machines):
            raise SimulationError("; ".join(problems[:10]))

    def _client(self) -> None:
        while not self._is_closing:
            self._write()
            self._scheduler.sleep(self._rng.random() * _MAX_THINK_TIME)

    def _write(self) -> bool:
        """Send a new command to the leader, and return True if it was acknowledged."""
        leader, command = self.cluster.leader(), b"c%d" % next(self._numbers)
        if leader is None:
            return False

        def apply(node: Raft) -> int:
            future = node.apply(command, timeout=_REQUEST_TIMEOUT)
            future.result(_REQUEST_TIMEOUT)
            return future.index()

        _, index = leader.call(apply, _REQUEST_TIMEOUT)
        if isinstance(index, int):
            self.cluster.oracle.acknowledged(command, index)
        return isinstance(index, int)

    def _is_settled(self) -> bool:
        """Return True if every server has applied the leader's entire log."""
        leader = self.cluster.leader()
        if leader is None or leader.node is None:
            return False
        last = leader.node.last_index()
        return all(
            server.node is not None and server.node.applied_index() == last
            for server in self.cluster.servers.values()
        )

    # ---- faults ----

    def _inject_faults(self, until: float) -> None:
        faults = (
            self._crash,
            self._restart,
            self._isolate,
            self._lose_messages,
            self._take_snapshot,
            self._transfer_leadership,
        )
        while self._scheduler.now < until:
            self._scheduler.sleep(self._rng.random() * _MAX_FAULT_INTERVAL)
            if self._rng.random() < _REPAIR_PROBABILITY:
                self._repair()
                self._scheduler.sleep(self._rng.random() * _MAX_FAULT_INTERVAL)
            fault = self._rng.choice(faults)
            server = self._rng.choice(list(self.cluster.servers.values()))
            self._scheduler.note(f"fault {fault.__name__.lstrip('_')}")
            fault(server)
            self.faults += 1

    def _repair(self) -> None:
        self._scheduler.note("repair")
        self.cluster.network.heal()
        self.cluster.network.loss = self.cluster.network.duplication = 0.0
        self.cluster.revive()

    def _crash(self, server: SimServer) -> None:
        server.crash()

    def _restart(self, server: SimServer) -> None:
        server.crash()
        server.start()

    def _isolate(self, server: SimServer) -> None:
        self.cluster.cut_off([server])

    def _lose_messages(self, _server: SimServer) -> None:
        self.cluster.network.loss = 0.2 * self._rng.random()
        self.cluster.network.duplication = 0.3 * self._rng.random()

    def _take_snapshot(self, server: SimServer) -> None:
        server.call(lambda node: node.snapshot().result(_REQUEST_TIMEOUT), _REQUEST_TIMEOUT)

    def _transfer_leadership(self, _server: SimServer) -> None:
        if leader := self.cluster.leader():
            leader.call(
                lambda node: node.leadership_transfer().result(_REQUEST_TIMEOUT), _REQUEST_TIMEOUT
            )
