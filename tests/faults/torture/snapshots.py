"""The clients, the nemesis and the checks of `make faults NAME=torture ARGS=--snapshots`."""

import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, Protocol

from raft import RaftClient
from raft.ipc.connection import _CATCH_UP_TIMEOUT
from tests.faults.torture.clients import KINDS, SETTLE_SECONDS, Client, History
from tests.faults.torture.member import ANSWER_SECONDS, SECRET
from tests.faults.torture.nemesis import Nemesis, between
from tests.faults.torture.servers import ServerProcess, SocketLine, World
from tests.faults.torture.slow_registers import SNAPSHOT_SECONDS, SlowRegisters, snapshot_spans

THINK_SECONDS = 0.02  # the longest pause before a request
JOINT_SNAPSHOTS = 5
LAG_CHANCE = 0.5
LAG_SECONDS = 0.06  # well below the election timeout
REQUIRED_ANSWERS = ("write", "read", "stale-read")  # each must occur during a snapshot


class Actor(Protocol):
    """A thread of the workload."""

    wrong: list[str]

    def run(self, ended: threading.Event) -> None:
        """Use the cluster until `ended` is set, and append each violation to `wrong`."""


class Answer(NamedTuple):
    """An answered request, with times from `time.monotonic_ns`."""

    kind: str
    called: int
    returned: int


class OwnWrite(NamedTuple):
    """An acknowledged write, and the line's `epoch` from before it was sent."""

    key: str
    value: str
    epoch: object


def connect(world: World, home: ServerProcess, *, is_tcp: bool) -> RaftClient:
    """Return a client of a server's socket, or of all TCP addresses with that server's first."""
    if not is_tcp:
        return RaftClient(home.address)
    servers = sorted(world.servers.values(), key=lambda each: each is not home)
    return RaftClient([each.tcp_address for each in servers], secret=SECRET)


class DataclassLine(SocketLine):
    """One thread's `RaftClient`, which calls the methods of `SlowRegisters`."""

    def __init__(self, world: World, home: ServerProcess, *, is_tcp: bool) -> None:
        self.home, self.is_tcp = home, is_tcp
        self.answers: list[Answer] = []
        self.last_write: OwnWrite | None = None
        self._client = connect(world, home, is_tcp=is_tcp)

    def epoch(self) -> object:
        """Return a value that changes when another process may serve this client."""
        return self._client._connection if self.is_tcp else self.home.starts

    def _do(self, order: dict[str, Any]) -> Any:
        kind, *arguments = order.values()
        registers = SlowRegisters.connect(
            self._client, timeout=ANSWER_SECONDS, is_consistent=kind != "stale-read"
        )
        method = {"read": "get", "stale-read": "has_had"}.get(kind, kind)
        epoch, called = self.epoch(), time.monotonic_ns()
        result = getattr(registers, method)(*arguments)
        self.answers.append(Answer(kind, called, time.monotonic_ns()))
        if kind in ("write", "cas") and result:
            self.last_write = OwnWrite(order["key"], order["value"], epoch)
        return result


class SessionClient(Client):
    """Stays on one line, and looks for its last write with a stale query after each operation."""

    def __init__(self, world: World, history: History, seed: int, line: DataclassLine) -> None:
        super().__init__(world, history, seed, THINK_SECONDS)
        self._line = line
        self._exempt: OwnWrite | None = None
        self.wrong: list[str] = []

    def run(self, ended: threading.Event) -> None:
        """Send operations until the end."""
        while not ended.wait(self._chance.random() * self._pause):
            self._send(self._draw(self._chance.choice(KINDS)))
            if self._line.last_write is not None:
                self._look_for(self._line.last_write)
        self._line.hang_up()

    def _route(self) -> tuple[ServerProcess, SocketLine]:
        return self._line.home, self._line

    def _look_for(self, write: OwnWrite) -> None:
        line, called = self._line, time.monotonic()
        answer = line.ask({"do": "stale-read", "key": write.key, "value": write.value})
        # A restarted node may lag. A TCP client that has moved first waits for a leader, so it may
        # miss its write only if a query has taken as long as that wait.
        may_be_leaderless = time.monotonic() - called >= _CATCH_UP_TIMEOUT
        if line.epoch() != write.epoch and (may_be_leaderless or not line.is_tcp):
            self._exempt = write
        if "ok" not in answer:
            return
        is_exempt = write is self._exempt
        self._history.note("stale-reads-exempt" if is_exempt else "stale-reads-checked", None)
        if not answer["ok"] and not is_exempt:
            self.wrong.append(
                f"a stale query of a {'TCP' if line.is_tcp else 'socket'} client of {line.home}"
                f" missed its own write of {write.value} to {write.key}"
            )
            line.home.note(self.wrong[-1])


