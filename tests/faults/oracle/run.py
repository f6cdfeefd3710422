"""Check that random durable functions do what the same Python does without a crash.

Each seed gives a program. It runs once as plain Python, and then durably in each of these modes:

- `calm`: one worker, so only the program's own waits and retries cause replays.
- `moved`: a replay at every step, in two processes that have different hash seeds.
- `random`: replays and processes at random. The `changed` blocks are deployed during the run.

With `--released [NAME]`, that release (0.1.0 by default) first runs the program with a replay at
every step. If it gets the program right, then so must these modes:

- `replayed`: the same with this checkout.
- `upgraded`: the release begins the run, and this checkout finishes it.
- `mixed`: both take turns. Their state machines must also return the same results.

A run is `same` if its effects, their step keys and its outcome are those of plain Python. It is
`stopped` if it ends with advice before any effect differs, and the program has a reason to stop.
Any other run is `wrong`, such as one that repeats an effect or ends as `done` with another result.
Its program is shrunk and printed, and the exit status is 1.
"""

import argparse
import itertools
import os
import pickle
import random
import subprocess
import sys
import tempfile
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from tests.faults.oracle import plain
from tests.faults.oracle.programs import (
    MAY_STOP,
    RECORDED_SET_LOOPS,
    Program,
    features,
    generate,
    render,
    simplifications,
)
from tests.faults.oracle.protocol import Turn, TurnResult
from tests.faults.oracle.world import Effect
from tests.released.nodes import ROOT, unpack_sources

MODES = "calm", "moved", "random"
RELEASED_MODES = "replayed", "upgraded", "mixed"
RELEASES = {
    "0.1.0": 3,
    "0.2.0": 4,
    "0.3.0": 4,
    "0.4.0": 4,
    "0.5.0": 4,
    "0.6.0": 4,
    "0.7.0": 4,
    "0.8.0": 4,
}
"""The newest version of the shared parts in each release."""
_MAX_TURNS = 1500
_MAX_EFFECTS = 600


class Verdict(NamedTuple):
    name: str  # "same", "stopped" or "wrong"
    reason: str = ""


class Process:
    """A process that runs `host.py`."""

    def __init__(self, stack: ExitStack, sources: Path, hash_seed: int) -> None:
        variables = {"PYTHONPATH": f"{sources}:{ROOT}", "PYTHONHASHSEED": str(hash_seed)}
        command = [sys.executable, "-P", "-m", "tests.faults.oracle.host"]
        pipe = subprocess.PIPE
        self._process = stack.enter_context(
            subprocess.Popen(command, stdin=pipe, stdout=pipe, env=os.environ | variables)
        )

    def take_turn(self, turn: Turn) -> TurnResult:
        pickle.dump(turn, self._process.stdin)
        self._process.stdin.flush()
        return pickle.load(self._process.stdout)


class Plan(NamedTuple):
    """How one turn is executed."""

    process: Process
    max_records: float = 1
    version: int = 0
    is_edited: bool = True
    is_new_process: bool = False


class Oracle:
    """Executes programs durably, and compares them with plain Python."""

    def __init__(self, stack: ExitStack, release: str | None) -> None:
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="oracle-")))
        self.release = release
        self._paths: dict[str, str] = {}  # by source
        self._first = Process(stack, ROOT, 1)
        if release:
            archive = ROOT / "tests" / "released" / release / "sources.tar.xz"
            self._released = Process(stack, unpack_sources(archive, self._folder), 1)
        else:
            self._second = Process(stack, ROOT, 2)

    def modes(self, program: Program) -> tuple[str, ...]:
        """Return the modes in which a program must be right."""
        if not self.release:
            return MODES
        if self.release == "0.1.0" and features(program) & RECORDED_SET_LOOPS:
            return RELEASED_MODES[:-1]  # it cannot continue a loop that began in sorted order
        return RELEASED_MODES

    def _plans(self, mode: str, seed: int) -> Iterator[Plan]:
        chance, first = random.Random(seed), self._first
        version = RELEASES.get(self.release, 0)
        switch = chance.randint(1, 8)  # the turn at which new code is deployed
        for turn in itertools.count():
            if mode in ("calm", "replayed"):
                yield Plan(first, inf if mode == "calm" else 1)
            elif mode == "moved":
                yield Plan(self._second if turn % 2 else first, is_new_process=True)
            elif mode == "random":
                process, records = chance.choice([first, self._second]), chance.choice([1, 2, inf])
                yield Plan(process, records, is_edited=turn >= switch, is_new_process=True)
            elif mode == "mixed":
                yield Plan(first if (turn + seed) % 2 else self._released, 1, version)
            elif mode == "upgraded" and turn >= switch:
                yield Plan(first, chance.choice([1, inf]), chance.choice([0, version]))
            else:
                yield Plan(self._released, 1, version)

    def _write(self, source: str) -> str:
        if source not in self._paths:
            path = self._folder / f"program{len(self._paths)}.py"
            path.write_text(source)
            self._paths[source] = str(path)
        return self._paths[source]

    def _execute(self, program: Program, plans: Iterable[Plan]) -> tuple[list[Effect], Any]:
        """Return the effects of a durable run, and how it ends."""
        paths = [self._write(render(program, is_edited=each)) for each in (False, True)]
        log, effects, applied, path = [], [], {}, ""
        last = TurnResult([], [], 0, None, False)
        for plan in itertools.islice(plans, _MAX_TURNS):
            # A step that awaits its retry is not recorded, so `changed` cannot know of it.
            path = path if last.is_retrying else paths[plan.is_edited]
            entries = log[applied.get(plan.process, 0) :]
            last = plan.process.take_turn(
                Turn(
                    *(plan.process not in applied, path, plan.version, entries, effects),
                    *(last.slow_waits, plan.max_records, plan.is_new_process),
                )
            )
            log += last.entries
            effects += last.effects
            applied[plan.process] = len(log)
            if last.end or len(effects) > _MAX_EFFECTS:
                break
        return effects, last.end or ("endless", None)

    def judge(self, program: Program, mode: str, seed: int) -> Verdict:
        """Run a program in one mode, or in the mode `release`, and compare it with plain Python."""
        effects, end = self._execute(program, self._plans(mode, seed))
        source = render(program, is_plain=True)
        expected, expected_end = plain.execute(source, effects, was_edited=mode == "random")
        may_stop = mode in MODES and bool(features(program) & MAY_STOP)
        return compare(effects, end, expected, expected_end, may_stop=may_stop)

    def is_wrong(self, program: Program, mode: str, seed: int) -> bool:
        """Return True if a run is wrong, unless the release is to blame."""
        return self.judge(program, mode, seed).name == "wrong" and (
            mode in MODES or self.judge(program, "release", seed).name == "same"
        )

    def shrink(self, program: Program, mode: str, seed: int) -> Program:
        """Return a program that is wrong, and that no simplification leaves wrong."""
        for each in simplifications(program):
            if self.is_wrong(each, mode, seed):
                return self.shrink(each, mode, seed)
        return program


