"""Run the torture test: inject faults into real processes, and check the clients' history.

`make faults NAME=torture ARGS="--minutes n"` runs three servers for half of the time and five for
the other half. Each server is a process with SQLite on disk, and each directed link goes through a
proxy. Clients send requests while a nemesis injects faults. At the end, all faults are repaired and
every key is read once more. All servers must then be voters of one cluster with equal state, and
the history must be linearizable. Requests that were rejected as certainly not applied are left out
of the history, so if one did take effect, it shows up as a read of a value that was never written.

- `--members` replaces the nemesis with an operator that changes the cluster as users do.
- `--shared` makes the clients use a shared dict, and adds workers that take locks and queue items.
  The workers are also killed and paused.
- `--runs` makes those workers run durable functions instead.
- `--sqlite` makes the servers run a bank on `SQLiteFSM`. They are also killed during snapshots and
  restores, their state folders are lost or replaced by older ones, and migrations fail. `tellers`
  has the checks.
- `--releases` deploys and rolls back releases whose `apply` differs, among kills and partitions.
  Each write must keep the result with which it was acknowledged.
- `--snapshots` runs a dataclass whose snapshots are slow and frequent, so that peers answer for
  busy nodes. Stale queries must see their client's own writes. Both rounds have three servers and
  watchers, and end with the trials in `watchers`. `--bug NAME` plants a bug that the checks must
  find.
- `--mixed` runs every second server as the Go program in benchmarks/hashicorp, which has the same
  control protocol, commands, snapshots and state.

Exit status: 0 on success, 1 if a check failed (the directory with logs, stores and histories is
kept), 2 if the test could not be run.
"""

import argparse
import json
import shutil
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.systems import MissingError
from raft.testing.linearizability import Kind, UndecidedError, violations
from tests.faults.torture import bank, parts, porcupine, releases, runs, snapshots
from tests.faults.torture.bank_nemesis import BankNemesis
from tests.faults.torture.clients import Client, Clients, History, read_everything
from tests.faults.torture.nemesis import Nemesis
from tests.faults.torture.operations import Operator
from tests.faults.torture.servers import TortureError, World
from tests.faults.torture.slow_registers import BUGS
from tests.faults.torture.tellers import Book, Tellers
from tests.faults.torture.watchers import Watchers

CLIENTS = 10
THOUGHT = 0.03  # seconds between an answer and the next operation, on average
RELEASES_THOUGHT = 0.2  # the many restarts need the CPU
FAST_TIMEOUT = 0.3  # seconds of heartbeat and election timeout
SETTLE_SECONDS = 60.0
READ_METHODS = ("read_barrier", "query")


