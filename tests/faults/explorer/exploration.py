"""Plays a story, interrupts it at one of its messages or disk writes, and checks what is left.

The simulator is deterministic, so a story passes the same points in every run.
"""

import gc
import random
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from raft.messages import AppendEntriesRequest, Request
from raft.testing.simulation.cluster import SimServer
from raft.testing.simulation.runtime import SimRuntime, SimulationError
from tests.faults.explorer.stories import STORIES, Scene, latest_configuration_index
from tests.faults.explorer.world import STEP_SECONDS, World
from tests.faults.simulation.campaign.releases import fewer_heartbeats
from tests.faults.simulation.campaign.scenario import TIMEOUT

COMMAND = "python -m tests.faults.explorer.run"
KINDS = {
    "isolate": "{} is cut off",
    "power": "{} is cut off, and all hosts lose power",
    "last": "all hosts lose power, and the last entry of {} is corrupt",
    "members": "all hosts lose power, and the latest configuration entry of {} is corrupt",
}
_TURN_SECONDS = 6 * TIMEOUT  # that each majority gets to lead
_MAX_GAP = 25  # points between two faults of a pair


class Fault(NamedTuple):
    """One of `KINDS`, which strikes a host at the start of a message or a disk write."""

    point: int
    kind: str
    host: str

    def __str__(self) -> str:
        return f"{self.point}:{self.kind}:{self.host}"


class Case(NamedTuple):
    """One run. Without faults, it only finds the story's points."""

    story: str
    seed: int = 0
    faults: tuple[Fault, ...] = ()

    def command(self) -> str:
        """Return the shell command that repeats the run."""
        faults = "".join(f" --fault {each}" for each in self.faults)
        return f"{COMMAND} {self.story} --seed {self.seed}{faults}"


class Run:
    """The first fault ends the story. A second one strikes while the majorities take turns."""

    def __init__(self, case: Case) -> None:
        self.case, self.world, self.scene = case, World(case.seed), Scene()
        self.points: list[str] = []
        self._due = list(case.faults)
        self._isolated = 0  # the position of the host that the latest fault has struck

    def play(self) -> str:
        """Return a report if the run fails, or else ""."""
        gc.disable()  # finalizers would otherwise run at nondeterministic times
        try:
            with fewer_heartbeats():
                self.world.scheduler.run(self._play)
        except (SimulationError, AssertionError) as error:
            title = f"{self.case.story}: {STORIES[self.case.story].__doc__}"
            events = [f"  {each}" for each in self.world.scheduler.trace.notes]
            ending = [f"FAILED: {error}", f"replay it with: {self.case.command()}"]
            return "\n".join([title, *events, *ending])
        finally:
            gc.enable()
        return ""

    def _play(self) -> None:
        world = self.world
        steps = STORIES[self.case.story](world)
        self.scene = next(steps)
        self._main = world.scheduler.current_task()
        self._observe_points()
        is_interrupted = self._run_until_fault(partial(list, steps))
        if not self.case.faults:
            self._main = None
        elif not is_interrupted:
            raise SimulationError(f"the story has only {len(self.points)} points")
        while self._run_until_fault(self._let_each_majority_lead):
            pass
        world.reconnect()
        world.start(*world.hosts)
        if self.scene.may_stall:
            world.use(2 * _TURN_SECONDS)
        elif not world.use(STEP_SECONDS):
            raise SimulationError(f"no service in the end: {world.cluster.describe()}")

    def _let_each_majority_lead(self) -> None:
        hosts = self.world.hosts
        for turn in range(len(hosts)):
            self.world.isolate(hosts[(self._isolated + turn) % len(hosts)])
            self.world.start(*hosts)
            self.world.use(_TURN_SECONDS)

    def _run_until_fault(self, action: partial[object]) -> bool:
        """Run `action` in a process of its own. Return True if a fault has ended it."""
        scheduler, main = self.world.scheduler, self.world.scheduler.current_task()
        operator = SimRuntime(scheduler, "operator")
        scheduler.add_task("operator", operator, lambda: (action(), scheduler.wake(main, self)))
        scheduler.park(self)
        if not (self._due and len(self.points) >= self._due[0].point):
            return False
        operator.kill()
        self._strike(self._due.pop(0))
        return True

    def _strike(self, fault: Fault) -> None:
        world, host = self.world, self.world.cluster.servers[fault.host]
        self._isolated = world.hosts.index(host)
        world.note(f"FAULT as {self.points[fault.point - 1]}: {KINDS[fault.kind].format(host)}")
        world.cluster.network.links.clear()  # the story may have held entries back
        world.isolate(host)
        if fault.kind != "isolate":
            world.cut_power(*world.hosts)
        if fault.kind == "last":
            world.corrupt(host, max(host.disk.content.logs))
        elif fault.kind == "members":
            world.corrupt(host, latest_configuration_index(host))

    # ---- points ----

    def _observe_points(self) -> None:
        network = self.world.cluster.network
        pack_response = network.pack_response

        def on_response(host: str, target: str, request: Request, *outcome: object) -> object:
            if _matters(request):
                self._pass_point(f"{host} answers {type(request).__name__}")
            return pack_response(host, target, request, *outcome)

        def on_request(request: Request) -> None:
            if _matters(request):
                self._pass_point(f"{request.header.id} sends {type(request).__name__}")

        network.on_request, network.pack_response = on_request, on_response
        for host in self.world.hosts:
            host.disk.commit = partial(self._on_write, host, host.disk.commit)

    def _on_write(self, host: SimServer, commit: partial[None], *arguments: object) -> None:
        self._pass_point(f"{host} writes to its disk")
        commit(*arguments)

    def _pass_point(self, what: str) -> None:
        """Count a point, without blocking. No message or write can end before the fault strikes."""
        if self._main is not None:
            self.points.append(what)
            if self._due and len(self.points) == self._due[0].point:
                self.world.scheduler.wake(self._main, self)


def _matters(request: Request) -> bool:
    """Return False for heartbeats and announcements of commits, which change no disk."""
    return not isinstance(request, AppendEntriesRequest) or bool(request.entries or request.records)


def _targets(run: Run) -> list[tuple[str, str]]:
    targets = [(kind, host.id) for kind in ("isolate", "power") for host in run.world.hosts]
    if (fragile := run.scene.fragile) is not None:
        targets += [("last", fragile.id), ("members", fragile.id)]
    return targets


def single_faults(calm: Run) -> Iterator[Case]:
    """Yield a case for each fault at each point of a run that had no fault."""
    for point in range(1, len(calm.points) + 1):
        for target in _targets(calm):
            yield calm.case._replace(faults=(Fault(point, *target),))


def random_pairs(calm: Run, count: int, rng: random.Random) -> Sequence[Case]:
    """Return cases in which a second fault follows the first within a few points."""
    return [
        case._replace(faults=(first := case.faults[0], _draw_second(calm, first, rng)))
        for case in rng.choices(list(single_faults(calm)), k=count)
    ]


def _draw_second(calm: Run, first: Fault, rng: random.Random) -> Fault:
    return Fault(first.point + rng.randint(1, _MAX_GAP), *rng.choice(_targets(calm)))
