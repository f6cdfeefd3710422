"""Run the cluster simulation: replay one seed, or run many seeds and print statistics.

python -m tests.faults.simulation.campaign.run --seed 17 --nodes 3 --verbose
python -m tests.faults.simulation.campaign.run --count 300 --jobs 2
python -m tests.faults.simulation.campaign.run --count 20 --verify-determinism
python -m tests.faults.simulation.campaign.run --count 60 --service
python -m tests.faults.simulation.campaign.run --count 60 --forgetting
python -m tests.faults.simulation.campaign.run --count 60 --elections
python -m tests.faults.simulation.campaign.run --count 60 --losing
python -m tests.faults.simulation.campaign.run --count 60 --founding
python -m tests.faults.simulation.campaign.run --count 60 --activation
python -m tests.faults.simulation.campaign.run --count 60 --persistent
python -m tests.faults.simulation.campaign.run --count 20 --reads
python -m tests.faults.simulation.campaign.run --count 500 --releases

Exit status: 0 if all seeds passed, 1 if any seed failed.
"""

import argparse
import logging
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import zip_longest
from typing import NamedTuple

from raft.logs import write_directly
from raft.runtime import THREADS
from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.campaign.nemesis import Topic
from tests.faults.simulation.campaign.scenario import DEFAULT_FAULT_SECONDS, Result, run_seed

# Initial voter counts, indexed by the seed modulo 7. No other choice that is derived from the seed
# number has a period of 7, so the cluster size is independent of those choices.
_DEFAULT_CLUSTER_SIZES = (3, 5, 2, 3, 5, 1, 4)
_RELEASES_CLUSTER_SIZES = (3, 5, 3, 1, 3, 5, 3)
_RELEASES_SECONDS = 3.0  # a deployment that has begun by then is completed
_TOPIC_HELP = {
    "service": "also simulate slow state machines, small disks, slow backups and rolling upgrades",
    "forgetting": "also simulate disk rollbacks, data loss with two voters, and mistaken removals",
    "elections": "also simulate elections and handovers that only one particular server can win",
    "losing": "end each run with an undetectable rollback, and check that the lost writes are kept",
    "founding": "begin without a minority, and end by bootstrapping a wiped majority again",
    "activation": "also simulate the first use of new features while voters are silent",
    "persistent": "use state machines on disk, whose files are lost or replaced by older copies",
    "reads": "also simulate followers that ask a deposed leader for a read index",
    "releases": "simulate only deployments under RAFT_RELEASE, with faults at each of their stages",
}
_HASH_SEEDS = ("1", "2")  # PYTHONHASHSEED values used by --verify-determinism
# With --strict, every fault must occur at least once in a campaign of this many seeds.
_MIN_SEEDS_FOR_COVERAGE = 50
# Minimum averages per seed that --strict requires.
_MIN_AVERAGES = {"faults": 10.0, "leader_changes": 2.0, "acknowledged": 200.0}
# A trial of --elections or --forgetting lasts for whole elections, so a run has fewer faults and
# more leaders.
_MIN_AVERAGES_OF_TRIALS = _MIN_AVERAGES | {"faults": 5.0, "leader_changes": 8.0}
_MIN_AVERAGES_OF_RELEASES = {"faults": 1.0, "leader_changes": 2.0, "acknowledged": 10.0}


class Run(NamedTuple):
    """The parameters of one simulation run."""

    seed: int
    nodes: int
    seconds: float
    about: Topic = ""


