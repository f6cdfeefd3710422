"""Plan the turns of a round, and run the rounds."""

import json
import subprocess
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

from benchmarks.bench_apply import measure_fsync
from benchmarks.harness.command import name_checkouts
from benchmarks.harness.figures import Figures, Round
from benchmarks.harness.installation import Installation
from benchmarks.harness.processes import BenchmarkError
from benchmarks.systems import slow_disk
from benchmarks.web.measure import measure
from benchmarks.web.settings import MACHINES, OURS, SYSTEMS, Load, Settings
from benchmarks.web.summary import Report, describe
from benchmarks.web.turn import Turn


def run_rounds(options: Namespace) -> Report:
    """Measure the installed systems. A failed turn is reported, and contributes no figures."""
    with tempfile.TemporaryDirectory(prefix="bench-web-") as folder:
        Path(folder).chmod(0o711)  # Postgres may run the sync delayer as another user
        rounds = _Rounds(options, Path(folder))
        if options.together:
            rounds.run_together()
        else:
            rounds.run_in_turns()
        return rounds.report


class _Rounds:
    def __init__(self, options: Namespace, folder: Path) -> None:
        self._options = options
        self._installation = Installation(options.peers and options.peers.resolve())
        versions = self._installation.report({name: SYSTEMS[name] for name in options.systems})
        if not versions:
            raise SystemExit("Nothing to measure: none of these systems is installed.")
        self._plan = _plan_turns(list(versions), options)
        self._prefix = slow_disk(options.sync_delay, folder)
        # Loads with few processes go first, while the other callers have no connections.
        self._loads = sorted(options.loads, key=lambda load: Load.parse(load).processes)
        self.report = Report(vars(options), versions, measure_fsync(folder), [], [])

    def run_in_turns(self) -> None:
        """Give each system new processes in each round."""
        for names, results in self._each_round():
            for name in names:
                with closing(self._new_turn(name)) as turn, self._reporting_failure(name, turn):
                    turn.start()
                    measured = {load: self._measure(name, turn, load) for load in self._loads}
                    turn.check()
                    results[name] = measured
            self._save()

    def run_together(self) -> None:
        """Keep all systems running, so that short measurements alternate on a noisy machine."""
        failed = self.report.failed
        with ExitStack() as stack:
            turns = {}
            for name in self._plan:
                turns[name] = stack.enter_context(closing(self._new_turn(name)))
                with self._reporting_failure(name, turns[name]):
                    turns[name].start()
            for names, results in self._each_round():
                for load in self._loads:
                    for name in [name for name in names if name not in failed]:
                        with self._reporting_failure(name, turns[name]):
                            figures = self._measure(name, turns[name], load)
                            results.setdefault(name, {})[load] = figures
            for name in [name for name in turns if name not in failed]:
                with self._reporting_failure(name, turns[name]):
                    turns[name].check()
        for results in self.report.rounds:
            for name in failed:
                results.pop(name, None)
        self._save()

    def _each_round(self) -> Iterator[tuple[list[str], Round]]:
        """Yield the order of the systems in each round, and the place for its figures."""
        names = list(self._plan)
        for number in range(self._options.rounds):
            began = time.monotonic()
            self.report.rounds.append({})
            # The order alternates, so that a drift in the machine's speed favors no system.
            yield names[::-1] if number % 2 else names, self.report.rounds[-1]
            print(f"round {number + 1} took {time.monotonic() - began:.0f} s", flush=True)

    def _new_turn(self, name: str) -> Turn:
        return Turn(self._plan[name], self._installation, self._prefix)

    def _measure(self, name: str, turn: Turn, load: str) -> Figures:
        figures = measure(turn, Load.parse(load), self._options.seconds)
        print(f"{name:15} {load:11}{describe(figures)}", flush=True)
        return figures

    @contextmanager
    def _reporting_failure(self, name: str, turn: Turn) -> Iterator[None]:
        try:
            yield
        except (BenchmarkError, OSError, subprocess.TimeoutExpired) as error:
            print(f"{name} FAILED: {error}; the logs are in {turn.folder}", flush=True)
            self.report.failed.append(name)

    def _save(self) -> None:
        if self._options.json:
            self._options.json.write_text(json.dumps(self.report._asdict(), indent=1, default=str))


def _plan_turns(systems: Sequence[str], options: Namespace) -> dict[str, Settings]:
    """Return the settings of each turn, by the name under which its figures are reported."""
    plan = {}
    delay = (options.net_delay or options.distant_follower) / 1e3
    for system in systems:
        checkouts = name_checkouts(OURS, options.checkout) if system == OURS else {system: ""}
        for name, checkout in checkouts.items():
            plan[name] = Settings(
                system, checkout, options.pause, delay, bool(options.distant_follower)
            )
    if options.machines:
        return {each: replace(plan[OURS], machine=each) for each in MACHINES}
    return plan
