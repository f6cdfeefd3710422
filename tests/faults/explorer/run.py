"""Interrupt stories at each message and disk write. Exit with 1 if a run fails.

python -m tests.faults.explorer.run --jobs 2 --pairs 100
python -m tests.faults.explorer.run readmission --part 1/10
python -m tests.faults.explorer.run readmission --fault 17:power:n2
"""

import argparse
import logging
import multiprocessing
import random
import re
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack

from tests.amounts import parse_part
from tests.faults.explorer.exploration import (
    COMMAND,
    KINDS,
    Case,
    Fault,
    Run,
    random_pairs,
    single_faults,
)
from tests.faults.explorer.stories import STORIES


def _fault(text: str) -> Fault:
    if not (found := re.fullmatch(rf"([1-9]\d*):({'|'.join(KINDS)}):(n\d)", text)):
        raise argparse.ArgumentTypeError(f"expected POINT:KIND:HOST, with a kind of {[*KINDS]}")
    return Fault(int(found[1]), found[2], found[3])


def parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the arguments, or exit with a message."""
    parser = argparse.ArgumentParser(
        COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("stories", nargs="*", metavar="STORY", help=f"default: {', '.join(STORIES)}")
    add("--seed", type=int, default=0, help="selects the schedule")
    add(
        "--part",
        type=parse_part,
        default="1/1",
        metavar="K/N",
        help="only every Nth run, from the Kth",
    )
    add("--pairs", type=int, default=0, help="further runs of each story, with two random faults")
    add("--fault", type=_fault, action="append", default=[], help="play one run with these faults")
    add("--jobs", type=int, default=1, help="number of worker processes")
    options = parser.parse_args(arguments)
    if unknown := set(options.stories) - set(STORIES):
        parser.error(f"unknown story {min(unknown)!r}: choose from {', '.join(STORIES)}")
    if options.fault and len(options.stories) != 1:
        parser.error("--fault needs exactly one story")
    return options


def play(case: Case) -> str:
    """Return the report of a run that fails, or else ""."""
    return Run(case).play()


def explore(name: str, options: argparse.Namespace, play_all: Callable[..., object]) -> list[str]:
    """Print a story's summary, and return the reports of its failed runs."""
    if options.fault:
        return list(filter(None, [play(Case(name, options.seed, tuple(options.fault)))]))
    calm, began = Run(Case(name, options.seed)), time.monotonic()
    if report := calm.play():
        return [report]
    cases = list(single_faults(calm))
    rng = random.Random(f"{name} {options.seed}")
    rng.shuffle(cases)  # so that a part has all kinds of faults
    cases = [*cases[options.part], *random_pairs(calm, options.pairs, rng)]
    reports = list(filter(None, play_all(play, cases)))
    print(
        f"{name}: points={len(calm.points)} runs={len(cases)} failed={len(reports)}"
        f" seconds={time.monotonic() - began:.0f}",
        flush=True,
    )
    return reports


def main(arguments: Sequence[str] | None = None) -> int:
    """Explore the stories that the command line selects, and return the exit status."""
    options, status = parse_options(arguments), 0
    with ExitStack() as stack:
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable()
        play_all = map
        if options.jobs > 1:
            context = multiprocessing.get_context("spawn")
            pool = ProcessPoolExecutor(options.jobs, context, logging.disable)
            play_all = stack.enter_context(pool).map
        for name in options.stories or STORIES:
            if reports := explore(name, options, play_all):
                print(reports[0], *(each.rpartition("\n")[2] for each in reports[1:]), sep="\n")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
