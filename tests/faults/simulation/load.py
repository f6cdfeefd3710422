"""Open-loop load for simulated clusters: requests arrive at their own rate, and take virtual time.

A request carries its cost in its payload. A command takes that long on every server, so the
capacity of a cluster is `1 / cost` commands a second. A query takes that long only on its host.

    @simulated
    def test_a_burst(scheduler):
        with three_servers(scheduler) as load:
            burst = load.offer(6.0, Stream(load.hosts, rate=200, cost=0.05))
            load.drain()
            print(burst.goodput(), burst.on(load.hosts[0]).count(REFUSED))
"""

import itertools
import math
import random
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raft.config import Config
from raft.engine.versions.tracker import LIBRARY_PREFIX
from raft.errors import NotAppliedError, OutcomeUnknownError, RaftError
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import MarkedBatchingFSM, MarkedFSM, Program
from raft.testing.simulation.runtime import ProcessState, Scheduler, SimRuntime, SimulationError
from raft.types import Log, LogType
from tests.faults.simulation.campaign.recovery import Measurement, Meter, expect_recovery
from tests.faults.simulation.worlds import first_task

PENDING, SUCCEEDED, REFUSED, UNKNOWN = "pending", "succeeded", "refused", "unknown"

_COST = re.compile(rb" cost=([\d.]+)$")
_CLOCK_TOLERANCE = 1.1  # a host's clock may be slow, and its timeouts therefore long
_WINDOW_REQUESTS = 4  # that a measurement has at least, for each host of each stream
_RECOVERY_TIMEOUTS = 2  # caller timeouts after a burst's last request, until all must be normal
_MAX_UNKNOWN_SHARE = 0.05
_MIN_SHARE_OF_HOST = 0.25  # of an equal share of the successes
_MAX_COPIES = 1.2  # log entries for each command that a slow leader has appended
_DRAIN_SECONDS = 300.0
_LIBRARY_INTERVAL = 0.4  # seconds between two commands of the library

simulated = first_task(lambda scheduler: scheduler)
"""Runs a test in a new simulation, and passes it the scheduler."""


class Stream(NamedTuple):
    """Requests of one kind, which go to the hosts in turn."""

    hosts: Sequence[SimServer]
    rate: float  # requests a second, for all hosts together
    cost: float  # seconds
    timeout: float = 2.0
    retries: int = 0  # of a request that fails, at once and on the same host
    is_query: bool = False

    def times(self, factor: float) -> Stream:
        """Return the stream with a multiple of its rate."""
        return self._replace(rate=self.rate * factor)


@dataclass
class Request:
    """One attempt of a caller. Any query that fails counts as refused."""

    stream: Stream
    host: SimServer
    process: SimRuntime
    began: float
    ended: float = math.inf
    outcome: str = PENDING
    error: Exception | None = None

    def latency(self) -> float:
        """Return the seconds that the request took or has taken, or infinity if it has failed."""
        if self.outcome in (REFUSED, UNKNOWN):
            return math.inf
        return min(self.ended, self.process.scheduler.now) - self.began


@dataclass
class Outcomes:
    """The requests of a period, and their retries. They are updated as they end."""

    requests: list[Request]
    began: float
    ended: float

    def on(self, host: SimServer) -> Outcomes:
        """Select the requests of one host."""
        return Outcomes([i for i in self.requests if i.host is host], self.began, self.ended)

    def of(self, stream: Stream) -> Outcomes:
        """Select the requests of one stream."""
        return Outcomes([i for i in self.requests if i.stream == stream], self.began, self.ended)

    def count(self, outcome: str) -> int:
        """Return how many requests have an outcome."""
        return sum(each.outcome == outcome for each in self.requests)

    def failures(self) -> list[Exception]:
        """Return the errors of the requests that have failed."""
        return [each.error for each in self.requests if each.error is not None]

    def goodput(self, share: float = 1 / 3) -> float:
        """Return the timely successes a second, in the last `share` of the period."""
        seconds = share * (self.ended - self.began)
        is_good = (
            self.ended - seconds < each.ended <= self.ended
            and each.latency() <= _CLOCK_TOLERANCE * each.stream.timeout
            for each in self.requests
        )
        return sum(is_good) / seconds

    def __str__(self) -> str:
        counts = Counter((each.host.id, each.outcome) for each in self.requests)
        return " ".join(f"{host}:{outcome}={n}" for (host, outcome), n in sorted(counts.items()))


