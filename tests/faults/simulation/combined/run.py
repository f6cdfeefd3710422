"""Simulate clusters with several topics for each seed. Exit with 1 if a seed fails.

python -m tests.faults.simulation.combined.run --count 1000 --jobs 2
python -m tests.faults.simulation.combined.run --first 17 --verbose
"""

import argparse
import multiprocessing
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial

from raft.testing.simulation.sizes import scaled_byte_limits
from tests.faults.simulation.campaign.releases import fewer_heartbeats
from tests.faults.simulation.campaign.run import _log_to_stdout, summary
from tests.faults.simulation.campaign.scenario import Result, SeedFailedError, run_scenario
from tests.faults.simulation.combined.scenario import COMMAND, CombinedScenario, draw_topics
from tests.faults.simulation.combined.watch_trials import WatchScenario

_VARIANTS = {
    "slow": "give every seed slow hosts",
    "overload": "give every seed a burst of load",
    "fleet": "give every seed dozens of non-voters",
    "window": "give every seed a window of one command, so that commands wait in the line",
    "guests": "give every seed deployments of machines on disk, which mostly prove their effects",
    "outvoted": "let a majority outvote one host, in every seed that allows it",
    "watches": "add watchers, and faults for them",
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds that the command line selects, and return the exit status."""
    parser = argparse.ArgumentParser(
        COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds")
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    for name, effect in _VARIANTS.items():
        parser.add_argument(f"--{name}", action="store_true", help=effect)
    parser.add_argument("--verbose", action="store_true", help="print the log, with one job")
    options = parser.parse_args(arguments)
    _log_to_stdout(options.verbose)
    seeds = range(options.first, options.first + options.count)
    began, results, failed = time.monotonic(), [], []
    variant = [each for each in _VARIANTS if getattr(options, each)]
    outcomes = _run_seeds(seeds, options.jobs, variant)
    for seed, outcome in zip(seeds, outcomes, strict=True):
        topics = "+".join(draw_topics(seed, variant))
        if isinstance(outcome, Result):
            results.append(outcome)
            print(f"{outcome.line()} topics={topics}", flush=True)
        else:
            failed.append(seed)
            print(f"FAILED seed={seed} topics={topics}\n{outcome}", flush=True)
    print(summary(results, len(failed), time.monotonic() - began))
    for seed in failed:
        print(f"failed: {replay_command(seed, variant)}")
    return 1 if failed else 0


def run_seed(seed: int, variant: Sequence[str] = ()) -> Result:
    """Run one seed and return its statistics, or raise `SeedFailedError`.

    `variant` has the names of the command line's options, such as "slow".
    """
    topics = draw_topics(seed, variant)
    scenario = WatchScenario if "watches" in variant else CombinedScenario
    with fewer_heartbeats(), scaled_byte_limits() if "service" in topics else nullcontext():
        return run_scenario(scenario(seed, topics), replay_command(seed, variant))


def replay_command(seed: int, variant: Sequence[str]) -> str:
    """Return the shell command that repeats a run."""
    return " ".join([f"{COMMAND} --first {seed}", *(f"--{each}" for each in variant)])


def _run_seeds(seeds: range, jobs: int, variant: Sequence[str]) -> Iterator[Result | str]:
    try_seed = partial(_try_seed, variant=variant)
    if jobs == 1:
        yield from map(try_seed, seeds)
        return
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, context, _log_to_stdout, (False,)) as pool:
        yield from pool.map(try_seed, seeds)


def _try_seed(seed: int, variant: Sequence[str]) -> Result | str:
    try:
        return run_seed(seed, variant)
    except SeedFailedError as error:
        return str(error)


if __name__ == "__main__":
    sys.exit(main())
