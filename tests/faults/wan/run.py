"""Measure elections, failover and slow links on an emulated wide-area network. Needs root.

`make faults NAME=wan` runs all scenarios, and `ARGS="far lag"` only the named ones. Each output
line reports a measurement and whether it is acceptable.

Exit status: 0 if all checks pass, 1 if any fails, 2 if the network cannot be emulated here.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

from benchmarks.cluster import Cluster, timed
from benchmarks.systems import REFERENCE, MissingError, prepare
from raft import Config
from tests.faults.wan.network import Network, address, can_run

FAR = (0.1, 0.25, 0.35)  # seconds there and back
IDLE_SECONDS = 60.0
FAILOVERS = 8  # at a time
LONGEST_WRITE = 60.0  # seconds
FAILOVER_RATIO = 1.3  # of hashicorp/raft's on the same network
LINE_RATE = 0.8  # of what the link can carry
BY_HAND = 0.8  # of what a setting by hand gives
WINDOWS = (Config("").max_inflight_appends, 32)  # `max_inflight_appends`: the default, and by hand
LOADS = (("callers", 1), ("callers", 64), ("outstanding", 1024))
TURNS, TURN = 4, 2.5  # how often each cluster has its turn, and for how many seconds
NEAR = 0.02  # seconds there and back, where the rate is what matters
LONGEST_HOLE = 15.0  # seconds; commit_stall_timeout and a look or two
LONGEST_LAG = 150.0
SLOW_DISKS = (0.5, 1.0)
ELECTION_SECONDS = 10.0
BREATH = 0.02  # seconds between two looks for a leader
OURS = (sys.executable, "-m", "tests.faults.wan.member", "--keep-log", "--log")


@dataclass(frozen=True)
class Finding:
    """One line of the report."""

    what: str
    is_good: bool


class WanCluster(Cluster):
    """Three servers, each on a host of its own; `n0` is on the first."""

    write_seconds = 10.0  # slow disks take their time

    def __init__(self, network: Network, folder: Path, program: tuple[str, ...]) -> None:
        self._network = network
        commands = [(*network.command(host), *program) for host in range(3)]
        super().__init__(folder, *commands, addresses=[f"{address(n)}:7000" for n in range(3)])

    def set_links(self, one: str, other: str, megabits: float) -> None:
        """Let so much pass between two servers."""
        for source, target in ((one, other), (other, one)):
            ends = int(source[1:]), int(target[1:])
            self._network.set_link(*ends, way=NEAR / 2, megabits=megabits)

    def swallow(self, leader: str, largest: int) -> None:
        """Have larger packets from a server vanish."""
        for host in range(3):
            self._network.set_link(int(leader[1:]), host, way=NEAR / 2, largest=largest)

    def _write(self) -> str:
        if not (name := super()._write()):
            time.sleep(BREATH)  # else many clusters that ask at a time would need the processor
        return name

    def term(self) -> int:
        """Return the latest term that a server is in."""
        return max(int(node.ask(do="term")) for node in self.nodes.values())

    def step_downs(self) -> int:
        """Count how often leaders gave leadership up by themselves."""
        logs = [path.read_text(errors="replace") for path in self.folder.glob("*/log")]
        return sum(log.count("stepping down") for log in logs)

    def failover(self) -> float:
        """Kill the leader; return how long it took until a command was applied."""
        self.kill(self.leader())
        return timed(self.leader)


@dataclass(frozen=True)
class WanClusterFactory:
    """What all measurements share."""

    folder: Path
    hashicorp: tuple[str, ...] | None
    congestion_control: str

    @contextmanager
    def cluster(
        self, name: str, round_trip: float = 0.0, program: tuple[str, ...] = OURS
    ) -> Iterator[WanCluster]:
        """Start a cluster on a network of its own; every server has heard of a leader."""
        with Network(3, self.congestion_control) as network:
            network.set_all(round_trip=round_trip)
            cluster = WanCluster(network, self.folder / name, program)
            try:
                for node in cluster.nodes.values():
                    node.ask(do="leader")  # else its start would count as time to elect somebody
                yield cluster
            finally:
                cluster.stop()


def far(factory: WanClusterFactory) -> Iterator[Finding]:
    """Default timeouts over a long way: nobody steps down, and a dead leader is replaced."""
    for round_trip in FAR:
        with factory.cluster(f"far-{round_trip}", round_trip) as cluster:
            cluster.leader()
            before = cluster.term()
            time.sleep(IDLE_SECONDS)
            elections = cluster.term() - before
            yield Finding(
                f"{round_trip} s there and back, {IDLE_SECONDS:.0f} s: elections={elections}"
                f" step-downs={cluster.step_downs()}",
                elections == 0,
            )


def speed(factory: WanClusterFactory) -> Iterator[Finding]:
    """Commands a second over a long way: by default, and with many requests from the start."""
    for round_trip in (0.001, NEAR, *FAR[:2]):
        rates: dict[tuple[str, int], dict[int, list[float]]] = {load: {} for load in LOADS}
        with ExitStack() as stack:
            leaders = {}
            for window in WINDOWS:
                name, program = f"speed-{round_trip}-{window}", (*OURS, "--window", str(window))
                cluster = stack.enter_context(factory.cluster(name, round_trip, program))
                leaders[window] = cluster.nodes[cluster.leader()]
            for _ in range(TURNS):
                for (kind, count), found in rates.items():
                    for window, leader in leaders.items():
                        answer = leader.ask(do=kind, count=count, seconds=TURN, bytes=100)
                        found.setdefault(window, []).append(answer["rate"])
        for (kind, count), found in rates.items():
            # In the first turn, TCP still finds out what the way carries.
            own, other = (median(found[window][1:]) for window in WINDOWS)
            yield Finding(
                f"{round_trip} s there and back, {kind} {count:,}: {own:,.0f} commands a second,"
                f" with max_inflight_appends={WINDOWS[1]}: {other:,.0f}",
                own >= BY_HAND * other,
            )


def failover(factory: WanClusterFactory) -> Iterator[Finding]:
    """How long until the next write after the leader was killed, beside hashicorp/raft."""
    for round_trip in FAR:
        ours = _failovers(factory, f"ours-{round_trip}", round_trip, OURS)
        text, limit = f"{round_trip} s there and back, failover: {_seconds(ours)}", LONGEST_WRITE
        if factory.hashicorp:
            theirs = _failovers(factory, f"theirs-{round_trip}", round_trip, factory.hashicorp)
            text += f", hashicorp/raft: {_seconds(theirs)}"
            limit = FAILOVER_RATIO * mean(theirs)
        yield Finding(text, mean(ours) <= limit)


def _failovers(
    factory: WanClusterFactory, name: str, round_trip: float, program: tuple[str, ...]
) -> list[float]:
    def run(number: int) -> float:
        with factory.cluster(f"{name}-{number}", round_trip, program) as cluster:
            cluster.leader()
            time.sleep(1.0)
            return cluster.failover()

    with ThreadPoolExecutor(FAILOVERS) as pool:  # they wait for the network, not for the processor
        return list(pool.map(run, range(FAILOVERS)))


def _seconds(values: list[float]) -> str:
    return " ".join(f"{value:.1f}" for value in values) + f" (mean {mean(values):.2f}) s"


def lag(factory: WanClusterFactory) -> Iterator[Finding]:
    """A leader that needs a follower 10 MB behind, over a slow link, commits at line rate."""
    for megabits, size in ((1.0, 1000), (20.0, 16 * 1024)):
        with factory.cluster(f"lag-{megabits}", NEAR) as cluster:
            leader = cluster.leader()
            behind, other = cluster.nodes.keys() - {leader}
            cluster.kill(behind)
            cluster.nodes[leader].ask(do="fill", count=10_000_000 // size, bytes=size)
            last = cluster.nodes[leader].ask(do="last")
            cluster.set_links(leader, behind, megabits)
            cluster.start(behind)
            cluster.nodes[behind].ask(do="leader")
            cluster.kill(other)
            rate, lacking = _rate_of_catching_up(cluster, behind, last, size)
            steps = cluster.step_downs()
            yield Finding(
                f"{megabits:g} Mbit/s, 10 MB of {size} B behind: {rate:.2f} Mbit/s,"
                f" {lacking} entries lacking in the end, step-downs={steps}",
                steps == 0 and lacking == 0 and rate >= LINE_RATE * megabits,
            )


def _rate_of_catching_up(cluster: WanCluster, name: str, last: int, size: int) -> tuple[float, int]:
    """Return megabits a second of commands from the first that came on, and what is lacking."""
    first = cluster.nodes[name].ask(do="last")
    _wait_for_entry(cluster, name, first + 1, LONGEST_WRITE)
    begun = cluster.nodes[name].ask(do="last")
    took = _wait_for_entry(cluster, name, last, LONGEST_LAG)
    reached = cluster.nodes[name].ask(do="last")
    return (reached - begun) * size * 8 / took / 1e6, last - reached


def _wait_for_entry(cluster: WanCluster, name: str, index: int, seconds: float) -> float:
    """Wait until a server has an entry; return how long it took, `seconds` if it never came."""
    began = time.monotonic()
    while cluster.nodes[name].ask(do="last") < index and time.monotonic() - began < seconds:
        time.sleep(0.1)
    return time.monotonic() - began


def large(factory: WanClusterFactory) -> Iterator[Finding]:
    """One command of 8 MiB, the largest by default, over slow links."""
    megabits, size = 5.0, 8 << 20
    ideal = size * 8 / (megabits * 1e6)
    for slow in (1, 2):
        with factory.cluster(f"large-{slow}", NEAR) as cluster:
            leader = cluster.leader()
            others = sorted(cluster.nodes.keys() - {leader})
            for other in others[:slow]:
                cluster.set_links(leader, other, megabits)
            before = cluster.term()
            outcome, answered = _write(cluster, leader, size)
            last = cluster.nodes[leader].ask(do="last")
            took = answered + _wait_for_entry(cluster, others[0], last, ideal * 2)
            elections = cluster.term() - before
            yield Finding(
                f"8 MiB, {slow} of 2 links at {megabits:g} Mbit/s: {outcome} after"
                f" {answered:.1f} s, everywhere after {took:.1f} s (ideal {ideal:.0f}),"
                f" elections={elections}",
                outcome == "acknowledged" and elections == 0 and took <= ideal / LINE_RATE,
            )


def _write(cluster: WanCluster, name: str, size: int) -> tuple[str, float]:
    """Write one command by a server; return what has become of it, and after how many seconds."""
    began = time.monotonic()
    outcome = cluster.nodes[name].ask(do="write", bytes=size, seconds=LONGEST_WRITE)
    return str(outcome), time.monotonic() - began


def disks(factory: WanClusterFactory) -> Iterator[Finding]:
    """A leader is elected where the disks of both that are left are slow."""
    for delay in SLOW_DISKS:
        with factory.cluster(f"disks-{delay}") as cluster:
            for name in cluster.nodes.keys() - {cluster.leader()}:
                cluster.nodes[name].ask(do="disk", seconds=delay)
            took = cluster.failover()
            yield Finding(
                f"{delay} s a write on both disks: a write after {took:.1f} s",
                took <= ELECTION_SECONDS,
            )


def hole(factory: WanClusterFactory) -> Iterator[Finding]:
    """Packets above 400 bytes from the leader vanish: another one leads, and writes go on."""
    with factory.cluster("hole") as cluster:
        leader = cluster.leader()
        cluster.swallow(leader, 400)
        outcome, answered = _write(cluster, leader, 1000)
        took = timed(cluster.leader)
        yield Finding(
            f"packets above 400 bytes vanish: {outcome} after {answered:.1f} s, the next write"
            f" after {took:.1f} s, by another: {cluster.leader() != leader}",
            outcome != "acknowledged" and answered < LONGEST_HOLE,
        )


MEASUREMENTS: dict[str, Callable[[WanClusterFactory], Iterator[Finding]]] = {
    each.__name__: each for each in (far, speed, failover, lag, large, disks, hole)
}


def main() -> int:
    """Run what was asked for and print a line for each finding."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"of {', '.join(MEASUREMENTS)}")
    parser.add_argument("--congestion-control", default="", help="reno, say; default: the kernel's")
    parser.add_argument("--keep", type=Path, help="a folder for logs and stores, to look at")
    arguments = parser.parse_args()
    if not can_run():
        print("this needs root and /dev/net/tun", file=sys.stderr)
        return 2
    all_good = True
    with tempfile.TemporaryDirectory(prefix="raft-wan-") as folder:
        place = arguments.keep or Path(folder)
        try:
            hashicorp = prepare(REFERENCE, place).command
        except MissingError:
            hashicorp = None
        factory = WanClusterFactory(place, hashicorp, arguments.congestion_control)
        for name in arguments.names or MEASUREMENTS:
            try:
                for finding in MEASUREMENTS[name](factory):
                    all_good = all_good and finding.is_good
                    print(f"{'ok  ' if finding.is_good else 'FAIL'} {finding.what}", flush=True)
            except AssertionError as error:
                all_good = False
                print(f"FAIL {name}: {error}", flush=True)
    return 0 if all_good else 1


if __name__ == "__main__":
    sys.exit(main())