class Load:
    """Sends requests, and reports their outcomes to the oracle. Use it on a task of no server.

    Costs apply only inside `with`, so that later restarts replay the commands at once.
    """

    def __init__(self, cluster: SimCluster, hosts: Sequence[SimServer]) -> None:
        """`hosts` are the members, with the leader first."""
        self.cluster, self.hosts = cluster, list(hosts)
        self._scheduler, self._oracle = cluster.scheduler, cluster.oracle
        self._prefix = b"load-%d-" % round(self._scheduler.now * 1e6)
        self._rng = random.Random(self._scheduler.rng.random())
        self._requests: list[Request] = []
        self._commands = 0

    def __enter__(self) -> Load:
        self.cluster.on_work = self._spend_cost
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.on_work = lambda _: None

    def _spend_cost(self, payload: bytes) -> None:
        if (found := _COST.search(payload)) and (seconds := float(found[1])):
            self._scheduler.sleep(seconds)

    def command(self, cost: float) -> bytes:
        """Return a new command that takes `cost` seconds."""
        self._commands += 1
        return b"%b%d cost=%.4f" % (self._prefix, self._commands, cost)

    # ---- offering load ----

    def offer(self, seconds: float, *streams: Stream) -> Outcomes:
        """Start the streams' requests for `seconds`, and return without waiting for their ends."""
        scheduler = self._scheduler
        outcomes = Outcomes([], scheduler.now, scheduler.now + seconds)
        arrivals = [
            ((number + self._rng.random()) / each.rate, each, each.hosts[number % len(each.hosts)])
            for each in streams
            for number in range(round(seconds * each.rate))
        ]
        for offset, stream, host in sorted(arrivals, key=lambda each: each[0]):
            scheduler.sleep(outcomes.began + offset - scheduler.now)
            self._start_caller(stream, host, outcomes)
        scheduler.sleep(outcomes.ended - scheduler.now)
        return outcomes

    def send(self, host: SimServer, cost: float, timeout: float = 2.0, count: int = 1) -> Outcomes:
        """Start `count` calls at once, and return without waiting for their ends."""
        outcomes = Outcomes([], self._scheduler.now, self._scheduler.now)
        for _ in range(count):
            self._start_caller(Stream([host], math.inf, cost, timeout), host, outcomes)
        return outcomes

    @contextmanager
    def library_traffic(self) -> Iterator[None]:
        """Send free commands of the library throughout the block, as a few locks or a cache do."""
        is_over = False

        def send() -> None:
            for number in itertools.count():
                if is_over:
                    return
                host = self.hosts[number % len(self.hosts)]
                if host.node is not None and host.process is not None:
                    command = b"%b%blibrary-%d" % (LIBRARY_PREFIX, self._prefix, number)
                    request = Request(Stream([host], math.inf, 0.0), host, host.process, 0.0)
                    call = partial(Load._call, self, host.node, request, command)
                    self._scheduler.add_task(f"raft-{host.id}-caller", host.process, call)
                self._scheduler.sleep(_LIBRARY_INTERVAL)

        task = self._scheduler.current_task().process.spawn("library", send)
        yield
        is_over = True
        task.join()

    def drain(self) -> None:
        """Wait until each caller has its outcome, or has crashed with its host."""

        def is_drained() -> bool:
            self._requests = [
                each
                for each in self._requests
                if each.outcome == PENDING and each.process.state is not ProcessState.DEAD
            ]
            return not self._requests

        self.cluster.wait_for(is_drained, _DRAIN_SECONDS, "the callers to return")

    def _start_caller(self, stream: Stream, host: SimServer, outcomes: Outcomes) -> None:
        node, process = host.node, host.process
        if node is None or process is None:
            return

        def begin() -> Request:
            request = Request(stream, host, process, self._scheduler.now)
            self._requests.append(request)
            outcomes.requests.append(request)
            return request

        def run(request: Request) -> None:
            command = b""
            for retries_left in range(stream.retries, -1, -1):
                if stream.is_query:
                    self._query(node, request)
                else:
                    command = self._call(node, request, command or self.command(stream.cost))
                request.ended = self._scheduler.now
                if request.outcome == SUCCEEDED or not retries_left:
                    return
                request = begin()

        self._scheduler.add_task(f"raft-{host.id}-caller", process, partial(run, begin()))

    def _call(self, node: Raft, request: Request, command: bytes) -> bytes:
        """Make one attempt. Return the command if a retry may repeat it, and else b""."""
        has_id = self._oracle.is_exactly_once and request.host.program.has_sessions
        operation_id = command.removeprefix(LIBRARY_PREFIX).split()[0].decode() if has_id else ""
        try:
            future = node._call(command, node._deadline(request.stream.timeout), operation_id)
            result = future.result(0.0)
        except NotAppliedError as error:
            request.outcome, request.error = REFUSED, error
            if command not in self._oracle.commands.unknown:  # from an earlier attempt
                self._oracle.refused(command)
        except (OutcomeUnknownError, TimeoutError) as error:
            request.outcome, request.error = UNKNOWN, error
            self._oracle.commands.unknown[command] = None
        else:
            request.outcome = SUCCEEDED
            self._oracle.acknowledged(command, future.index(), result)
        return command if has_id and command in self._oracle.commands.unknown else b""

    def _query(self, node: Raft, request: Request) -> None:
        floor = self._oracle.begin_read()
        try:
            state = node.query(b"last cost=%.4f" % request.stream.cost, request.stream.timeout)
        except (RaftError, TimeoutError) as error:
            request.outcome, request.error = REFUSED, error
        else:
            request.outcome = SUCCEEDED
            self._oracle.end_query(request.host.id, state, floor)

    # ---- measuring ----

    def measure(self, *streams: Stream) -> Measurement:
        """Offer the streams for long enough to measure them, and return the measurement."""
        seconds = max(_WINDOW_REQUESTS * len(each.hosts) / each.rate for each in streams)
        meter = Meter(self.cluster, self.hosts)
        outcomes = self.offer(max(seconds, *(each.timeout / 2 for each in streams)), *streams)
        return meter.read(
            [each.latency() for each in outcomes.of(stream).on(host).requests] or [math.inf]
            for stream in streams
            for host in stream.hosts
        )

    def burst(self, seconds: float, calm: Sequence[Stream], peak: Sequence[Stream]) -> Outcomes:
        """Offer `calm`, then `peak` for `seconds`, and then `calm` again. Return the peak's calls.

        Raises `NotRecoveredError` unless the cluster is back to normal two timeouts after the peak.
        Each retry adds a timeout, because it prolongs the peak by that much.
        """
        baseline = self.measure(*calm)
        if baseline.latency == math.inf:
            raise SimulationError(f"requests fail before the burst: {self.cluster.describe()}")
        self._scheduler.note(f"burst begins: {baseline}")
        outcomes = self.offer(seconds, *peak)
        self._scheduler.note(f"burst ends: {outcomes}")
        self.offer(max((_RECOVERY_TIMEOUTS + i.retries) * i.timeout for i in peak), *calm)
        cause = f"a burst ({outcomes})"
        expect_recovery(self.cluster, lambda: self.measure(*calm).regressions(baseline), 0.0, cause)
        return outcomes


