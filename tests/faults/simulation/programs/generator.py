"""Random programs that work without any pacing, and must therefore also work with it.

A program first runs without pacing and without timeouts, which measures its longest call. It then
runs as usual, with timeouts of 1.5 times that call, and no request may fail. All requests are drawn
in advance, so both runs offer the same ones. The runs have different schedules and network delays.
If a request fails, more unpaced runs check that the first was not just lucky.
"""

import random
from collections.abc import Sequence
from enum import Enum
from functools import partial
from typing import NamedTuple

from tests.faults.simulation.programs.world import (
    LEADER,
    PLACES,
    Group,
    Send,
    Setup,
    World,
    apply_and_wait,
    apply_within,
    call,
    query,
    random_arrivals,
    run_program,
    without_pacing,
)

TIMEOUT_FACTOR = 1.5

_SCHEDULES = 4  # unpaced runs that measure the longest call, before a program counts as failed
_LATENCIES = (0.001, 0.001, 0.001, 0.01, 0.05, 0.12)
_JITTER = 0.1  # small, so that the delays alone cannot make a call 1.5 times as long
_BATCH_COSTS = (None, None, None, 0.0, 0.01, 0.1)
_IDLE_SECONDS = (0.0, 0.0, 0.3, 3.0)
_QUICK = 0.0005  # the seconds of a quick command
_PLACE_NAMES = ("the leader", "follower 1", "follower 2")


class Shape(Enum):
    BURST = "burst"
    POOL = "pool"
    STREAM = "stream"
    IMPORT = "import"


class Callers(NamedTuple):
    """Requests of one kind, on one host."""

    shape: Shape
    place: int
    costs: Sequence[float]
    send: Send = call
    threads: int = 0  # of a pool
    arrivals: Sequence[float] = ()  # of a stream

    def start(self, world: World, timeout: float | None) -> Group:
        match self.shape:
            case Shape.BURST:
                return world.burst(self.place, self.costs, timeout, self.send)
            case Shape.POOL:
                return world.pool(self.place, self.threads, self.costs, timeout, self.send)
            case Shape.STREAM:
                return world.stream(self.place, self.arrivals, self.costs, timeout, self.send)
            case Shape.IMPORT:
                return world.import_rows(self.costs)

    def __str__(self) -> str:
        method = "apply" if self.shape is Shape.IMPORT else self.send.__name__
        text = f"{self.shape.value} on {_PLACE_NAMES[self.place]}, {len(self.costs)} x {method}"
        if self.threads:
            text += f" from {self.threads} threads"
        if self.arrivals:
            text += f" from {self.arrivals[0]:.1f} to {self.arrivals[-1]:.1f} s"
        least, most = min(self.costs), max(self.costs)
        if least == most:
            return f"{text}, {most:g} s each"
        return f"{text}, {least:g} to {most:g} s each and {sum(self.costs):.2f} s in all"


class Phase(NamedTuple):
    """Callers that start together, once the previous phase has ended and the cluster has idled."""

    idle_seconds: float
    callers: Sequence[Callers]


class Program(NamedTuple):
    setup: Setup
    phases: Sequence[Phase]

    def callers(self) -> list[Callers]:
        return [each for phase in self.phases for each in phase.callers]

    def play(self, world: World, timeout: float | None) -> list[Group]:
        """Run the phases, and return a group for each of `callers()`."""
        groups = []
        for phase in self.phases:
            world.scheduler.sleep(phase.idle_seconds)
            groups += [each.start(world, timeout) for each in phase.callers]
            world.join()
        return groups

    def longest_call(self, groups: Sequence[Group]) -> float:
        """Return the seconds of a run's longest request. Imports have no timeout to measure."""
        pairs = zip(self.callers(), groups, strict=True)
        return max(group.longest() for each, group in pairs if each.shape is not Shape.IMPORT)


class Trial(NamedTuple):
    """The results of a program's two runs, with a group for each of `program.callers()`."""

    program: Program
    timeout: float
    unpaced: Sequence[Group]
    paced: Sequence[Group]

    def failures(self) -> int:
        return sum(each.failures() for each in (*self.unpaced, *self.paced))

    def __str__(self) -> str:
        lines = [f"{self.program.setup}, timeouts of {self.timeout:.3f} s"]
        results = zip(self.unpaced, self.paced, strict=True)
        for number, phase in enumerate(self.program.phases, 1):
            lines.append(f"  phase {number}, after {phase.idle_seconds:g} s of idling:")
            for callers in phase.callers:
                unpaced, paced = next(results)
                lines += [f"    {callers}", f"      unpaced: {unpaced}", f"      paced:   {paced}"]
        return "\n".join(lines)


def run_trial(seed: int, *, uses_within: bool = False) -> Trial:
    """Run a seed's program without pacing, and then with pacing and timeouts."""
    program = draw_program(seed, uses_within=uses_within)
    schedules = range(seed * _SCHEDULES, (seed + 1) * _SCHEDULES)

    def run_unpaced(schedule: int) -> list[Group]:
        with without_pacing():
            return run_program(partial(program.play, timeout=None), program.setup, schedule)

    def run_paced(unpaced: Sequence[Group]) -> Trial:
        timeout = TIMEOUT_FACTOR * program.longest_call(unpaced)
        paced = run_program(partial(program.play, timeout=timeout), program.setup, schedules[-1])
        return Trial(program, timeout, unpaced, paced)

    trial = run_paced(run_unpaced(schedules[0]))
    if not trial.failures() or any(each.failures() for each in trial.unpaced):
        return trial
    # Even without pacing, a call that just misses a batch or a pool's round waits for the next one.
    # In about one program of 150, that alone exceeds the bound, so measure more schedules.
    return run_paced(max(map(run_unpaced, schedules), key=program.longest_call))


