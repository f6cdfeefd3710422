"""Inject known bugs one at a time, and check that the simulation detects each (`make bugs`).

Each bug in the catalogue is applied to a copy of the tree. Up to 300 seeds are tried, starting at
the recorded one, until one detects the bug. `--from-zero` starts at seed 0 instead, and prints the
values to put in `recorded.py`. `--tenth N` takes every tenth bug, as CI does for each commit.

Exit status: 0 if all bugs were detected, 1 if one was not, 2 if the check itself is broken (a patch
no longer applies, or a seed also fails without the bug).
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tests.faults.simulation.bugs.catalogue import BUGS, TOPICS
from tests.faults.simulation.bugs.model import Bug
from tests.faults.simulation.bugs.recorded import NEWER_DISK_ACCESSES, RECORDED
from tests.patching import AT_ONCE, Edit, Workshop, WrongCheckError, try_all

MOST_SEEDS = 300


@dataclass(frozen=True)
class Found:
    """What came of the search for one bug."""

    bug: Bug
    seed: int | None  # that found it
    by: str
    text: str
    tried: int
    crashes: int
    seconds: float

    def row(self) -> str:
        """Return a line of the table."""
        where = f"seed {self.seed}" if self.seed is not None else "NOT FOUND"
        return (
            f"{self.bug.name:34} {self.by:10} {where:>10} {self.tried:4} tried"
            f" {self.crashes:3} crashed {self.seconds:6.1f} s  {self.text[:90]}"
        )


def search(
    shop: Workshop,
    bug: Bug,
    first: int,
    most: int,
    sound: set[tuple[int, str]],
    baseline: Sequence[Edit] = (),
) -> Found:
    """Run seeds with a bug in place, and the one that finds it without the bug.

    `sound` has the seeds that passed without a bug, and what the run was about: many
    bugs are found by the same seed. The edits in `baseline` are applied to both runs.
    """
    began, about = time.monotonic(), TOPICS.get(bug, "")
    with shop.changed((*baseline, *bug.changes)):
        answer = _hunt(shop, first, most, about)
    seed = answer["seed"]
    if seed is not None and (seed, about) not in sound:
        with shop.changed(baseline):
            without_bug = _hunt(shop, seed, 1, about)
        if without_bug["seed"] is not None:
            raise WrongCheckError(
                f"{bug}: seed {seed} fails without the bug, too: {answer['text']}"
            )
        sound.add((seed, about))
    tried = most if seed is None else seed - first + 1
    text = answer["text"].splitlines()[0] if answer["text"] else ""
    seconds = time.monotonic() - began
    return Found(bug, seed, answer["by"], text, tried, answer["crashes"], seconds)


def _hunt(shop: Workshop, first: int, most: int, about: str) -> dict[str, Any]:
    ran = shop.python("-m", "tests.faults.simulation.bugs.hunt", str(first), str(most), about)
    try:
        answer: dict[str, Any] = json.loads(ran.stdout.strip().splitlines()[-1])
    except (ValueError, IndexError):
        raise WrongCheckError(f"the hunt failed:\n{ran.stdout[-3000:]}") from None
    return answer


def select(names: Sequence[str], tenth: int | None) -> list[Bug]:
    """Return the bugs whose name contains one of `names`, if any are given, or a tenth of them."""
    bugs = [bug for bug in BUGS if not names or any(name in bug.name for name in names)]
    return bugs if tenth is None else bugs[tenth::10]


def main() -> int:
    """Search for all bugs, or some; print the table."""
    parser = argparse.ArgumentParser(prog="make bugs", description=__doc__.splitlines()[0])
    parser.add_argument("only", nargs="*", help="parts of the names of those to search for")
    parser.add_argument("--from-zero", action="store_true", help="all bugs, from seed 0 on")
    parser.add_argument("--most", type=int, default=MOST_SEEDS, help="seeds to try for each")
    parser.add_argument("--jobs", type=int, default=AT_ONCE, help="searches at a time")
    parser.add_argument("--tenth", type=int, choices=range(10), help="only this tenth of the bugs")
    options = parser.parse_args()
    bugs = select(options.only, options.tenth)

    sound: set[tuple[int, str]] = set()

    def attempt(shop: Workshop, bug: Bug) -> Found:
        first = 0 if options.from_zero else RECORDED[bug.name][0]
        is_unchanged = options.from_zero or TOPICS.get(bug) in ("elections", "reads")
        return search(
            shop, bug, first, options.most, sound, () if is_unchanged else NEWER_DISK_ACCESSES
        )

    began = time.monotonic()
    found = 0
    try:
        for bug in bugs:
            for change in bug.changes:
                change.check()
        for outcome in try_all(bugs, attempt, at_once=options.jobs):
            print(outcome.row(), flush=True)
            found += outcome.seed is not None
    except WrongCheckError as error:
        print(error, file=sys.stderr)
        return 2
    print(f"{found} of {len(bugs)} bugs found in {time.monotonic() - began:.0f} s")
    return 0 if found == len(bugs) else 1


if __name__ == "__main__":
    sys.exit(main())
