"""Run mutation tests on the consensus code (`make mutants`).

Mutants are generated from all modules of the engine and the roles, and sampled with a seed. Each is
applied to a temporary copy of the tree. The tests of the mutated file run first, then those of the
engine, the roles and the paper's claims, until one fails. A test that hangs counts as a failure.
Surviving mutants are printed: each is either an untested rule or a change with no visible effect.

Exit status: 0 if enough mutants are killed, 1 if too few are, 2 if the tests fail without a mutant.
"""

from __future__ import annotations

import argparse
import hashlib
import subprocess
import sys
import time
from collections.abc import Sequence

from tests.faults.mutants.mutants import Mutant, mutants_of
from tests.patching import ROOT, Workshop, WrongCheckError, try_all

FOLDERS = ("raft/engine",)
FILES = ("raft/encoding/entries.py", "raft/sessions.py")
TESTS = ("tests/unit/engine", "tests/unit/roles", "tests/unit/paper")
WANTED = 0.75  # of the mutants must be caught; some of the others cannot be
LONGEST_RUN = 900.0  # seconds; a single test that hangs ends much earlier, and has failed
PASSED = 0  # what pytest exits with


def check(shop: Workshop) -> None:
    """Raise unless the tests pass without any mutant."""
    ran = run_tests(shop, TESTS)
    if ran.returncode != PASSED:
        raise WrongCheckError(f"the tests fail without any mutant:\n{ran.stdout[-3000:]}")


def is_caught(shop: Workshop, mutant: Mutant) -> bool:
    """Tell whether a test fails, or hangs, with a mutant in place.

    Those that are named like its file come first, alone: to load all others takes longer.
    """
    module = mutant.file.rpartition("/")[2]
    own = [str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob(f"test_{module}")]
    with shop.changed([mutant]):
        for tests in (own, TESTS) if own else (TESTS,):
            try:
                if run_tests(shop, tests).returncode != PASSED:
                    return True
            except subprocess.TimeoutExpired:
                return True
    return False


def run_tests(shop: Workshop, tests: Sequence[str]) -> subprocess.CompletedProcess[str]:
    """Run tests until the first failure."""
    options = ("-x", "-q", "--no-header", "-p", "no:cacheprovider")
    return shop.python("-m", "pytest", *options, *tests, timeout=LONGEST_RUN)


def drawn(seed: int, count: int, only: str = "") -> list[Mutant]:
    """Return some of the mutants whose file or function contains a string.

    Whether one is drawn before another depends on these two alone: changes elsewhere in the
    sources leave most of a seed's mutants as they were.
    """
    files = [path for folder in FOLDERS for path in sorted((ROOT / folder).rglob("*.py"))]
    every = [
        mutant
        for path in (*files, *(ROOT / file for file in FILES))
        for mutant in mutants_of(str(path.relative_to(ROOT)), path.read_text())
        if only in f"{mutant.file} {mutant.function}"
    ]
    return sorted(every, key=lambda m: hashlib.sha256(f"{seed} {m}".encode()).digest())[:count]


def main() -> int:
    """Run the check, print what survived and the score."""
    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__.splitlines()[0])
    parser.add_argument("only", nargs="?", default="", help="part of a file's or function's name")
    parser.add_argument("--seed", type=int, default=0, help="draws the mutants (0)")
    parser.add_argument("--count", type=int, default=200, help="how many (200)")
    options = parser.parse_args()
    begun = time.monotonic()
    mutants = drawn(options.seed, options.count, options.only)
    caught = 0
    try:
        for mutant, is_found in zip(mutants, try_all(mutants, is_caught, check), strict=True):
            caught += is_found
            if not is_found:
                print(f"SURVIVED {mutant}", flush=True)
    except WrongCheckError as error:
        print(error, file=sys.stderr)
        return 2
    seconds = time.monotonic() - begun
    print(
        f"{caught} of {len(mutants)} caught, {caught / max(1, len(mutants)):.1%}, {seconds:.0f} s"
    )
    return 0 if caught >= WANTED * len(mutants) else 1


if __name__ == "__main__":
    sys.exit(main())
