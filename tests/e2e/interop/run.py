"""Test clusters that mix Go servers (hashicorp/raft) with Python servers (this library). Needs Go.

`make faults NAME=interop` runs all scenarios, and `ARGS="replace"` only the named ones. Each
output line reports an observation and whether it is as expected.

Exit status: 0 if all checks pass, 1 if any fails, 2 if Go is not installed.
"""

import argparse
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.cluster import Cluster
from benchmarks.systems import MissingError, prepare
from raft.cli.import_hashicorp import import_go_server
from raft.testing.cluster import wait_for
from tests.e2e.interop.capture import ANSWERS, TIMEOUT, record
from tests.faults.torture.reads import read_under_each_leader
from tests.faults.torture.servers import World

PYTHON_NATIVE = (sys.executable, "-m", "benchmarks.member")
PYTHON = (*PYTHON_NATIVE, "--go")  # speaks the protocol of hashicorp/raft
WRITES = 20  # by each leader
WAIT_TIMEOUT = 60.0  # seconds
Finding = tuple[str, bool]


class MixedClusterFactory:
    """Makes clusters of both kinds."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.go = prepare("hashicorp/raft, boltdb", folder).command

    @contextmanager
    def cluster(self, kinds: str) -> Iterator[Cluster]:
        """Start a cluster of one server for each letter, `g` for Go or `p` for Python."""
        with self.running(*map(self.command, kinds)) as cluster:
            yield cluster

    @contextmanager
    def running(self, *commands: tuple[str, ...]) -> Iterator[Cluster]:
        """Start a cluster of one server for each command."""
        folder = self.folder / "cluster"
        cluster = Cluster(folder, *commands)
        try:
            yield cluster
        finally:
            cluster.stop()
            shutil.rmtree(folder)

    def command(self, kind: str) -> tuple[str, ...]:
        """Return the program of a server."""
        return self.go if kind == "g" else PYTHON

    def is_go(self, cluster: Cluster, name: str) -> bool:
        """Tell which kind a server is."""
        return cluster.commands[name] == self.go


def settle(cluster: Cluster) -> list[int]:
    """Wait until all servers have applied the same commands; return how many each has."""
    cluster.leader()  # of this term: what was written before is committed

    def counts() -> list[int]:
        return [node.ask(do="count") for node in cluster.nodes.values()]

    with suppress(AssertionError):  # the finding then shows how far each has come
        wait_for(lambda: len(set(counts())) == 1, WAIT_TIMEOUT)
    return counts()


def transfer(cluster: Cluster, name: str) -> None:
    """Make a server the leader."""
    until = time.monotonic() + WAIT_TIMEOUT
    while (leader := cluster.leader()) != name and time.monotonic() < until:
        cluster.nodes[leader].ask(do="transfer", id=name, address=cluster.addresses[name])


def write_under_each_leader(cluster: Cluster) -> Counter[str]:
    """Let every server lead in turn and take `WRITES` writes. Return their outcomes."""
    outcomes = Counter[str]()
    for name in cluster.nodes:
        transfer(cluster, name)
        outcomes.update(cluster.nodes[name].ask(do="write") for _ in range(WRITES))
    return outcomes


def lead(factory: MixedClusterFactory) -> Iterator[Finding]:
    """Every server leads in turn, of both kinds, and the others follow it."""
    for kinds in ("ggp", "gpp"):
        with factory.cluster(kinds) as cluster:
            outcomes = write_under_each_leader(cluster)
            counts = settle(cluster)
            yield (
                f"{kinds}: each server leads in turn: writes={dict(outcomes)} commands={counts}",
                outcomes == {"acknowledged": WRITES * len(kinds)} and len(set(counts)) == 1,
            )


def crash(factory: MixedClusterFactory) -> Iterator[Finding]:
    """The leader is killed, comes back, and has everything."""
    for kinds in ("ggp", "gpp"):
        with factory.cluster(kinds) as cluster:
            for name in list(cluster.nodes):
                transfer(cluster, name)
                cluster.leader()
                cluster.kill(name)
                began = time.monotonic()
                cluster.leader()
                took = time.monotonic() - began
                cluster.start(name)
                counts = settle(cluster)
                kind = "Go" if factory.is_go(cluster, name) else "Python"
                yield (
                    f"{kinds}: a leader in {kind} was killed: next write after {took:.1f} s,"
                    f" commands={counts}",
                    len(set(counts)) == 1,
                )


def snapshot(factory: MixedClusterFactory) -> Iterator[Finding]:
    """An empty server gets a snapshot of the other kind's leader."""
    for kinds, leader, empty in (("gpp", "n0", "n1"), ("pgg", "n0", "n1")):
        with factory.cluster(kinds) as cluster:
            transfer(cluster, leader)
            cluster.fill(20_000)
            refusal = cluster.nodes[leader].ask(do="snapshot")
            cluster.kill(empty)
            shutil.rmtree(cluster.folder / empty)
            cluster.start(empty, "--joins")
            counts = settle(cluster)
            kept = list((cluster.folder / empty / "snapshots").glob("*/state.bin"))
            yield (
                f"{kinds}: {empty} was emptied and got a snapshot: commands={counts}"
                f" snapshots={len(kept)} {refusal}",
                len(set(counts)) == 1 and len(kept) == 1,
            )


