"""The check that ends every run: the cluster must work as cheaply and quickly as a calm one.

A cluster can be correct, and yet stay in a state that sustains itself after its cause has gone,
such as resends that cause more resends. Such a state shows in the latency, the backlog, or the log
entries and messages that each request takes.
"""

import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import NamedTuple

from raft.config import Config
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.runtime import Scheduler, SimulationError
from tests.faults.simulation.campaign.releases import fewer_heartbeats

_REQUEST_TIMEOUT = 2.0  # seconds
_START_SECONDS = 30.0  # for the first election of a calm cluster
_BASELINE_PROBES = 3
_RETRY_INTERVAL = 0.01  # seconds; a measurement takes no time if all its requests are refused

Call = Callable[[SimServer], bool]
"""Sends a new command through `Raft.call`, tells the oracle, and returns True if it succeeded."""


class NotRecoveredError(SimulationError):
    """The cluster is still slower or more wasteful than it was before the faults or the burst."""


class Measurement(NamedTuple):
    """How a cluster served its clients for a while."""

    latency: float  # median seconds on the slowest host; a failed request counts as infinite
    backlog: float  # entries of the leader's log that the slowest member has yet to apply
    entries: float  # per call
    messages: float  # requests between servers per call or read, without heartbeats

    def regressions(self, baseline: Measurement) -> list[str]:
        """Describe each figure that exceeds the baseline by more than chance explains."""
        limits = Measurement(
            latency=2.0 * baseline.latency + 0.05,
            backlog=2.0 * baseline.backlog + 4.0,
            entries=1.4 * baseline.entries,
            messages=1.5 * baseline.messages + 1.0,
        )
        return [
            f"{name} is {now:.3g} instead of {before:.3g}"
            for name, now, before, limit in zip(self._fields, self, baseline, limits, strict=True)
            if now > limit
        ]


class Meter:
    """Measures from its creation on. It counts the requests of all clients that tell the oracle."""

    def __init__(self, cluster: SimCluster, members: Sequence[SimServer]) -> None:
        self._cluster, self._members = cluster, members
        self._first_index, self._first_calls = self._last_index(), self._calls()
        self._first_reads, self._first_requests = cluster.oracle.reads, cluster.network.requests

    def _last_index(self) -> int:
        return max((each.node.last_index() for each in self._members if each.node), default=0)

    def _calls(self) -> int:
        outcomes = self._cluster.oracle.commands
        return len(outcomes.acknowledged) + len(outcomes.refused) + len(outcomes.unknown)

    def read(self, latencies: Iterable[Iterable[float]]) -> Measurement:
        """Return the measurement so far, given the seconds that the requests on each host took."""
        applied = min(each.node.applied_index() if each.node else 0 for each in self._members)
        calls = max(self._calls() - self._first_calls, 1)
        reads = self._cluster.oracle.reads - self._first_reads
        return Measurement(
            latency=max(map(statistics.median_low, latencies)),
            backlog=max(self._last_index() - applied, 0),
            entries=(self._last_index() - self._first_index) / calls,
            messages=(self._cluster.network.requests - self._first_requests) / (calls + reads),
        )


def probe(cluster: SimCluster, members: Sequence[SimServer], call: Call) -> Measurement:
    """Measure a call and then a query on each member in turn."""
    meter, scheduler, latencies = Meter(cluster, members), cluster.scheduler, []
    for server in members:
        began = scheduler.now
        is_served = call(server) and _query(cluster, server)
        latencies.append([scheduler.now - began if is_served else math.inf])
    return meter.read(latencies)


def _query(cluster: SimCluster, server: SimServer) -> bool:
    floor = cluster.oracle.begin_read()
    _, state = server.call(lambda node: node.query(b"last", _REQUEST_TIMEOUT), 2 * _REQUEST_TIMEOUT)
    if isinstance(state, bytes):
        cluster.oracle.end_query(server.id, state, floor)
    return isinstance(state, bytes)


@contextmanager
def quick_machines(cluster: SimCluster) -> Iterator[None]:
    """Suspend the delays that a deployment gives to some state machines, and no repair removes."""
    delays = {each.fsm: each.fsm.delay for each in cluster.servers.values() if each.fsm}
    for fsm in delays:
        fsm.delay = 0.0
    yield
    for fsm, delay in delays.items():
        fsm.delay = delay


def expect_recovery(
    cluster: SimCluster, compare: Callable[[], list[str]], seconds: float, cause: str
) -> None:
    """Repeat `compare`, which measures and returns the regressions, until there are none.

    Raises `NotRecoveredError` if a measurement that began after `seconds` still has some.
    """
    until = cluster.scheduler.now + seconds
    while True:
        is_last = cluster.scheduler.now >= until
        if not (regressions := compare()):
            return
        if is_last:
            raise NotRecoveredError(
                f"not recovered from {cause}: {', '.join(regressions)}: {cluster.describe()}"
            )
        cluster.scheduler.sleep(_RETRY_INTERVAL)


@cache
def calm_baseline(size: int, timeout: float) -> Measurement:
    """Probe a new cluster of `size` servers, whose election timeout is `timeout`.

    That cluster has its own scheduler. A calm phase in the run itself would keep the faults away
    from the first election, and would not have the members with which the run ends.
    """

    def configure(config: Config) -> None:
        config.heartbeat_timeout = config.election_timeout = timeout
        config.leader_lease_timeout = timeout * 0.75

    cluster, numbers = SimCluster(Scheduler(size), configure), itertools.count()
    servers = [cluster.add() for _ in range(size)]
    cluster.bootstrap(servers)
    measurements: list[Measurement] = []

    def call(server: SimServer) -> bool:
        command = b"calm-%d" % next(numbers)
        _, index = server.call(
            lambda node: node._call(command, node._deadline(_REQUEST_TIMEOUT)).index(),
            2 * _REQUEST_TIMEOUT,
        )
        if isinstance(index, int):
            cluster.oracle.acknowledged(command, index)
        return isinstance(index, int)

    def run() -> None:
        cluster.revive()
        cluster.wait_for(cluster.leader, _START_SECONDS, "the leader of a calm cluster")
        measurements.extend(probe(cluster, servers, call) for _ in range(_BASELINE_PROBES))

    with fewer_heartbeats():  # as some runs have; the result must not depend on who asks first
        cluster.scheduler.run(run)
    return Measurement(*map(statistics.median, zip(*measurements, strict=True)))