# ---- the checks of a burst on a cluster without faults ----


def expect_goodput(outcomes: Outcomes, cost: float, share: float) -> None:
    """Check that the requests which succeed use `share` of the capacity at the end of a burst."""
    if (used := outcomes.goodput() * cost) < share:
        raise SimulationError(f"goodput is {used:.2f} of the capacity, not {share}: {outcomes}")


def expect_known_outcomes(outcomes: Outcomes) -> None:
    """Check that nearly all calls that fail say that they had no effect."""
    unknown, failed = outcomes.count(UNKNOWN), len(outcomes.failures())
    if unknown > math.ceil(_MAX_UNKNOWN_SHARE * failed):
        raise SimulationError(f"{unknown} of {failed} failures have an unknown outcome: {outcomes}")


def expect_no_starvation(outcomes: Outcomes, hosts: Sequence[SimServer]) -> None:
    """Check that each of several equally busy hosts gets its turns once the burst is under way."""
    fair = outcomes.goodput(2 / 3) / len(hosts)
    for host in hosts:
        if (own := outcomes.on(host).goodput(2 / 3)) < _MIN_SHARE_OF_HOST * fair:
            raise SimulationError(f"{host} starves at {own / fair:.2f} of its share: {outcomes}")


def expect_single_copies(copies: Counter[bytes]) -> None:
    """Check that a leader has appended each command about once."""
    if copies.total() > _MAX_COPIES * len(copies):
        raise SimulationError(f"{len(copies)} commands took {copies.total()} log entries")


@contextmanager
def slow_appends(leader: SimServer, seconds: float) -> Iterator[Counter[bytes]]:
    """Let a leader's main thread take `seconds` for each command. Yield the copies it appends."""
    raft_log, copies = leader.node._core.raft_log, Counter()
    append = raft_log.append

    def append_slowly(logs: Sequence[Log]) -> None:
        commands = [each.data for each in logs if each.type is LogType.COMMAND]
        copies.update(filter(_COST.search, commands))
        leader.cluster.scheduler.sleep(seconds * len(commands))
        append(logs)

    raft_log.append = append_slowly
    yield copies
    del raft_log.append


# ---- a cluster for directed tests ----


@contextmanager
def three_servers(
    scheduler: Scheduler,
    *,
    is_exactly_once: bool = False,
    has_batches: bool = False,
    configure: Callable[[Config], None] = lambda _: None,
    program: Program | None = None,
) -> Iterator[Load]:
    """Start a cluster with the default settings, and yield its load. `hosts[0]` leads.

    In the end, all servers must have the same state, which must agree with each outcome.
    """
    cluster = SimCluster(scheduler, configure)
    cluster.oracle.is_exactly_once, cluster.session_lifetime = is_exactly_once, 10_000.0
    cluster.machines = (MarkedBatchingFSM if has_batches else MarkedFSM,) * 2
    cluster.choose_program = lambda _: program or Program()
    hosts = [cluster.add() for _ in range(3)]
    cluster.bootstrap(hosts)
    cluster.revive()
    leader = cluster.wait_for(cluster.leader, 60.0, "a leader")
    hosts.sort(key=lambda each: each is not leader)
    with Load(cluster, hosts) as load:
        for host in hosts:
            load.send(host, 0.0, timeout=10.0)
        load.drain()
        yield load
        load.drain()

    def is_settled() -> bool:
        last = max(each.node.last_index() for each in hosts)
        return all(each.node.applied_index() == last for each in hosts)

    cluster.wait_for(is_settled, 60.0, "equal logs")
    cluster.invariants.check()
    assert cluster.oracle.faults({each.id: each.fsm for each in hosts}) == []