def restore(factory: MixedClusterFactory) -> Iterator[Finding]:
    """A leader restores a backup, which leaves a hole in the log, and the other kind follows."""
    for kinds in ("gpp", "pgg"):
        with factory.cluster(kinds) as cluster:
            leader = cluster.nodes["n0"]
            transfer(cluster, "n0")
            outcomes = Counter(leader.ask(do="write") for _ in range(WRITES))
            refusal = leader.ask(do="restore")
            outcomes.update(leader.ask(do="write") for _ in range(WRITES))
            counts = settle(cluster)
            yield (
                f"{kinds}: the leader restored a backup: commands={counts} {refusal}",
                not refusal and outcomes == {"acknowledged": 2 * WRITES} and len(set(counts)) == 1,
            )


def follow(factory: MixedClusterFactory) -> Iterator[Finding]:
    """A server in Python has no vote in a cluster of Go servers, and gets every command."""
    with factory.cluster("ggg") as cluster:
        cluster.add("n3", factory.command("p"), "--joins")
        refusal = cluster.change(do="follow", id="n3", address=cluster.addresses["n3"])
        for name in ("n0", "n1", "n2"):
            transfer(cluster, name)
            cluster.nodes[name].ask(do="write")
        counts = settle(cluster)
        yield (
            f"ggg and a non-voter in Python: commands={counts} {refusal}",
            not refusal and len(set(counts)) == 1 and len(counts) == 4,
        )


def replace(factory: MixedClusterFactory) -> Iterator[Finding]:
    """A Go cluster is replaced server by server by Python, and back, while clients write."""
    with factory.cluster("ggg") as cluster:
        acknowledged = unknown = 0
        for node in cluster.nodes.values():
            node.ask(do="begin")
        for number, kind in enumerate("pppggg", 3):
            old, new = f"n{number - 3}", f"n{number}"
            cluster.add(new, factory.command(kind), "--joins")
            cluster.nodes[new].ask(do="begin")
            for order in ({"do": "add", "id": new}, {"do": "remove", "id": old}):
                refusal = cluster.change(**order, address=cluster.addresses[new])
                if refusal:
                    yield f"replace {old} by {new}: {refusal}", False
            written = cluster.nodes[old].ask(do="end")
            acknowledged, unknown = acknowledged + written[0], unknown + written[1]
            cluster.nodes.pop(old).stop()
        for node in cluster.nodes.values():
            written = node.ask(do="end")
            acknowledged, unknown = acknowledged + written[0], unknown + written[1]
        counts = settle(cluster)
        acknowledged += cluster.writes["acknowledged"]
        unknown += cluster.writes["unknown"]
        yield (
            f"ggg -> ppp -> ggg under load: acknowledged={acknowledged} unknown={unknown}"
            f" commands={counts}",
            len(set(counts)) == 1 and acknowledged <= counts[0] <= acknowledged + unknown,
        )


