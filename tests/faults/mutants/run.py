"""Run mutation tests on the consensus code (`make faults NAME=mutants`).

Mutants are generated from all modules of the engine and the roles, and sampled with a seed. They go
into a temporary copy of the tree. Each faces the unit tests that reach it until one fails, first
those that are named like its file, and then the quickest. A test that hangs counts as a failure.
Surviving mutants are printed: each is either an untested rule or a change with no visible effect.

Exit status: 0 if enough mutants are killed, 1 if too few are, 2 if the tests fail without a mutant.
"""

import argparse
import hashlib
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.faults.mutants import plugin
from tests.faults.mutants.mutants import Mutant, mutants_of
from tests.faults.mutants.switches import Switches
from tests.patching import AT_ONCE, ROOT, Workshop, WrongCheckError, try_all

FOLDERS = ("raft/consensus", "raft/engine")
FILES = ("raft/encoding/entries.py", "raft/sessions.py")
TESTS = (
    "tests/unit/code_name",
    "tests/unit/engine",
    "tests/unit/roles",
    "tests/unit/paper",
    "tests/unit/test_bootstrap.py",
    "tests/unit/test_entries.py",
    "tests/unit/test_sessions.py",
)
WANTED = 0.75  # of the mutants must be caught; some of the others cannot be
LONGEST_RUN = 900.0  # seconds; a single test that hangs ends much earlier, and has failed
PASSED = 0  # what pytest exits with
PYTEST = ("-m", "pytest", "-x", "-q", "--tb=no", "--no-header", "-p", "no:cacheprovider")


def judge(shop: Workshop, mutants: Sequence[Mutant], tests: Sequence[str]) -> list[str]:
    """Return the plugin's verdict on each mutant. Raise unless the tests pass without any."""
    edits = [
        Switches(file, {number: each for number, each in enumerate(mutants) if each.file == file})
        for file in {each.file for each in mutants}
    ]
    modules = ",".join(Path(each.file).stem for each in mutants)
    with shop.changed(edits):
        ran = shop.python(*PYTEST, "-p", plugin.__name__, f"--mutated={modules}", *tests)
    if ran.returncode != PASSED:
        raise WrongCheckError(f"the tests fail without any mutant:\n{ran.stdout[-3000:]}")
    return re.findall(rf"(?m)^{plugin.PREFIX}(.+)$", ran.stdout)


def find_survivors(
    shop: Workshop, mutants: Sequence[Mutant], tests: Sequence[str] = TESTS
) -> list[Mutant]:
    """Return the mutants with which all tests pass, and print the test that catches each other."""
    survivors = []
    for mutant, verdict in zip(mutants, judge(shop, mutants, tests), strict=True):
        is_undecided = verdict == plugin.UNDECIDED
        if verdict == plugin.SURVIVED or (
            is_undecided and survives_in_new_process(shop, mutant, tests)
        ):
            survivors.append(mutant)
        else:
            print(f"{mutant}: {plugin.CAUGHT if is_undecided else verdict}")
    return survivors


def survives_in_new_process(shop: Workshop, mutant: Mutant, tests: Sequence[str]) -> bool:
    """Return True if all tests pass, in their usual order, with a mutant written to its file."""
    with shop.changed([mutant]):
        try:
            return shop.python(*PYTEST, *tests, timeout=LONGEST_RUN).returncode == PASSED
        except subprocess.TimeoutExpired:
            return False


def drawn(seed: int, count: int, *only: str) -> list[Mutant]:
    """Return some of the mutants whose file or function contains one of the strings, if any.

    Whether one is drawn before another depends on these two alone: changes elsewhere in the
    sources leave most of a seed's mutants as they were.
    """
    files = [path for folder in FOLDERS for path in sorted((ROOT / folder).rglob("*.py"))]
    every = [
        mutant
        for path in (*files, *(ROOT / file for file in FILES))
        for mutant in mutants_of(str(path.relative_to(ROOT)), path.read_text())
        if not only or any(each in f"{mutant.file} {mutant.function}" for each in only)
    ]
    return sorted(every, key=lambda m: hashlib.sha256(f"{seed} {m}".encode()).digest())[:count]


def main() -> int:
    """Run the check, print what survived and the score."""
    parser = argparse.ArgumentParser(
        prog="make faults NAME=mutants", description=__doc__.splitlines()[0]
    )
    parser.add_argument("only", nargs="*", help="part of a file's or function's name")
    parser.add_argument("--seed", type=int, default=0, help="draws the mutants (0)")
    parser.add_argument("--count", type=int, default=200, help="how many (200)")
    parser.add_argument("--jobs", type=int, default=AT_ONCE, help=f"processes ({AT_ONCE})")
    options = parser.parse_args()
    # Each survivor runs every test that reaches it, so the full tier's amounts would cost minutes.
    os.environ.pop("RAFT_TEST_FULL", None)
    begun = time.monotonic()
    mutants = drawn(options.seed, options.count, *options.only)
    shares = [mutants[first :: options.jobs] for first in range(min(options.jobs, len(mutants)))]
    try:
        found = try_all(shares, find_survivors, at_once=options.jobs)
        survivors = sorted(str(each) for share in found for each in share)
    except WrongCheckError as error:
        print(error, file=sys.stderr)
        return 2
    for survivor in survivors:
        print(f"SURVIVED {survivor}")
    caught, seconds = len(mutants) - len(survivors), time.monotonic() - begun
    print(
        f"{caught} of {len(mutants)} caught, {caught / max(1, len(mutants)):.1%}, {seconds:.0f} s"
    )
    return 0 if caught >= WANTED * len(mutants) else 1


if __name__ == "__main__":
    sys.exit(main())
