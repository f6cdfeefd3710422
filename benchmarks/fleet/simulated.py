"""Three voters and any number of non-voters in the simulator, where counts do not vary.

A message takes 0.2 ms, and disks and processors take no time. So requests share fewer rounds than
on a real leader. The snapshots that one server sends share a link of 1 Gbit/s.
"""

import statistics
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from raft import FSM, Config, Configuration, Log, Raft, Server, SnapshotReader
from raft.sessions import ExactlyOnce
from raft.snapshots.inmem import InmemSnapshotStore
from raft.stores.inmem import InmemStore
from raft.testing.invariants import Invariants
from raft.testing.simulation.network import SimNetwork
from raft.testing.simulation.runtime import Scheduler, SimRuntime
from raft.testing.simulation.transport import SimTransport

VOTERS = ("n1", "n2", "n3")
LINK_DELAY = 0.0002  # seconds
# The simulator sends a snapshot in chunks of 512 bytes. Each stands for 250 kB here, so a state of
# 40 chunks takes as long as one of 10 MB.
_STATE_BYTES = 40 * 512
_CHUNK_SECONDS = 250_000 / 125e6
_POLL_INTERVAL = 0.01


class Total:
    """Counts its commands. Its snapshot is padded to `_STATE_BYTES`."""

    total = 0

    def apply(self, log: Log) -> int:
        self.total += 1
        return self.total

    def query(self, question: bytes) -> int:
        return self.total

    def snapshot(self) -> bytes:
        return (b"%d" % self.total).ljust(_STATE_BYTES)

    def restore(self, reader: SnapshotReader) -> None:
        self.total = int(reader.read())


class _CalmScheduler(Scheduler):
    def pause(self) -> None:
        """Let a task run until it blocks, unless it must be ended."""
        if self._is_over:
            super().pause()


class _CountingNetwork(SimNetwork):
    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__(scheduler, Invariants())
        self.sent = Counter[tuple[str, str]]()  # requests and responses, by sender and receiver

    def delay(self, target: str) -> float:
        return LINK_DELAY

    def is_lost(self, source: str, target: str, *, large: bool = False) -> bool:
        self.sent[source, target] += 1
        return super().is_lost(source, target, large=large)


class _SharedLinkTransport(SimTransport):
    _free_at = 0.0

    def _sleep_for_chunk(self, seconds: float, stream: object) -> None:
        scheduler = self.process.scheduler
        self._free_at = max(self._free_at, scheduler.now) + _CHUNK_SECONDS
        scheduler.sleep(self._free_at - scheduler.now)


class Costs(NamedTuple):
    """The leader's messages a second, and the requests that were answered meanwhile."""

    messages: float
    requests: float  # a second
    mean_latency: float