def move(factory: MixedClusterFactory) -> Iterator[Finding]:
    """A Go cluster is stopped, and Python servers go on with what it has on disk."""
    for store in ("boltdb", "wal"):
        command = (*factory.go, "--store", store)
        with factory.running(*3 * (command,)) as cluster:
            cluster.fill(5_000)
            cluster.nodes[cluster.leader()].ask(do="snapshot")
            before = settle(cluster)[0]
            cluster.stop()
            for name in cluster.commands:
                folder = cluster.folder / name
                import_go_server(folder, cluster.folder / "new")
                shutil.rmtree(folder)
                (cluster.folder / "new").rename(folder)
                cluster.commands[name] = PYTHON_NATIVE
                cluster.start(name)
            counts = settle(cluster)
            yield (
                f"{store}: {before} commands were taken over by Python: commands={counts}",
                len(set(counts)) == 1 and counts[0] > before,
            )


def switch(factory: MixedClusterFactory) -> Iterator[Finding]:
    """Python servers replace a Go cluster, stop, and continue with the native protocol."""
    with factory.cluster("ggg") as cluster:
        cluster.fill(2_000)
        for old, new in (("n0", "n3"), ("n1", "n4"), ("n2", "n5")):
            cluster.add(new, PYTHON, "--joins")
            for order in ({"do": "add", "id": new}, {"do": "remove", "id": old}):
                if refusal := cluster.change(**order, address=cluster.addresses[new]):
                    yield f"replace {old} by {new}: {refusal}", False
            cluster.nodes.pop(old).stop()
        before = settle(cluster)[0]
        cluster.stop()
        for name in list(cluster.nodes):
            cluster.commands[name] = PYTHON_NATIVE
            cluster.start(name)
        outcomes = write_under_each_leader(cluster)
        counts = settle(cluster)
        yield (
            f"ggg -> ppp with {before} commands, then the native protocol:"
            f" writes={dict(outcomes)} commands={counts}",
            outcomes == {"acknowledged": 3 * WRITES}
            and len(set(counts)) == 1
            and counts[0] >= before + 3 * WRITES,
        )


def read(factory: MixedClusterFactory) -> Iterator[Finding]:
    """Leaders of both kinds serve linearizable reads, and a Python follower refuses them.

    The protocol of hashicorp/raft has no request for a read index, even between Python servers.
    """
    (folder := factory.folder / "read").mkdir()
    with World("gpp", folder, TIMEOUT) as world:
        world.begin()
        for leader, value, answers in read_under_each_leader(world, lambda each: each.is_go):
            refusals = [
                answer.get("refused", "")
                for server, answer in answers.items()
                if server is not leader and not server.is_go
            ]
            yield (
                f"gpp: a leader in {'Go' if leader.is_go else 'Python'} reads {answers[leader]},"
                f" followers in Python refuse: {refusals}",
                answers[leader] == {"ok": value}
                and all("NotLeaderError" in each for each in refusals),
            )


def capture(factory: MixedClusterFactory) -> Iterator[Finding]:
    """All that Go and Python servers say to each other is read to the last byte."""
    for kinds in ("ggp", "gpp"):
        counts = record(kinds, factory.folder / kinds)
        wanted = {kind.__name__ for kind in (*ANSWERS, *ANSWERS.values())}
        found = " ".join(f"{name}={count}" for name, count in sorted(counts.items()))
        yield f"{kinds}: each byte belongs to a message: {found}", wanted <= counts.keys()


SCENARIOS: dict[str, Callable[[MixedClusterFactory], Iterator[Finding]]] = {
    each.__name__: each
    for each in (lead, crash, snapshot, restore, follow, replace, move, switch, read, capture)
}


def main() -> int:
    """Run the scenarios; return the exit status."""
    parser = argparse.ArgumentParser(prog="make faults NAME=interop", description=__doc__)
    parser.add_argument("only", nargs="*", choices=[*SCENARIOS, []], help="all by default")
    wanted = parser.parse_args().only or list(SCENARIOS)
    folder = Path(tempfile.mkdtemp(prefix="raft-interop-"))
    is_good = True
    try:
        factory = MixedClusterFactory(folder)
        for name in wanted:
            for text, is_as_wanted in SCENARIOS[name](factory):
                is_good &= is_as_wanted
                print(f"{'ok  ' if is_as_wanted else 'BAD '} {text}", flush=True)
    except MissingError as error:
        print(f"make faults NAME=interop: NOTHING WAS TESTED: {error}", file=sys.stderr)
        return 2
    finally:
        shutil.rmtree(folder)
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