# ---- drawing a program ----


def draw_program(seed: int, *, uses_within: bool = False) -> Program:
    """Return a seed's program. With `uses_within`, `apply_within` replaces the leader's calls."""
    rng = random.Random(seed)
    setup = Setup(rng.choice(_LATENCIES), _JITTER, rng.choice(_BATCH_COSTS), rng.random() < 0.5)
    phases = []
    # Most programs have one theme, because the slowest theme loosens the timeout for the others.
    themes = (_draw_mixture, _draw_slow_then_quick, _draw_quick_beside_slow)
    for draw in rng.choices(themes, weights=(3, 1, 1), k=rng.choice((1, 1, 1, 2))):
        phases += draw(rng)
    if uses_within:
        phases = [each._replace(callers=list(map(_use_within, each.callers))) for each in phases]
    return Program(setup, phases)


def _use_within(callers: Callers) -> Callers:
    is_call_on_leader = callers.place == LEADER and callers.send is call
    return callers._replace(send=apply_within) if is_call_on_leader else callers


def _draw_slow_then_quick(rng: random.Random) -> list[Phase]:
    """Draw one slow request, which misleads any estimate of the cost, and then many quick ones."""
    send = rng.choice((call, call, call, query))
    place = rng.choice(PLACES)
    slow = Callers(Shape.BURST, place, [rng.choice((0.3, 1.0, 3.0))], send)
    if send is call:
        place = rng.choice(PLACES)  # every host has applied the slow command
    quick = Callers(Shape.BURST, place, [_QUICK] * rng.randint(50, 200), send)
    return [Phase(rng.choice(_IDLE_SECONDS), [each]) for each in (slow, quick)]


def _draw_quick_beside_slow(rng: random.Random) -> list[Phase]:
    """Draw a few threads with slow commands or queries, and a burst of quick calls amid them."""
    place, threads = rng.choice(PLACES), rng.randint(1, 4)
    send = rng.choice((call, query))
    costs = [rng.choice((0.1, 0.3, 1.0))] * (threads * rng.randint(4, 8))
    slow = Callers(Shape.POOL, place, costs, send, threads=threads)
    if send is call:
        place = rng.choice(PLACES)
    steady = Callers(Shape.POOL, place, [_QUICK] * 8, threads=1)
    start, count = rng.uniform(0.3, 0.7) * sum(costs), rng.randint(30, 150)
    burst = Callers(Shape.STREAM, place, [_QUICK] * count, arrivals=[start] * count)
    return [Phase(rng.choice(_IDLE_SECONDS), [slow, steady, burst])]


def _draw_mixture(rng: random.Random) -> list[Phase]:
    """Draw two to four groups of callers, and sometimes an import or slow queries beside them."""
    draws = rng.choices((_draw_burst, _draw_pool, _draw_stream), k=rng.randint(2, 4))
    draws += [each for each in (_draw_import, _draw_queries) if rng.random() < 0.2]
    callers = [draw(random.Random(rng.random())) for draw in draws]
    phases = [Phase(rng.choice(_IDLE_SECONDS), callers)]
    if rng.random() < 0.5:  # earlier traffic, whose cost may be very different
        costs = [rng.choice((0.0, 0.02, 0.1))] * 10
        phases.insert(0, Phase(0.0, [Callers(Shape.POOL, rng.choice(PLACES), costs, threads=1)]))
    return phases


def _draw_burst(rng: random.Random) -> Callers:
    place, send = _draw_sender(rng)
    return Callers(Shape.BURST, place, _draw_costs(rng, rng.choice((5, 20, 50, 120))), send)


def _draw_pool(rng: random.Random) -> Callers:
    place, send = _draw_sender(rng)
    threads = rng.choice((1, 4, 12, 32))
    costs = _draw_costs(rng, threads * rng.randint(2, 4) + 10)
    return Callers(Shape.POOL, place, costs, send, threads=threads)


def _draw_stream(rng: random.Random) -> Callers:
    place, send = _draw_sender(rng)
    rate = rng.choice((5.0, 20.0, 100.0))
    arrivals = [0.0, *random_arrivals(rate, rng.randint(10, 50) / rate, rng.random())]
    return Callers(Shape.STREAM, place, _draw_costs(rng, len(arrivals)), send, arrivals=arrivals)


def _draw_import(rng: random.Random) -> Callers:
    rows = rng.choice((50, 200, 200, 1200))  # the most exceed the queue of `apply`
    mean = rng.choice((0.0, 0.5, 3.0)) / rows
    return Callers(Shape.IMPORT, LEADER, [mean] * rows)


def _draw_queries(rng: random.Random) -> Callers:
    threads = rng.randint(1, 3)
    costs = [rng.choice((0.05, 0.3, 1.0))] * (threads * rng.randint(1, 4))
    return Callers(Shape.POOL, rng.choice(PLACES), costs, query, threads=threads)


def _draw_sender(rng: random.Random) -> tuple[int, Send]:
    place = rng.choice(PLACES)
    return place, rng.choice((call, apply_and_wait)) if place == LEADER else call


def _draw_costs(rng: random.Random, count: int) -> list[float]:
    """Draw costs that are all equal, that vary around a mean, or of which a few are very high."""
    mean = rng.choice((_QUICK, 0.005, 0.02, 0.1))
    match rng.choice(("equal", "equal", "varied", "few slow")):
        case "equal":
            return [mean] * count
        case "varied":
            return [round(rng.expovariate(1 / mean), 4) for _ in range(count)]
        case _:
            return [10 * mean if rng.random() < 0.05 else _QUICK for _ in range(count)]