@contextmanager
def open_oracle(release: str | None = None) -> Iterator[Oracle]:
    """Start an oracle's processes, and end them afterwards."""
    with ExitStack() as stack:
        yield Oracle(stack, release)


def _normalize(effects: list[Effect]) -> tuple[list[Any], Counter[Any]]:
    """Return the run's own effects with numbered step keys, and the effects of its children.

    Children run concurrently with their parent, so their order is free.
    """
    numbers: dict[object, int] = {}
    own = [
        (each.action, numbers.setdefault(each.key, len(numbers)))
        for each in effects
        if each.action[0] != "child"
    ]
    return own, Counter(each.action for each in effects if each.action[0] == "child")


def compare(
    effects: list[Effect], end: Any, expected: list[Effect], expected_end: Any, *, may_stop: bool
) -> Verdict:
    """Compare a durable run with plain Python."""
    (own, children), (plain_own, plain_children) = _normalize(effects), _normalize(expected)
    is_stopped = end[0] == "stopped"
    for index, (ours, theirs) in enumerate(itertools.zip_longest(own, plain_own)):
        if ours != theirs and not (is_stopped and ours is None):
            reason = f"effect {index} and its key are {ours}, but {theirs} in plain Python"
            return Verdict("wrong", f"{reason}; the run ends with {end!r:.300}")
    if children != plain_children and not (is_stopped and children <= plain_children):
        return Verdict("wrong", f"children do {children}, but {plain_children} in plain Python")
    if is_stopped:
        return Verdict("stopped", end[1]) if may_stop else Verdict("wrong", f"needless: {end[1]}")
    if end != expected_end:
        return Verdict(
            "wrong", f"it ends with {end!r:.300}, but plain Python {expected_end!r:.300}"
        )
    return Verdict("same")


def check(oracle: Oracle, seeds: Iterable[int], max_reports: int) -> tuple[Counter[str], list[str]]:
    """Return how many programs got each verdict, and reports of differently shaped wrong runs."""
    counts: Counter[str] = Counter()
    reports: dict[frozenset[str], str] = {}
    for seed in seeds:
        program = generate(seed, has_new_kinds=oracle.release != "0.1.0")
        if oracle.release and oracle.judge(program, "release", seed).name != "same":
            counts["not right in the release"] += 1
            continue
        verdicts = {oracle.judge(program, mode, seed).name: mode for mode in oracle.modes(program)}
        counts[next(name for name in ("wrong", "stopped", "same") if name in verdicts)] += 1
        is_known = any(shape <= features(program) for shape in reports)
        if (mode := verdicts.get("wrong")) and not is_known and len(reports) < max_reports:
            small = oracle.shrink(program, mode, seed)
            source = render(small).partition("\n\n")[2]
            reports[frozenset(features(small) - {"act", "sleep"})] = (
                f"seed {seed}, mode {mode}: {oracle.judge(small, mode, seed).reason}\n"
                + textwrap.indent(source, "    ")
            )
    return counts, list(reports.values())


def _run_job(options: argparse.Namespace, job: int) -> tuple[Counter[str], list[str]]:
    seeds = range(options.seed + job, options.seed + options.programs, options.jobs)
    with open_oracle(options.released) as oracle:
        return check(oracle, seeds, options.reports)


def main() -> int:
    """Run the oracle as the command line says."""
    parser = argparse.ArgumentParser(prog="make oracle", description=__doc__.splitlines()[0])
    parser.add_argument("--programs", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    parser.add_argument(
        "--released",
        nargs="?",
        const="0.1.0",
        choices=RELEASES,
        help="share the runs with a release",
    )
    parser.add_argument(
        "--reports", type=int, default=10, help="wrong runs to shrink, for each job"
    )
    parser.add_argument("--jobs", type=int, default=2, help="how many programs run at a time")
    options = parser.parse_args()
    print(f"seed={options.seed}", flush=True)
    with ProcessPoolExecutor(options.jobs) as pool:
        results = list(pool.map(partial(_run_job, options), range(options.jobs)))
    counts = sum((each for each, _ in results), Counter[str]())
    reports = [report for _, some in results for report in some]
    print(*reports, ", ".join(f"{name}: {n}" for name, n in sorted(counts.items())), sep="\n")
    return int(counts["wrong"] > 0)


if __name__ == "__main__":
    sys.exit(main())