@dataclass(frozen=True)
class Round:
    """One cluster for some time."""

    kinds: str  # a letter for each server: see `NodeContext`
    seconds: float
    seed: int
    timeout: float  # seconds; 0 for the defaults
    reads_are_stale: bool
    has_operator: bool
    has_parts: bool = False  # clients use `raft.shared`
    has_runs: bool = False  # the processes that use the parts run durable functions
    has_releases: bool = False
    has_slow_snapshots: bool = False
    bug: str = ""

    def run(self, folder: Path, history: History) -> dict[str, Any]:
        """Torture a cluster; return its figures, and fill the history."""
        pace = 1.0 if self.timeout else 3.0  # of faults: an election must fit in between
        with World(
            self.kinds,
            folder,
            self.timeout,
            reads_are_stale=self.reads_are_stale,
            has_parts=self.has_parts,
            release=releases.FIRST_RELEASE if self.has_releases else "",
        ) as world:
            world.begin()
            world.wait_for("a first leader", world.leader, SETTLE_SECONDS)
            begun = time.monotonic()  # on a busy machine, compiling takes longer than a round
            thought = RELEASES_THOUGHT if self.has_releases else THOUGHT
            clients = Clients(world, history, CLIENTS, thought, self.seed)
            work = runs if self.has_runs else parts
            workers = work.Workers(world, folder, self.seed) if self.has_parts else None
            kind = releases.ReleaseNemesis if self.has_releases else Nemesis
            nemesis = (
                Operator(world, self.seed, Client(world, history, 0, 0.0, asks_leaders=True))
                if self.has_operator
                else kind(world, self.seed, 2.5 * pace, 1.5 * pace)
            )
            try:
                nemesis.run(begun + self.seconds)
                nemesis.end()
            finally:
                clients.end()
                if workers is not None:
                    workers.end()
            read_everything(world, history)
            text = world.wait_for("equal states", lambda: _common_state(world), SETTLE_SECONDS)
            state = json.loads(text)
            if workers is None:
                wrong = compare(history, state) + releases.changed_results(history.stamps, state)
            else:
                notes = workers.notes()
                print(f"  {work.figures(notes)}")
                wrong = work.violations(notes, state)
                nemesis.counts.update(workers.counts)
            return self._figures(world, nemesis, begun, state, wrong)

    def run_snapshots(self, folder: Path, history: History) -> dict[str, Any]:
        """Like `run`, but with slow snapshots."""
        pace = 1.0 if self.timeout else 3.0
        with World(
            self.kinds,
            folder,
            self.timeout,
            # Peers compare their releases, or else the hashes of their code.
            release=releases.FIRST_RELEASE if self.seed % 2 else "",
            has_slow_snapshots=True,
            bug=self.bug,
        ) as world:
            world.begin()
            world.wait_for("a first leader", world.leader, SETTLE_SECONDS)
            begun = time.monotonic()
            nemesis = snapshots.SnapshotNemesis(world, self.seed, 1.5 * pace, 2.0 * pace)
            watchers = Watchers(world, folder, self.seed)
            with watchers.running():
                state, wrong = self._use_registers(world, nemesis, history, watchers.no_writes)
                watchers.run_trials()
            print(f"  {watchers.figures()}")
            return self._figures(world, nemesis, begun, state, wrong + watchers.violations())

    def _use_registers(
        self, world: World, nemesis: Nemesis, history: History, at_rest: Any
    ) -> tuple[Any, list[str]]:
        """Return the final state, read inside the context `at_rest`, and what is wrong."""
        workload = snapshots.Workload(world, history, self.seed)
        try:
            nemesis.run(time.monotonic() + self.seconds)
            nemesis.end()
            workload.wait_for_peer_answers()
        finally:
            workload.end()
        print(f"  {workload.figures()}")
        read_everything(world, history)
        with at_rest:
            text = world.wait_for("equal states", lambda: _common_state(world), SETTLE_SECONDS)
        state = json.loads(text)
        return state, compare(history, state) + workload.violations()

    def _figures(
        self, world: World, nemesis: Nemesis, begun: float, state: Any, wrong: list[str]
    ) -> dict[str, Any]:
        return {
            "servers": self.kinds,
            "seconds": round(time.monotonic() - begun),
            "faults": dict(nemesis.counts),
            "leaders": len(world.terms),
            "share with a leader": world.looks_with_leader / max(1, world.looks),
            "starts": sum(server.starts for server in world.servers.values()),
            "installs": [server.installs() for server in world.servers.values()],
            "wrong": nemesis.wrong + wrong + _false_alarms(world),
            "waits": nemesis.waits,
            "switches": releases.count_switches(state),
        }

    def run_bank(self, folder: Path) -> list[str]:
        """Torture a cluster that runs the bank, print its figures, and return what is wrong."""
        pace = 1.0 if self.timeout else 3.0
        with World(
            self.kinds, folder, self.timeout, reads_are_stale=self.reads_are_stale, has_bank=True
        ) as world:
            world.begin()
            world.wait_for("a first leader", world.leader, SETTLE_SECONDS)
            book = Book()
            tellers = Tellers(world, book, CLIENTS, THOUGHT, self.seed)
            nemesis = BankNemesis(world, self.seed, 2.5 * pace, 1.5 * pace)
            try:
                nemesis.run(time.monotonic() + self.seconds)
                nemesis.end()
            finally:
                tellers.end()
            if not book.latest:
                raise TortureError("no transfer was acknowledged, so this round shows nothing")
            return nemesis.wrong + _check_bank(world, book, nemesis.counts)


def _check_bank(world: World, book: Book, faults: Counter[str]) -> list[str]:
    logs = {server.id: server.log() for server in world.servers.values()}
    figures = book.counts | Counter(leaders=len(world.terms))
    for phase in bank.PHASES:
        figures[f"kills-in-{phase}s"] = sum(bank.interrupted(log, phase) for log in logs.values())
    figures["failed-migrations"] = sum(log.count("stays at version") for log in logs.values())
    for what in ("lost", "replaced"):
        figures[f"states-{what}"] = faults.pop(f"states_{what}", 0)
    print(f"servers={len(logs)}", *(f"{name}={count}" for name, count in figures.items()))
    print(" ", *(f"{name}={count}" for name, count in sorted(faults.items())), flush=True)
    wrong = [f"{name} refused its state" for name in logs if "StateMismatchError" in logs[name]]
    wrong += _false_alarms(world)
    try:
        text = world.wait_for("equal states", lambda: _common_state(world), SETTLE_SECONDS)
    except TortureError as error:
        return [*wrong, *book.wrong, str(error)]
    return wrong + book.violations(json.loads(text))