class Fleet:
    """A cluster whose methods must be called from the story that `run` plays."""

    def __init__(self, make_fsm: Callable[[], FSM] = lambda: ExactlyOnce(Total()), **settings: Any):
        """`settings` are fields of `Config`."""
        self.scheduler = _CalmScheduler(seed=1)
        self.network = _CountingNetwork(self.scheduler)
        self.nodes: dict[str, Raft] = {}
        self.processes: dict[str, SimRuntime] = {}
        self._make_fsm, self._settings = make_fsm, settings
        self._disks: dict[str, tuple[InmemStore, InmemSnapshotStore]] = {}

    def run[T](self, story: Callable[[Fleet], T]) -> T:
        """Start the voters, and return the result of `story`."""
        results: list[T] = []

        def play() -> None:
            for name in VOTERS:
                self.start(name)
            members = Configuration([Server(name, name) for name in VOTERS])
            self.on("n1", lambda node: node.bootstrap_cluster(members).result())
            self.on("n1", lambda node: node.call(b"first"))
            self.scheduler.sleep(1.0)
            results.append(story(self))

        self.scheduler.run(play)
        return results[0]

    @property
    def leader(self) -> str:
        """The leader, as the first voter knows it."""
        return self.nodes["n1"].leader_with_id()[1]

    @property
    def followers(self) -> list[str]:
        """The other voters."""
        return [name for name in VOTERS if name != self.leader]

    @property
    def nonvoters(self) -> list[str]:
        """The servers that `grow` has added."""
        return [name for name in self.nodes if name not in VOTERS]

    def on[T](self, name: str, action: Callable[[Raft], T]) -> T:
        """Call `action` in a server's process, and wait for its result."""
        return self._call(name, partial(action, self.nodes[name]))

    def _call[T](self, name: str, action: Callable[[], T]) -> T:
        results: list[T] = []
        self.processes[name].spawn(f"{name}-caller", lambda: results.append(action())).join()
        return results[0]

    def start(self, name: str, **settings: Any) -> None:
        """Start a server, with the disk that it had before."""
        process = self.processes[name] = SimRuntime(self.scheduler, name)
        store, snapshots = self._disks.setdefault(name, (InmemStore(), InmemSnapshotStore()))
        config = Config(name, **self._settings | settings)
        transport = _SharedLinkTransport(self.network, process, name)
        parts = config, self._make_fsm(), store, store, snapshots, transport
        self.nodes[name] = self._call(name, lambda: Raft(*parts, runtime=process))

    def stop(self, name: str) -> None:
        """Stop a server cleanly."""
        self.on(name, lambda node: node.shutdown(transfer=True).result())

    def grow(self, size: int) -> None:
        """Add non-voters, each of which opens its session, until there are `size` servers."""
        while len(self.nodes) < size:
            self.start(name := f"web-{len(self.nodes):03}")
            self.on(self.leader, lambda node: node.add_nonvoter(name, name).result())
            self.on(name, lambda node: node.call(b"hello"))
        self.scheduler.sleep(0.5)

    def wait_until(self, is_done: Callable[[], object], seconds: float = 60.0) -> None:
        """Raise `TimeoutError` unless `is_done` becomes true within `seconds`."""
        deadline = self.scheduler.now + seconds
        while not is_done():
            if self.scheduler.now > deadline:
                raise TimeoutError(f"the simulated cluster is not done after {seconds} s")
            self.scheduler.sleep(_POLL_INTERVAL)

    def measure(self, seconds: float, method: str = "", rate: float = 0.0) -> Costs:
        """Send `call` or `query` at random times from the non-voters, or else the followers."""
        scheduler, leader, before = self.scheduler, self.leader, self.network.sent.copy()
        senders, end = self.nonvoters or self.followers, scheduler.now + seconds
        latencies: list[float] = []

        def send(name: str) -> None:
            began = scheduler.now
            getattr(self.nodes[name], method)(b"request")
            latencies.append(scheduler.now - began)

        while rate and scheduler.now < end:
            name = scheduler.rng.choice(senders)
            self.processes[name].spawn(f"{name}-caller", partial(send, name))
            scheduler.sleep(scheduler.rng.expovariate(rate))
        scheduler.sleep(max(0.0, end - scheduler.now))
        sent = sum(n for (source, _), n in (self.network.sent - before).items() if source == leader)
        costs = Costs(sent / seconds, len(latencies) / seconds, statistics.fmean(latencies or [0]))
        scheduler.sleep(0.3)
        return costs

    def switch_pause(self, release: str) -> float:
        """Deploy `release`, non-voters first. Return the longest write during the switch."""
        leader, (writer, last_follower) = self.leader, self.followers
        for name in (*self.nonvoters, writer):
            self.stop(name)
            self.start(name, release=release)
        self.wait_until(lambda: all(node.is_ready() for node in self.nodes.values()))
        latencies: list[float] = []

        def write() -> None:
            while not self.is_active(last_follower, release) or self.leader == leader:
                began = self.scheduler.now
                self.nodes[writer].call(b"request", 60.0)
                latencies.append(self.scheduler.now - began)
                self.scheduler.sleep(_POLL_INTERVAL)

        writing = self.processes[writer].spawn(f"{writer}-caller", write)
        self.stop(last_follower)
        self.start(last_follower, release=release)
        writing.join()
        return max(latencies)

    def is_active(self, name: str, release: str) -> bool:
        """Return True if a server applies commands with `release`."""
        stats = self.nodes[name].stats()
        return (stats.get("release"), stats.get("release_state")) == (release, "active")
