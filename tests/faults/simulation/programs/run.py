"""Run generated programs that work without pacing. Exit with 1 if pacing fails one of them.

python -m tests.faults.simulation.programs.run --count 300 --jobs 2
python -m tests.faults.simulation.programs.run --first 17 --verbose
"""

import argparse
import logging
import multiprocessing
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import NamedTuple

from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.programs.generator import draw_program, run_trial

COMMAND = "python -m tests.faults.simulation.programs.run"


class Report(NamedTuple):
    has_failed: bool
    text: str


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds that the command line selects, and return the exit status."""
    parser = argparse.ArgumentParser(
        COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds")
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    parser.add_argument(
        "--within", action="store_true", help="use apply(within=...) for the leader's calls"
    )
    parser.add_argument("--verbose", action="store_true", help="also print programs that pass")
    options = parser.parse_args(arguments)
    seeds = range(options.first, options.first + options.count)
    began, failed = time.monotonic(), []
    for seed, report in zip(seeds, _run_seeds(seeds, options.jobs, options.within), strict=True):
        if report.has_failed:
            failed.append(seed)
            print(f"FAILED seed={seed}: {report.text}", flush=True)
        elif options.verbose:
            print(f"passed seed={seed}: {report.text}", flush=True)
    print(f"{len(failed)} of {len(seeds)} programs failed, in {time.monotonic() - began:.0f} s")
    if failed:
        print("failed seeds:", *failed)
        print(f"replay: {COMMAND} --first {failed[0]}" + (" --within" if options.within else ""))
    return 1 if failed else 0


def _run_seeds(seeds: range, jobs: int, uses_within: bool) -> Iterator[Report]:
    try_seed = partial(_try_seed, uses_within=uses_within)
    if jobs == 1:
        _disable_logging()
        yield from map(try_seed, seeds)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), _disable_logging) as pool:
        yield from pool.map(try_seed, seeds)


def _disable_logging() -> None:
    logging.disable(logging.CRITICAL)


def _try_seed(seed: int, uses_within: bool) -> Report:
    try:
        trial = run_trial(seed, uses_within=uses_within)
    except SimulationError as error:
        program = draw_program(seed, uses_within=uses_within)
        return Report(True, "\n  ".join(map(str, [error, program.setup, *program.callers()])))
    return Report(trial.failures() > 0, str(trial))


if __name__ == "__main__":
    sys.exit(main())