def _false_alarms(world: World) -> list[str]:
    """Return the logged findings about results, which no deterministic program may cause."""
    lines = [line for server in world.servers.values() for line in server.log().splitlines()]
    return [line for line in lines if "had one result" in line or "has another result" in line]


def _common_state(world: World) -> str | None:
    """Return the JSON that all state machines have, byte for byte; None while they differ."""
    states = [server.ask({"do": "state"}).get("ok") for server in world.servers.values()]
    if states[0] is None or any(state != states[0] for state in states):
        return None
    return str(states[0][1])


def compare(history: History, state: dict[str, str]) -> list[str]:
    """Return what is wrong with the values that the state machines have been given.

    Each command writes a value of its own, and a state machine keeps all of them.
    """
    changes = [o for o in history.done if o.kind is not Kind.READ]
    acknowledged = {o.value for o in changes if o.returned and (o.swapped or o.kind is Kind.WRITE)}
    unknown = {o.value for o in changes if o.returned is None}
    applied = Counter(value for values in state.values() for value in values.split())
    wrong = {
        "acknowledged and lost": acknowledged - applied.keys(),
        "refused and applied": applied.keys() - acknowledged - unknown,
        "applied more than once": {value for value, count in applied.items() if count > 1},
    }
    return [f"{what}: {sorted(values)}" for what, values in wrong.items() if values]


def check(history: History, folder: Path, *, needs_porcupine: bool) -> list[str]:
    """Return what is wrong with a history, by our checker and by Porcupine."""
    if not history.outcomes["acknowledged"]:
        raise TortureError("no operation was acknowledged, so this round shows nothing")
    path = folder / "history.jsonl"
    porcupine.save(history.done, path)
    try:
        found = violations(history.done)
    except UndecidedError as error:
        raise TortureError(str(error)) from error
    verdict = porcupine.check(path, folder)
    if verdict is None:
        if needs_porcupine:
            raise TortureError("Go is needed for Porcupine: install it")
        print("  Porcupine: not asked, there is no Go here")
    else:
        print(f"  Porcupine: {'linearizable' if verdict else 'NOT linearizable'}")
        if verdict != (not found):
            found.append("Porcupine and our own checker disagree")
    return found


def check_follower_reads(one: Round, history: History) -> None:
    """Raise if followers could have answered reads by some method, but the history has none."""
    if "g" in one.kinds or len(one.kinds) == 1 or one.has_operator:
        return  # the Go protocol has no read index, and an operator may leave no follower
    for method in ("query",) if one.has_parts or one.has_slow_snapshots else READ_METHODS:
        if not history.follower_reads[method]:
            raise TortureError(f"no follower answered a {method}, so this round shows too little")


def report(figures: dict[str, Any], history: History) -> None:
    """Print the figures of one round."""
    outcomes = history.outcomes
    faults = figures["faults"]
    print(
        f"servers={figures['servers']} seconds={figures['seconds']}"
        f" operations={len(history.done)} acknowledged={outcomes['acknowledged']}"
        f" unknown={outcomes['unknown']} refused={outcomes['refused']}"
        f" faults={sum(faults.values())} leaders={figures['leaders']}"
        f" starts={figures['starts']} installs={'+'.join(map(str, figures['installs']))}"
        f" share-with-a-leader={figures['share with a leader']:.1%}"
    )
    print("  " + " ".join(f"{name}={count}" for name, count in sorted(faults.items())))
    reads = history.follower_reads
    print(f"  follower-reads={reads.total()}", *(f"{each}={reads[each]}" for each in READ_METHODS))
    if history.stamps:
        print(f"  switches={figures['switches']} results-compared={len(history.stamps)}")
    if figures["waits"]:
        waits = figures["waits"]
        print(f"  moments-of-peace={len(waits)} longest-wait-for-a-write={max(waits):.1f}s")


