"""Simulate clusters with several topics for each seed. Exit with 1 if a seed fails.

python -m tests.faults.simulation.combined.run --count 1000 --jobs 2
python -m tests.faults.simulation.combined.run --first 17 --verbose
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial

from raft.testing.simulation.campaign import _log_to_stdout, summary
from raft.testing.simulation.releases import fewer_heartbeats
from raft.testing.simulation.scenario import Result, SeedFailedError, run_scenario
from raft.testing.simulation.sizes import scaled_byte_limits
from tests.faults.simulation.combined.scenario import COMMAND, CombinedScenario, draw_topics
from tests.faults.simulation.combined.watch_trials import WatchScenario


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds that the command line selects, and return the exit status."""
    parser = argparse.ArgumentParser(
        COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds")
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    parser.add_argument("--slow", action="store_true", help="give every seed slow hosts")
    parser.add_argument("--overload", action="store_true", help="give every seed a burst of load")
    parser.add_argument("--watches", action="store_true", help="add watchers, and faults for them")
    parser.add_argument("--verbose", action="store_true", help="print the log, with one job")
    options = parser.parse_args(arguments)
    _log_to_stdout(options.verbose)
    seeds = range(options.first, options.first + options.count)
    began, results, failed = time.monotonic(), [], []
    forced = {"is_slow": options.slow, "is_overloaded": options.overload}
    variant = {**forced, "has_watches": options.watches}
    outcomes = _run_seeds(seeds, options.jobs, **variant)
    for seed, outcome in zip(seeds, outcomes, strict=True):
        topics = "+".join(draw_topics(seed, **forced))
        if isinstance(outcome, Result):
            results.append(outcome)
            print(f"{outcome.line()} topics={topics}", flush=True)
        else:
            failed.append(seed)
            print(f"FAILED seed={seed} topics={topics}\n{outcome}", flush=True)
    print(summary(results, len(failed), time.monotonic() - began))
    for seed in failed:
        print(f"failed: {replay_command(seed, **variant)}")
    return 1 if failed else 0


def run_seed(
    seed: int, *, is_slow: bool = False, is_overloaded: bool = False, has_watches: bool = False
) -> Result:
    """Run one seed and return its statistics, or raise `SeedFailedError`."""
    topics = draw_topics(seed, is_slow=is_slow, is_overloaded=is_overloaded)
    scenario = WatchScenario if has_watches else CombinedScenario
    command = replay_command(
        seed, is_slow=is_slow, is_overloaded=is_overloaded, has_watches=has_watches
    )
    with fewer_heartbeats(), scaled_byte_limits() if "service" in topics else nullcontext():
        return run_scenario(scenario(seed, topics), command)


def replay_command(seed: int, *, is_slow: bool, is_overloaded: bool, has_watches: bool) -> str:
    """Return the shell command that repeats a run."""
    options = " --slow" * is_slow + " --overload" * is_overloaded + " --watches" * has_watches
    return f"{COMMAND} --first {seed}{options}"


def _run_seeds(seeds: range, jobs: int, **variant: bool) -> Iterator[Result | str]:
    try_seed = partial(_try_seed, **variant)
    if jobs == 1:
        yield from map(try_seed, seeds)
        return
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, context, _log_to_stdout, (False,)) as pool:
        yield from pool.map(try_seed, seeds)


def _try_seed(seed: int, **variant: bool) -> Result | str:
    try:
        return run_seed(seed, **variant)
    except SeedFailedError as error:
        return str(error)


if __name__ == "__main__":
    sys.exit(main())
