"""Plan the turns of a round, and run the rounds."""

import json
import subprocess
import time
from argparse import Namespace
from dataclasses import replace

from benchmarks.harness.figures import Round
from benchmarks.harness.installation import Installation
from benchmarks.harness.processes import THIS_CHECKOUT, BenchmarkError
from benchmarks.tasks.settings import Settings
from benchmarks.tasks.summary import describe
from benchmarks.tasks.systems import SYSTEMS
from benchmarks.tasks.turn import Turn


def run_rounds(options: Namespace) -> tuple[list[Round], bool]:
    """Return the figures of all rounds, and True if every turn succeeded."""
    installation = Installation(options.peers and options.peers.resolve())
    versions = installation.report({name: SYSTEMS[name] for name in options.systems})
    turns = [turn for system in versions for turn in _plan_turns(system, options)]
    if not turns:
        raise SystemExit("Nothing to measure: no installed system supports these workloads.")
    rounds: list[Round] = []
    is_complete = True
    for number in range(options.rounds):
        began = time.monotonic()
        rounds.append({})
        # The order alternates, so that a drift in the machine's speed favors no system.
        for name, settings in reversed(turns) if number % 2 else turns:
            turn = Turn(settings, installation)
            try:
                measured = turn.measure()
            except (BenchmarkError, OSError, subprocess.TimeoutExpired) as error:
                print(f"{name} FAILED: {error}; the logs are in {turn.folder}", flush=True)
                is_complete = False
                continue
            rounds[-1].setdefault(name, {}).update(measured)
            for workload in settings.workloads:
                print(f"{name:23} {workload:11}{describe(measured[workload])}", flush=True)
        print(f"round {number + 1} took {time.monotonic() - began:.0f} s", flush=True)
        if options.json:
            report = {"options": vars(options), "versions": versions, "rounds": rounds}
            options.json.write_text(json.dumps(report, indent=1, default=str))
    return rounds, is_complete


def _plan_turns(system: str, options: Namespace) -> list[tuple[str, Settings]]:
    """Return the turns of a system, each with the name under which its figures are reported."""
    workloads = [each for each in SYSTEMS[system].workloads if each in options.workloads]
    settings = Settings(system, workloads, options.seconds, options.workers, options.threads)
    if SYSTEMS[system].adapter != "ours":
        return [(system, settings)] if workloads else []
    variants = [settings]
    if "start_many" in workloads:  # its workers have another number of threads
        variants = [
            replace(settings, workloads=[each for each in workloads if each != "start_many"]),
            replace(settings, workloads=["start_many"], threads=options.start_many_threads),
        ]
    checkouts = {system: THIS_CHECKOUT}
    checkouts |= {f"{system} {path}": path.resolve() for path in options.checkout}
    return [
        (name, replace(variant, checkout=str(checkout)))
        for variant in variants
        for name, checkout in checkouts.items()
        if variant.workloads
    ]
