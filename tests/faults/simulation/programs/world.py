"""Three real nodes in virtual time, and the callers that make up an application's program.

The network has a latency, but nothing fails or stalls, so only the load can make a request fail. A
request carries its cost in its payload. A command takes that long on every server, and a query only
on its own. Unlike `three_servers` in `load.py`, this cluster has no oracle and no simulated disks,
so it is fast enough for hundreds of programs.

    with_sessions = Setup(latency=0.05, is_exactly_once=True)

    def program(world):
        return world.burst(FOLLOWER, [0.01] * 100, timeout=2.0)

    print(run_program(program, with_sessions))
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from itertools import count
from typing import NamedTuple
from unittest.mock import patch

from raft import (
    Config,
    Configuration,
    ExactlyOnce,
    LogType,
    NotAppliedError,
    Raft,
    RaftError,
    RaftState,
    Server,
    ServerSuffrage,
    bootstrap_cluster,
)
from raft.snapshots.inmem import InmemSnapshotStore
from raft.stores.inmem import InmemStore
from raft.testing.invariants import Invariants
from raft.testing.simulation import runtime
from raft.testing.simulation.network import SimNetwork
from raft.testing.simulation.runtime import Scheduler, SimRuntime, SimTask, SimulationError
from raft.testing.simulation.transport import SimTransport

LEADER, FOLLOWER, OTHER_FOLLOWER = PLACES = range(3)  # positions in `World.hosts`

_CLUSTER_ID = "c" * 32
_POLL_INTERVAL = 0.1
_MAX_WAIT = 60.0  # seconds, for an election or for equal logs
_QUIET_SECONDS = 1.0  # longer than any message travels

Send = Callable[[Raft, bytes, float | None], object]
"""Sends one request with a timeout, and waits for its result."""


@contextmanager
def without_pacing() -> Iterator[None]:
    """Let the leaders append every command at once."""
    with patch("raft.engine.overload.admission.CommandAdmission._room", lambda _: 2**30):
        yield


# ---- the ways to send a request ----


def call(node: Raft, command: bytes, timeout: float | None) -> object:
    return node.call(command, timeout)


def query(node: Raft, question: bytes, timeout: float | None) -> object:
    return node.query(question, timeout)


def apply_and_wait(node: Raft, command: bytes, timeout: float | None) -> object:
    """Limit only the wait, so the node does not know the timeout. Works only on the leader."""
    return node.apply(command).result(timeout)


def apply_within(node: Raft, command: bytes, timeout: float | None) -> object:
    """Give the command a deadline. Works only on the leader."""
    return node.apply(command, within=timeout).result()


# ---- requests and their outcomes ----


class Outcome(Enum):
    PENDING = "pending"
    SUCCEEDED = "succeeded"
    REFUSED = "refused"  # with a `NotAppliedError`
    UNKNOWN = "unknown"


@dataclass
class Request:
    payload: bytes
    began: float
    ended: float = math.inf
    outcome: Outcome = Outcome.PENDING
    error: BaseException | None = None

    def finish(self, now: float, error: BaseException | None) -> None:
        self.ended, self.error = now, error
        if error is None:
            self.outcome = Outcome.SUCCEEDED
        elif isinstance(error, NotAppliedError):
            self.outcome = Outcome.REFUSED
        else:
            self.outcome = Outcome.UNKNOWN


@dataclass
class Group:
    """The requests of some callers, in the order of their starts. They are updated as they end."""

    requests: list[Request] = field(default_factory=list)

    @classmethod
    def merge(cls, groups: Iterable[Group]) -> Group:
        """Return the requests that the groups have made so far."""
        requests = (each for group in groups for each in group.requests)
        return cls(sorted(requests, key=lambda each: each.began))

    def __len__(self) -> int:
        return len(self.requests)

    def count(self, outcome: Outcome) -> int:
        return sum(each.outcome is outcome for each in self.requests)

    def successes(self) -> int:
        return self.count(Outcome.SUCCEEDED)

    def failures(self) -> int:
        return len(self) - self.successes()

    def longest(self) -> float:
        """Return the seconds that the longest request took."""
        return max((each.ended - each.began for each in self.requests), default=0.0)

    def __str__(self) -> str:
        errors = Counter(type(each.error).__name__ for each in self.requests if each.error)
        figures = [f"succeeded={self.successes()}/{len(self)}", f"longest={self.longest():.3f}"]
        return " ".join(figures + [f"{name}={n}" for name, n in sorted(errors.items())])


# ---- state machines ----


class _Snapshot(NamedTuple):
    data: bytes

    def persist(self, sink) -> None:
        sink.write(self.data)

    def release(self) -> None:
        pass


class Machine:
    """Records its commands, and takes the virtual time that each payload names."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.commands: list[bytes] = []
        self.slowness = 1.0  # multiplies every cost
        self.snapshot_cost = 0.0
        self._scheduler = scheduler

    def apply(self, log) -> int:
        self._spend(_cost_of(log.data))
        self.commands.append(log.data)
        return len(self.commands)

    def query(self, question: bytes) -> int:
        self._spend(_cost_of(question))
        return len(self.commands)

    def snapshot(self) -> _Snapshot:
        self._spend(self.snapshot_cost)
        return _Snapshot(b"\n".join(self.commands))

    def restore(self, reader) -> None:
        self.commands = reader.read().splitlines()

    def _spend(self, cost: float) -> None:
        if cost and self.slowness:
            self._scheduler.sleep(cost * self.slowness)