class Outcome(NamedTuple):
    """The outcome of one run: its result if it passed, or the failure message."""

    run: Run
    result: Result | None
    failure: str = ""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds selected on the command line, and return the exit status."""
    argv = list(sys.argv[1:] if arguments is None else arguments)
    options = _parser().parse_args(argv)
    if options.verify_determinism:
        argv.remove("--verify-determinism")
        return 0 if verify_determinism(argv) else 1
    _log_to_stdout(options.verbose)
    seeds = range(options.seed, options.seed + options.count)
    is_releases = options.about == "releases"
    if options.nodes is None:
        options.nodes = _RELEASES_CLUSTER_SIZES if is_releases else _DEFAULT_CLUSTER_SIZES
    if options.seconds is None:
        options.seconds = _RELEASES_SECONDS if is_releases else DEFAULT_FAULT_SECONDS
    runs = [
        Run(seed, options.nodes[seed % len(options.nodes)], options.seconds, options.about)
        for seed in seeds
    ]
    began = THREADS.monotonic()
    results, failed = [], 0
    for outcome in _run_seeds(runs, options.jobs):
        if outcome.result is None:
            failed += 1
            print(f"FAILED seed={outcome.run.seed}\n{outcome.failure}", flush=True)
        else:
            results.append(outcome.result)
            print(outcome.result.line(), flush=True)
    print(summary(results, failed, THREADS.monotonic() - began), flush=True)
    gaps = find_coverage_gaps(results, options.about) if options.strict else []
    for text in gaps:
        print(f"FAILED: too little activity: {text}")
    return 1 if failed or gaps else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.faults.simulation.campaign.run",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds to run")
    parser.add_argument(
        "--nodes",
        type=int,
        nargs="+",
        help="initial number of voters; with several values, seeds cycle through them",
    )
    parser.add_argument("--seconds", type=float, help="virtual seconds of faults")
    topics = parser.add_mutually_exclusive_group()
    for topic, help_text in _TOPIC_HELP.items():
        topics.add_argument(
            f"--{topic}",
            action="store_const",
            const=topic,
            default="",
            dest="about",
            help=help_text,
        )
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    parser.add_argument(
        "--strict",
        action="store_true",
        help="also fail if the runs have too few faults, leader changes or writes",
    )
    parser.add_argument(
        "--verify-determinism",
        action="store_true",
        help="run the seeds twice with different PYTHONHASHSEED values, and compare the traces",
    )
    parser.add_argument("--verbose", action="store_true", help="print the full log of each run")
    return parser


def _log_to_stdout(is_verbose: bool) -> None:
    level = logging.DEBUG if is_verbose else logging.CRITICAL + 1
    logging.basicConfig(level=level, format="%(message)s", stream=sys.stdout)
    write_directly(is_verbose)  # log synchronously, so no record is dropped or reordered


def _run_seeds(runs: Sequence[Run], jobs: int) -> Iterator[Outcome]:
    """Run the seeds in `jobs` processes, and yield their outcomes in the order of `runs`."""
    if jobs == 1:
        yield from map(_run, runs)
        return
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, context, _log_to_stdout, (False,)) as pool:
        yield from pool.map(_run, runs)


def _run(run: Run) -> Outcome:
    try:
        return Outcome(run, run_seed(run.seed, run.nodes, run.seconds, about=run.about))
    except SimulationError as error:
        return Outcome(run, None, str(error))


def summary(results: Sequence[Result], failed: int, seconds: float) -> str:
    """Return a one-line summary of a campaign, with averages per seed."""
    count = max(len(results), 1)
    virtual = sum(r.seconds for r in results)
    return (
        f"passed={len(results)} failed={failed} took={seconds:.1f}s"
        f" seeds_per_second={len(results) / max(seconds, 1e-9):.2f}"
        f" virtual_hours={virtual / 3600:.2f} averages:"
        f" faults={sum(r.faults for r in results) / count:.1f}"
        f" leader_changes={sum(r.leader_changes for r in results) / count:.1f}"
        f" acknowledged={sum(r.acknowledged for r in results) / count:.0f}"
        f" unknown={sum(r.unknown for r in results) / count:.1f}"
        f" reads={sum(r.reads for r in results) / count:.0f}"
        f" installs={sum(r.installs for r in results) / count:.1f}"
        f" rebuilt={sum(r.rebuilt for r in results) / count:.1f}"
        f" recovery={sum(r.recovery for r in results) / count:.2f}s"
        f" virtual={virtual / count:.1f}s"
    )


def find_coverage_gaps(results: Iterable[Result], about: Topic = "") -> list[str]:
    """Return a message for each sign that the runs exercised the cluster too little.

    Reports averages below their minimum and, in a large campaign, faults that never occurred.
    """
    runs = list(results)
    minimums = _MIN_AVERAGES_OF_TRIALS if about in ("elections", "forgetting") else _MIN_AVERAGES
    if about == "releases":
        minimums = _MIN_AVERAGES_OF_RELEASES
    means = {name: sum(getattr(r, name) for r in runs) / max(len(runs), 1) for name in minimums}
    gaps = [
        f"{name} is {means[name]:.1f} on average, expected at least {minimum:g}"
        for name, minimum in minimums.items()
        if means[name] < minimum
    ]
    if len(runs) >= _MIN_SEEDS_FOR_COVERAGE:
        names = dict.fromkeys(name for result in runs for name in result.strikes)
        gaps += [
            f"fault {name} was never injected in {len(runs)} seeds"
            for name in names
            if not any(result.strikes.get(name) for result in runs)
        ]
    return gaps


def verify_determinism(arguments: Sequence[str]) -> bool:
    """Run the seeds in two interpreters with different hash seeds, and compare the output.

    Return True if every seed passed and produced the same trace in both.
    """
    command = [sys.executable, "-m", "tests.faults.simulation.campaign.run", *arguments]
    started = [
        subprocess.Popen(
            command,
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            stdout=subprocess.PIPE,
            text=True,
        )
        for hash_seed in _HASH_SEEDS
    ]
    first, second = [process.communicate()[0].splitlines()[:-1] for process in started]
    different = [pair for pair in zip_longest(first, second) if pair[0] != pair[1]]
    for one, other in different:
        print(f"NOT DETERMINISTIC\n  {one}\n  {other}")
    passed = sum("trace=" in line for line in first)
    print(f"{passed} seeds run twice, {len(different)} of them differ")
    return passed == len(first) > 0 and not different


if __name__ == "__main__":
    sys.exit(main())