def torture(rounds: list[Round], folder: Path, *, needs_porcupine: bool) -> int:
    """Run all rounds; return how many things were found."""
    found: list[str] = []
    operations = faults = 0
    for number, one in enumerate(rounds):
        place = folder / f"round-{number + 1}"
        place.mkdir()
        history = History()
        run = one.run_snapshots if one.has_slow_snapshots else one.run
        figures = run(place, history)
        report(figures, history)
        found += figures["wrong"] + check(history, place, needs_porcupine=needs_porcupine)
        if not found:
            check_follower_reads(one, history)
            if one.has_releases and not figures["switches"]:
                raise TortureError("the release never changed, so this round shows nothing")
        operations += len(history.done)
        faults += sum(figures["faults"].values())
    for text in found:
        print(f"VIOLATION {text}")
    print(f"operations={operations} faults={faults} violations={len(found)}")
    return len(found)


def torture_bank(rounds: list[Round], folder: Path) -> int:
    """Run all rounds with the bank; return how many things were found."""
    found: list[str] = []
    for number, one in enumerate(rounds):
        place = folder / f"round-{number + 1}"
        place.mkdir()
        found += one.run_bank(place)
    for text in found:
        print(f"VIOLATION {text}")
    print(f"violations={len(found)}")
    return len(found)


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    """Return the settings of the command line."""
    parser = argparse.ArgumentParser(
        prog="make faults NAME=torture", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--minutes", type=float, default=4.0)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000)
    parser.add_argument("--servers", type=int, nargs="+", help="the size of each round's cluster")
    others = parser.add_mutually_exclusive_group()
    others.add_argument(
        "--mixed", action="store_true", help="have every other server run hashicorp/raft"
    )
    others.add_argument("--sqlite", action="store_true", help="run a bank on SQLiteFSM")
    others.add_argument("--releases", action="store_true", help="deploy and roll back changed code")
    others.add_argument("--snapshots", action="store_true", help="take slow, frequent snapshots")
    parser.add_argument("--bug", choices=BUGS, help="plant a bug, which --snapshots must find")
    parser.add_argument(
        "--default-timeouts", action="store_true", help="not the short ones of a test"
    )
    parser.add_argument(
        "--members", action="store_true", help="have an operator change the cluster, not faults"
    )
    parser.add_argument(
        "--shared", action="store_true", help="have clients use the parts of raft.shared"
    )
    parser.add_argument("--runs", action="store_true", help="have workers run durable functions")
    parser.add_argument(
        "--stale-reads", action="store_true", help="put a bug in, which must be found"
    )
    parser.add_argument("--porcupine", action="store_true", help="fail without Go")
    options = parser.parse_args(arguments)
    options.servers = options.servers or ([3, 3] if options.snapshots else [3, 5])
    if options.bug and not options.snapshots:
        parser.error("--bug needs --snapshots")
    if options.snapshots and min(options.servers) < 3:
        parser.error("--snapshots needs at least three servers")
    if options.snapshots and (
        options.members or options.shared or options.runs or options.stale_reads
    ):
        parser.error("--snapshots cannot be used with --members, --shared, --runs or --stale-reads")
    if options.sqlite and (options.members or options.shared or options.runs):
        parser.error("--sqlite cannot be used with --members, --shared or --runs")
    if options.releases and (options.members or options.shared or options.runs):
        parser.error("--releases cannot be used with --members, --shared or --runs")
    if options.runs and options.mixed:
        parser.error("--runs cannot be used with --mixed: Go servers have no durable functions")
    return options


def kinds(count: int, seed: int, *, is_mixed: bool) -> str:
    """Return the kinds of so many servers; with Go the seed decides of which there is one more."""
    return ("gp" * count)[seed % 2 :][:count] if is_mixed else "p" * count


def main() -> int:
    """Run the bench as the command line says."""
    options = parse_arguments()
    seconds = options.minutes * 60 / len(options.servers)
    timeout = 0.0 if options.default_timeouts else FAST_TIMEOUT
    print(f"seed={options.seed}", flush=True)
    folder = Path(tempfile.mkdtemp(prefix="torture-"))
    rounds = [
        Round(
            kinds(count, seed, is_mixed=options.mixed),
            seconds,
            seed,
            timeout,
            options.stale_reads,
            options.members,
            options.shared or options.runs,
            options.runs,
            options.releases,
            options.snapshots,
            options.bug or "",
        )
        for seed, count in enumerate(options.servers, options.seed)
    ]
    try:
        if options.sqlite:
            found = torture_bank(rounds, folder)
        else:
            found = torture(rounds, folder, needs_porcupine=options.porcupine)
    except (TortureError, MissingError) as error:
        print(f"{error}\nlogs and stores: {folder}", file=sys.stderr)
        return 2
    if found:
        print(f"logs, stores and histories: {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