class BatchingMachine(Machine):
    """Also takes `batch_cost` seconds for each batch, like a database that flushes."""

    def __init__(self, scheduler: Scheduler, batch_cost: float) -> None:
        super().__init__(scheduler)
        self._batch_cost = batch_cost

    def apply_batch(self, logs) -> list[int | None]:
        self._spend(self._batch_cost)
        return [self.apply(each) if each.type is LogType.COMMAND else None for each in logs]


def _cost_of(payload: bytes) -> float:
    return float(payload.rpartition(b"=")[2])


# ---- the cluster ----


class Setup(NamedTuple):
    """The network and the state machines of a cluster. The nodes have the default settings."""

    latency: float = 0.001  # the mean seconds each way
    jitter: float = 0.5  # a message's delay differs from the mean by at most this share
    batch_cost: float | None = None  # None means that the state machine has no `apply_batch`
    is_exactly_once: bool = True

    def __str__(self) -> str:
        batches = "no batches" if self.batch_cost is None else f"{self.batch_cost:g} s a batch"
        sessions = "with" if self.is_exactly_once else "without"
        return f"{self.latency:g} s each way, {batches}, {sessions} ExactlyOnce"


class Host(NamedTuple):
    process: SimRuntime
    node: Raft
    machine: Machine


class World:
    """A cluster with a leader. Use it on the main task of a simulation.

    The methods that start callers return at once, and `join` waits for the callers. `costs` has the
    seconds of each request, and `place` is a position in `hosts`.
    """

    def __init__(self, scheduler: Scheduler, setup: Setup) -> None:
        self.scheduler, self._setup = scheduler, setup
        self._network = SimNetwork(scheduler, Invariants())
        self._network.delay = self._draw_delay
        self._numbers = count()
        self._requests: list[Request] = []
        self._imports: list[Group] = []
        self._tasks: list[SimTask] = []
        self._stores: dict[str, tuple[InmemStore, InmemSnapshotStore]] = {}
        servers = [Server(f"n{i}", f"n{i}:1", ServerSuffrage.VOTER) for i in PLACES]
        self.hosts = [self._start_host(each, Configuration(servers)) for each in servers]
        self._wait_for(lambda: any(map(_is_leader, self.hosts)), "a leader")
        scheduler.sleep(_QUIET_SECONDS)
        self.hosts.sort(key=_is_leader, reverse=True)

    def _draw_delay(self, _target: str) -> float:
        jitter = self._setup.jitter
        return self._setup.latency * self.scheduler.rng.uniform(1 - jitter, 1 + jitter)

    def _start_host(self, server: Server, configuration: Configuration) -> Host:
        store, snapshots = self._stores[server.id] = InmemStore(), InmemSnapshotStore()
        bootstrap_cluster(Config(server.id), store, store, snapshots, configuration, _CLUSTER_ID)
        return self._start_node(server.id)

    def stop(self, place: int) -> None:
        """Shut a host's node down. Its stores remain."""
        host = self.hosts[place]
        host.process.spawn("stop", lambda: host.node.shutdown().result()).join()

    def start_again(self, place: int) -> None:
        """Start a stopped host with an empty state machine."""
        self.hosts[place] = self._start_node(self.hosts[place].node._core.local_id)

    def _start_node(self, server_id: str) -> Host:
        process, config = SimRuntime(self.scheduler, server_id), Config(server_id)
        store, snapshots = self._stores[server_id]
        if self._setup.batch_cost is None:
            machine = Machine(self.scheduler)
        else:
            machine = BatchingMachine(self.scheduler, self._setup.batch_cost)
        fsm = ExactlyOnce(machine) if self._setup.is_exactly_once else machine
        nodes = []

        def start() -> None:
            transport = SimTransport(self._network, process, f"{server_id}:1")
            nodes.append(Raft(config, fsm, store, store, snapshots, transport, runtime=process))

        process.spawn("start", start).join()
        return Host(process, nodes[0], machine)

    def _wait_for(self, condition: Callable[[], bool], what: str) -> None:
        deadline = self.scheduler.now + _MAX_WAIT
        while not condition():
            if self.scheduler.now > deadline:
                nodes = [each.node for each in self.hosts]
                raise SimulationError(f"waited {_MAX_WAIT:g} s for {what}: {nodes}")
            self.scheduler.sleep(_POLL_INTERVAL)

    # ---- callers ----

    def spawn(self, place: int, work: Callable[[Raft], object]) -> None:
        """Call `work` with a host's node, on a new thread of that host."""
        host = self.hosts[place]
        self._tasks.append(host.process.spawn("caller", partial(work, host.node)))

    def join(self) -> None:
        """Wait until all callers have returned."""
        while self._tasks:
            self._tasks.pop().join()

    def burst(
        self, place: int, costs: Iterable[float], timeout: float | None, send: Send = call
    ) -> Group:
        """Start all requests at once, each on its own thread."""
        group = Group()
        for cost in costs:
            self.spawn(place, partial(self._request, group, cost, timeout, send))
        return group

    def pool(
        self,
        place: int,
        threads: int,
        costs: Iterable[float],
        timeout: float | None,
        send: Send = call,
        *,
        seconds: float = math.inf,
    ) -> Group:
        """Let each thread send one request after another, until `costs` or `seconds` run out."""
        group, remaining, end = Group(), iter(costs), self.scheduler.now + seconds

        def work(node: Raft) -> None:
            for cost in remaining:
                if self.scheduler.now >= end:
                    return
                if self._request(group, cost, timeout, send, node).error is not None:
                    self.scheduler.sleep(0.01)  # or an immediate refusal would stop the clock

        for _ in range(threads):
            self.spawn(place, work)
        return group

    def stream(
        self,
        place: int,
        arrivals: Iterable[float],
        costs: Iterable[float],
        timeout: float | None,
        send: Send = call,
    ) -> Group:
        """Start a request at each of `arrivals`, in seconds from now, even if others still wait."""
        group, began = Group(), self.scheduler.now

        def start_callers(_node: Raft) -> None:
            for offset, cost in zip(arrivals, costs, strict=False):
                self.scheduler.sleep(began + offset - self.scheduler.now)
                self.spawn(place, partial(self._request, group, cost, timeout, send))

        self.spawn(place, start_callers)
        return group

    def import_rows(self, costs: Iterable[float], enqueue_timeout: float | None = None) -> Group:
        """Send all commands with `apply` from one thread of the leader, and then wait for them."""
        group = Group()
        self._imports.append(group)

        def work(node: Raft) -> None:
            sent = []
            for cost in costs:
                request = self._begin(group, cost)
                sent.append((request, node.apply(request.payload, enqueue_timeout)))
            for request, future in sent:
                error = future.exception()
                request.finish(self.scheduler.now, error)

        self.spawn(LEADER, work)
        return group

    def _begin(self, group: Group, cost: float, kind: bytes = b"command") -> Request:
        request = Request(b"%b %d cost=%r" % (kind, next(self._numbers), cost), self.scheduler.now)
        group.requests.append(request)
        if kind == b"command":
            self._requests.append(request)
        return request

    def _request(
        self, group: Group, cost: float, timeout: float | None, send: Send, node: Raft
    ) -> Request:
        request = self._begin(group, cost, b"query" if send is query else b"command")
        try:
            send(node, request.payload, timeout)
        except (RaftError, TimeoutError) as error:
            request.finish(self.scheduler.now, error)
        else:
            request.finish(self.scheduler.now, None)
        return request

    # ---- the final check ----

    def check(self) -> None:
        """Let the running nodes apply their logs, and compare their states with the outcomes."""
        hosts = [each for each in self.hosts if each.node.state() is not RaftState.SHUTDOWN]
        for host in hosts:
            host.machine.slowness = 0.0

        def is_settled() -> bool:
            last = max(each.node.last_index() for each in hosts)
            return all(each.node.applied_index() == last for each in hosts)

        # A command whose caller has gone may still be on its way, or wait behind the log's backlog.
        self._wait_for(is_settled, "equal logs")
        self.scheduler.sleep(_QUIET_SECONDS)
        self._wait_for(is_settled, "equal logs")
        commands = hosts[0].machine.commands
        if any(each.machine.commands != commands for each in hosts):
            raise SimulationError("the servers have applied different commands")
        self._check_outcomes(commands)

    def _check_outcomes(self, commands: Sequence[bytes]) -> None:
        if repeated := [payload for payload, n in Counter(commands).items() if n > 1]:
            raise SimulationError(f"commands were applied twice: {repeated}")
        positions = {payload: position for position, payload in enumerate(commands)}
        for request in self._requests:
            is_applied = request.payload in positions
            if request.outcome is Outcome.REFUSED and is_applied:
                raise SimulationError(f"{request.payload} was applied despite {request.error!r}")
            if request.outcome is Outcome.SUCCEEDED and not is_applied:
                raise SimulationError(f"{request.payload} succeeded, but was not applied")
        for rows in self._imports:
            order = [positions[each.payload] for each in rows.requests if each.payload in positions]
            if order != sorted(order):
                raise SimulationError("the rows of an import were applied out of order")


def _is_leader(host: Host) -> bool:
    return host.node.state() is RaftState.LEADER


def random_arrivals(rate: float, seconds: float, seed: float) -> list[float]:
    """Return the times of independent requests that arrive at a mean of `rate` a second."""
    rng, arrivals, offset = random.Random(seed), [], 0.0
    while (offset := offset + rng.expovariate(rate)) < seconds:
        arrivals.append(offset)
    return arrivals


def run_program[Result](program: Callable[[World], Result], setup: Setup, seed: int = 1) -> Result:
    """Run `program` in a new world, wait for its callers, and return its result.

    Raises `SimulationError` if the servers' states contradict a caller's outcome, if a command was
    applied twice, or if an import lost its order.
    """
    scheduler, results = Scheduler(seed), []

    def main() -> None:
        world = World(scheduler, setup)
        results.append(program(world))
        world.join()
        world.check()

    with patch.object(runtime, "_STALL_PROBABILITY", 0.0):
        scheduler.run(main)
    return results[0]
