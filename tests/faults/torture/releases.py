"""The nemesis and the checks of `make faults NAME=torture ARGS=--releases`."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

from tests.faults.torture.member import STAMP
from tests.faults.torture.nemesis import HEAL_SECONDS, Nemesis
from tests.faults.torture.servers import ServerProcess, World

FIRST_RELEASE = "r0"
ROLLBACK_CHANCE = 0.4
CRASH_CHANCE = 0.2  # that a server is killed for its restart, and not stopped
FAULT_CHANCE = 0.3  # of a kill or a partition after a step of a rolling deployment
ADVICE = re.compile(r"Run (\S+) once more on one host")
NO_MAJORITY = re.compile(r"Deploy one release on \d+ voters(?:, or release (\S+) on one)?")


class ReleaseNemesis(Nemesis):
    """Deploys and rolls back releases among kills and partitions."""

    def __init__(self, world: World, seed: int, longest: float, longest_peace: float) -> None:
        super().__init__(world, seed, longest, longest_peace)
        self._servers = list(world.servers.values())
        self._deployed = [FIRST_RELEASE]

    def _faults(self) -> tuple[tuple[int, Callable[[], None]], ...]:
        return (
            (8, self.roll_out),
            (3, self.roll_out_partly),
            (2, self.stop_all_and_install),
            (3, self.kill_all_and_install),
            (1, self.pause_leader),
            (1, self.fall_behind),
            (1, self.transfer),
            *((1, fault) for fault in self._interruptions()),
        )

    def _interruptions(self) -> list[Callable[[], None]]:
        kills = [self.kill_one, self.kill_leader, self.kill_all]
        return [*kills, self.halve, self.isolate_leader, self.close_one_way, self.cut_connections]

    def run(self, until: float) -> None:
        """Begin once the first release is open, because until then nothing protects the results."""
        self._wait_until_all_apply()
        super().run(until)

    def repair(self) -> None:
        """Also wait until a release is open, and do what the servers advise meanwhile."""

        def is_serving() -> bool:
            self._restore()
            if (leader := self._world.leader()) and _is_active(leader):
                return True
            self._follow_advice()
            if leader:
                self._end_wait_for_majority(leader)
            return False

        self._world.wait_for("an open release", is_serving, HEAL_SECONDS)

    def end(self) -> None:
        """Finish the latest deployment."""
        for server in self._servers:
            self.repair()
            if server.release != self._deployed[-1]:
                server.stop()
                self._start_with(server, self._deployed[-1])
        self._wait_until_all_apply()

    def _wait_until_all_apply(self) -> None:
        self._world.wait_for(
            "all servers to apply", lambda: all(map(_is_active, self._servers)), HEAL_SECONDS
        )

    def _start(self, server: ServerProcess) -> None:
        if not server.start() and not _advised_release(server):
            self.wrong.append(f"{server} did not start, and gave no advice: {server.tail()}")

    def _follow_advice(self) -> None:
        """If no server applies commands, run the release that any of them names, on any host."""
        if any(
            each.status.get("release") != "standby" for each in self._servers if each.client_port
        ):
            return
        if all(names := [_advised_release(server) for server in self._servers]):
            self.counts["advice_followed"] += 1
            server = self._one()
            server.stop()
            self._start_with(server, self._chance.choice(names))
            self._pause.wait(self._longest)

    def _end_wait_for_majority(self, leader: ServerProcess) -> None:
        """If no release has a majority, take a step on one of the ways that the leader names."""
        if found := NO_MAJORITY.search(leader.ask({"do": "explain"}).get("ok", "")):
            release = self._chance.choice([self._deployed[-1], found[1] or self._deployed[-1]])
            if others := [each for each in self._servers if each.release != release]:
                self.counts["advice_followed"] += 1
                (server := self._chance.choice(others)).stop()
                self._start_with(server, release)

    def _next_release(self) -> str:
        is_rollback = len(self._deployed) > 1 and self._chance.random() < ROLLBACK_CHANCE
        self.counts["rollbacks"] += is_rollback
        self._deployed.append(self._deployed[-2] if is_rollback else f"r{len(self._deployed)}")
        return self._deployed[-1]

    def _start_with(self, server: ServerProcess, release: str) -> None:
        server.release = release
        server.note(f"gets release {release}")
        self._start(server)

    def roll_out(self) -> None:
        """Restart each server in turn with another release."""
        self._roll_out(len(self._servers))

    def roll_out_partly(self) -> None:
        """Abandon a deployment, so that the next one meets two releases."""
        self._roll_out(self._chance.randint(1, max(1, len(self._servers) - 1)))

    def _roll_out(self, count: int) -> None:
        release = self._next_release()
        for server in self._chance.sample(self._servers, count):
            (server.kill if self._chance.random() < CRASH_CHANCE else server.stop)()
            self._start_with(server, release)
            self._pause.wait(self._longest_peace * self._chance.random() ** 2)  # often in a switch
            if self._chance.random() < FAULT_CHANCE:
                fault = self._chance.choice(self._interruptions())
                self.counts[fault.__name__] += 1
                fault()

    def stop_all_and_install(self) -> None:
        """Stop all servers at once, and start them with another release."""
        self._replace_all(ServerProcess.stop)

    def kill_all_and_install(self) -> None:
        """Kill all servers, and start them with another release, which cannot apply their log."""
        self._replace_all(ServerProcess.kill)

    def _replace_all(self, end: Callable[[ServerProcess], None]) -> None:
        release = self._next_release()
        with ThreadPoolExecutor() as pool:
            list(pool.map(end, self._servers))
            list(pool.map(lambda server: self._start_with(server, release), self._servers))


def _is_active(server: ServerProcess) -> bool:
    return server.status.get("release") == "active"


def _advised_release(server: ServerProcess) -> str:
    """Return the release that a server asks for, in its findings or as it refuses to start."""
    if server.client_port:
        text = server.ask({"do": "explain"}).get("ok", "")
    else:
        text = server.log().rpartition("runs raft of")[2]
    return found[1] if (found := ADVICE.search(text)) else ""


def _stamps(state: dict[str, str]) -> dict[str, str]:
    return dict(key.split(STAMP) for key in state if STAMP in key)


def changed_results(acknowledged: dict[str, str], state: dict[str, str]) -> list[str]:
    """Return a finding for each write whose stamp in the state is not the one its client got."""
    stamps = _stamps(state)
    return [
        f"write {value} was acknowledged as {stamp}, and is now {stamps.get(value)}"
        for value, stamp in acknowledged.items()
        if stamps.get(value) != stamp
    ]


def count_switches(state: dict[str, str]) -> int:
    """Return how often two consecutive writes were applied by different releases."""
    writes = sorted((each.split("@") for each in _stamps(state).values()), key=lambda i: int(i[1]))
    return sum(one[0] != other[0] for one, other in pairwise(writes))
