"""Check that random durable functions do what the same Python does without a crash.

Each seed gives a program. It runs once as plain Python, and then durably in each of these modes:

- `calm`: one worker, so only the program's own waits and retries cause replays.
- `moved`: a replay at every step, in two processes that have different hash seeds.
- `random`: replays and processes at random. The `changed` blocks are deployed during the run.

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
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from tests.faults.oracle import plain
from tests.faults.oracle.programs import (
    Program,
    features,
    generate,
    is_stop_allowed,
    render,
    simplifications,
)
from tests.faults.oracle.protocol import Turn, TurnResult
from tests.faults.oracle.world import Effect

MODES = "calm", "moved", "random"
_ROOT = Path(__file__).parents[3]
_MAX_TURNS = 1500
_MAX_EFFECTS = 600


class Verdict(NamedTuple):
    name: str  # "same", "stopped" or "wrong"
    reason: str = ""


class Process:
    """A process that runs `host.py`."""

    def __init__(self, stack: ExitStack, hash_seed: int) -> None:
        variables = {"PYTHONPATH": str(_ROOT), "PYTHONHASHSEED": str(hash_seed)}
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
    is_edited: bool = True
    is_new_process: bool = False


class Oracle:
    """Executes programs durably, and compares them with plain Python."""

    def __init__(self, stack: ExitStack) -> None:
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="oracle-")))
        self._paths: dict[str, str] = {}  # by source
        self._stack, self._first = stack, Process(stack, 1)

    @cached_property
    def _second(self) -> Process:
        return Process(self._stack, 2)

    def _plans(self, mode: str, seed: int) -> Iterator[Plan]:
        chance, first = random.Random(seed), self._first
        switch = chance.randint(1, 8)  # the turn at which new code is deployed
        for turn in itertools.count():
            if mode in ("calm", "replayed"):
                yield Plan(first, inf if mode == "calm" else 1)
            elif mode == "moved":
                yield Plan(self._second if turn % 2 else first, is_new_process=True)
            else:
                process, records = chance.choice([first, self._second]), chance.choice([1, 2, inf])
                yield Plan(process, records, is_edited=turn >= switch, is_new_process=True)

    def _write(self, source: str) -> str:
        if source not in self._paths:
            path = self._folder / f"program{len(self._paths)}.py"
            path.write_text(source)
            self._paths[source] = str(path)
        return self._paths[source]

    def _execute(
        self, sources: Sequence[str], plans: Iterable[Plan], earlier: Sequence[TurnResult] = ()
    ) -> list[TurnResult]:
        """Return all turns of a durable run. `sources` has its program before and after an edit."""
        paths = [self._write(each) for each in sources]
        turns, applied, path = list(earlier), {}, paths[-1]
        log = [entry for turn in earlier for entry in turn.entries]
        effects = _effects_of(earlier)
        last = earlier[-1] if earlier else TurnResult([], [], 0, None, False)
        for plan in itertools.islice(plans, _MAX_TURNS):
            # A step that awaits its retry is not recorded, so `changed` cannot know of it.
            path = path if last.is_retrying else paths[plan.is_edited]
            entries = log[applied.get(plan.process, 0) :]
            last = plan.process.take_turn(
                Turn(
                    *(plan.process not in applied, path, entries, effects),
                    *(last.slow_waits, plan.max_records, plan.is_new_process),
                )
            )
            turns.append(last)
            log += last.entries
            effects += last.effects
            applied[plan.process] = len(log)
            if last.end or len(effects) > _MAX_EFFECTS:
                break
        return turns

    def finish(self, source: str, mode: str, earlier: Sequence[TurnResult]) -> list[TurnResult]:
        """Continue a run after its `earlier` turns, if it has any, and return all turns."""
        return self._execute([source, source], self._plans(mode, 0), earlier)

    def judge(self, program: Program, mode: str, seed: int) -> Verdict:
        """Run a program in one mode, and compare it with plain Python."""
        sources = [render(program, is_edited=each) for each in (False, True)]
        turns = self._execute(sources, self._plans(mode, seed))
        state, advice = turns[-1].end or ("endless", None)
        return judge_turns(
            turns,
            render(program, is_plain=True),
            was_edited=mode == "random",
            may_stop=mode in MODES and state == "stopped" and is_stop_allowed(program, advice),
        )

    def shrink(self, program: Program, mode: str, seed: int) -> Program:
        """Return a program that is wrong, and that no simplification leaves wrong."""
        for each in simplifications(program):
            if self.judge(each, mode, seed).name == "wrong":
                return self.shrink(each, mode, seed)
        return program


@contextmanager
def open_oracle() -> Iterator[Oracle]:
    """Start an oracle's processes, and end them afterwards."""
    with ExitStack() as stack:
        yield Oracle(stack)


def _effects_of(turns: Sequence[TurnResult]) -> list[Effect]:
    return [effect for turn in turns for effect in turn.effects]


def judge_turns(
    turns: Sequence[TurnResult], source: str, *, was_edited: bool = False, may_stop: bool = False
) -> Verdict:
    """Compare the turns of a durable run with `source`, which is its program as plain Python."""
    effects, end = _effects_of(turns), turns[-1].end or ("endless", None)
    expected, expected_end = plain.execute(source, effects, was_edited=was_edited)
    return compare(effects, end, expected, expected_end, may_stop=may_stop)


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
        program = generate(seed)
        verdicts = {oracle.judge(program, mode, seed).name: mode for mode in MODES}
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
    with open_oracle() as oracle:
        return check(oracle, seeds, options.reports)


def main() -> int:
    """Run the oracle as the command line says."""
    parser = argparse.ArgumentParser(
        prog="make faults NAME=oracle", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--programs", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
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
