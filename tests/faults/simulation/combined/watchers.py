"""Callers of `Watch`, which check that it never goes back in time and never stops silently."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from raft.errors import NotAppliedError, ResultTimeoutError, ShutdownNotAppliedError
from raft.futures import Future
from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import unpack_state
from raft.testing.simulation.oracle import ReadFloor
from raft.testing.simulation.runtime import SimRuntime, SimulationError
from raft.watching.poller import Source
from raft.watching.watch import Watch

TICK = 0.25  # seconds
_MAX_SILENCE = 10.0 + 2 * TICK  # a call that waits must then return or raise
_MAX_AGES = 0.5, 3.0, 3.0, 10.0, 10.0, math.inf
_QUERY_TIMEOUT = 3.0


class Watcher:
    """Iterates over a watch of the newest command in one task, and calls `get` in another."""

    def __init__(
        self,
        cluster: SimCluster,
        process: SimRuntime,
        watch: Watch[bytes],
        is_up: Callable[[], bool],
    ) -> None:
        self._scheduler, self._oracle = cluster.scheduler, cluster.oracle
        self._process, self._watch, self._is_up = process, watch, is_up
        self.results = self.timeouts = 0
        self.seen = {"step": ReadFloor(), "get": ReadFloor()}  # the latest result of each task
        self._silence: dict[str, float] = {}  # how long each waiting task has lacked a write
        self._floors = [(-math.inf, ReadFloor())]  # with the time of the process's own clock
        for task in self._iterate, self._get, self._check_silence:
            process.spawn(f"watcher-{process.name}{task.__name__}", task)

    def _sleep(self, seconds: float) -> None:
        self._process.event().wait(seconds)

    def _iterate(self) -> None:
        rng = self._scheduler.rng
        while self._is_up():
            step = partial(next, iter(self._watch))
            while self._call("step", step, self._oracle.begin_read()) and rng.randrange(20):
                self._sleep(rng.choice((0, 0, 0, 1)) * rng.random())
            wait = partial(self._watch.wait_for, lambda _: False, rng.choice((0, 1)))
            self._call("step", wait, self._oracle.begin_read())

    def _get(self) -> None:
        while self._is_up():
            now, max_age = self._process.elapsed(), self._scheduler.rng.choice(_MAX_AGES)
            floor = next(each for at, each in reversed(self._floors) if at <= now - max_age)
            self._call("get", partial(self._watch.get, max_age), floor)
            self._sleep(2 * TICK * self._scheduler.rng.random())

    def _call(self, task: str, read: Callable[[], bytes], floor: ReadFloor) -> bool:
        """Check a result against `floor` and earlier results. Return False if the watch raises."""
        earlier, self._silence[task] = list(self.seen.values()), 0.0
        try:
            state = read()
        except ResultTimeoutError:
            self.timeouts += self.results > 0  # a spare server has nothing but timeouts
            return False
        except ShutdownNotAppliedError:
            self._sleep(TICK)
            return False
        finally:
            del self._silence[task]
        mark, logs = unpack_state(state)
        restore = self._oracle._restore_indexes[mark]
        found = self.seen[task] = ReadFloor(max(restore, logs[-1].index if logs else 0), restore)
        for bound in earlier:
            self._check_bound(found, bound, f"{task} went back in time")
        self._check_bound(found, floor, f"{task} is stale")
        self._oracle.end_query(self._process.name, state, floor)  # all later reads must have it
        self.results += 1
        return True

    def _check_bound(self, found: ReadFloor, bound: ReadFloor, problem: str) -> None:
        if found.version < bound.version or found.restore < bound.restore:
            text = f"oracle: a watch's {problem} at {self._process.name}: {found} after {bound}"
            self._scheduler.stop(InvariantViolation(text))

    def _check_silence(self) -> None:
        """Count ticks instead of reading the clock, because a paused process cannot raise."""
        while True:
            floor = self._oracle.begin_read()
            self._floors.append((self._process.elapsed(), floor))
            for task in self._silence:
                seen = self.seen[task]
                if seen.version < floor.version:
                    self._silence[task] += TICK
                if self._silence[task] > _MAX_SILENCE:
                    text = f"a watch's {task} has stopped silently at {self._process.name}: {seen}"
                    self._scheduler.stop(SimulationError(text))
            self._sleep(TICK)


class RoamingClient:
    """Stands for a `RaftClient`, whose watches outlive a node. It also moves without a reason."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self._scheduler = cluster, cluster.scheduler
        self._process = process = SimRuntime(cluster.scheduler, "client")
        self._server: SimServer | None = None
        watch = Watch(Source(self._start_poll, process, lambda: None, lambda: None), b"last")
        self.watcher = Watcher(cluster, process, watch, lambda: True)

    def _start_poll(self, poll: bytes, future: Future[Any]) -> None:
        self._process.spawn("client-poll", partial(self._ask, poll, future))

    def _ask(self, poll: bytes, future: Future[Any]) -> None:
        if self._server is None or not self._scheduler.pick(10):
            self._server = self._scheduler.rng.choice(list(self._cluster.servers.values()))
        _, answer = self._server.call(lambda node: node.query(poll, _QUERY_TIMEOUT), _QUERY_TIMEOUT)
        if isinstance(answer, list):
            future.respond(answer)
        elif future.fail(answer or NotAppliedError("the connection is lost")):
            self._server = None