class Workload:
    """Runs two socket clients and one TCP client for each server, until `end`."""

    def __init__(self, world: World, history: History, seed: int) -> None:
        self._world, self._history = world, history
        self._lines = [
            DataclassLine(world, server, is_tcp=is_tcp)
            for server in world.servers.values()
            for is_tcp in (False, False, True)
        ]
        self._actors: list[Actor] = [
            SessionClient(world, history, number, line)
            for number, line in enumerate(self._lines, seed * 1000)
        ]
        self._ended = threading.Event()
        self._pool = ThreadPoolExecutor(len(self._actors))
        self._runs = [self._pool.submit(actor.run, self._ended) for actor in self._actors]

    def wait_for_peer_answers(self) -> None:
        """Raise unless each kind of request is answered during a snapshot, now or soon."""
        self._world.wait_for(
            "answers during a snapshot",
            lambda: all(map(self._peer_answers().get, REQUIRED_ANSWERS)),
            SETTLE_SECONDS,
        )

    def _peer_answers(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        for line in self._lines:
            if not line.is_tcp:  # a TCP client may have moved to an idle node
                counts += count_within(line.answers.copy(), snapshot_spans(line.home.log()))
        return counts

    def end(self) -> None:
        """Join the actors, and raise if one has crashed."""
        self._ended.set()
        self._pool.shutdown()
        for run in self._runs:
            run.result()

    def figures(self) -> str:
        """Return how much was checked."""
        outcomes = self._history.outcomes
        figures = {name: outcomes[name] for name in ("stale-reads-checked", "stale-reads-exempt")}
        for kind, count in sorted(self._peer_answers().items()):
            figures[f"{kind}-in-snapshot"] = count
        return " ".join(f"{name}={count}" for name, count in figures.items())

    def violations(self) -> list[str]:
        """Return what the actors have found."""
        return [text for actor in self._actors for text in actor.wrong]


def count_within(answers: list[Answer], spans: list[range]) -> Counter[str]:
    """Count, by kind, the requests that were both sent and answered within one span."""
    return Counter(
        answer.kind
        for answer in answers
        if any(answer.called in span and answer.returned in span for span in spans)
    )


class SnapshotNemesis(Nemesis):
    """Kills and restarts servers, transfers leadership, and lets followers lag."""

    def _faults(self) -> tuple[tuple[int, Callable[[], None]], ...]:
        return (
            (1, self.kill_one),
            (1, self.kill_leader),
            (1, self.restart),
            (1, self.transfer),
            (1, self.leave_only_a_stale_peer),
        )

    def run(self, until: float) -> None:
        """Overrun the time if necessary, so that even a short round has every fault."""
        super().run(until)
        while self.counts.total() < len(self._deck):
            self._strike()
            self._wait(self._longest)
            self.repair()

    def restart(self) -> None:
        """Stop any server cleanly, and start it again."""
        server = self._one()
        server.stop()
        server.start()

    def leave_only_a_stale_peer(self) -> None:
        """Cut a follower off from the leader, and make all other servers busy at the same time."""
        self.repair()
        world = self._world
        leader = world.wait_for("a leader", world.leader, SETTLE_SECONDS)
        stale, *others = [each for each in world.servers.values() if each is not leader]
        world.links.close(between([leader.id], [stale.id]))
        with ThreadPoolExecutor() as pool:
            for _ in range(JOINT_SNAPSHOTS):
                self._pause.wait(SNAPSHOT_SECONDS / 2)  # for writes that the follower misses
                list(pool.map(lambda each: each.ask({"do": "snapshot"}), [leader, *others]))
        world.links.heal()

    def _wait(self, longest: float) -> None:
        """Let a follower lag meanwhile, so that it would answer wrongly without a read barrier."""
        leader, follower = self._leader(), self._follower()
        if leader is not follower and self._chance.random() < LAG_CHANCE:
            self._world.links.slow([(leader.id, follower.id)], LAG_SECONDS)
        super()._wait(longest)
        self._world.links.heal()
