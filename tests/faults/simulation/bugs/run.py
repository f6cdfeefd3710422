"""Inject known bugs one at a time, and check that the tests and the simulation detect them.

The test that a bug names must pass without the bug, and fail with it. The simulation must also find
the bugs in `SIMULATED`, in a search from seed 0. Each attempt runs in a forked process, with no
other change to the library.

Exit status: 0 if all bugs were detected, 1 if one was not, 2 if the check itself is broken (a patch
no longer applies, or a test or seed also fails without the bug).
"""

import argparse
import logging
import multiprocessing
import sys
import time
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import pytest
from _pytest.runner import runtestprotocol

from tests.amounts import parse_part
from tests.faults.simulation.bugs.catalogue import BUGS, SIMULATED, TOPICS
from tests.faults.simulation.bugs.model import Bug
from tests.faults.simulation.campaign.nemesis import Topic
from tests.faults.simulation.campaign.scenario import (
    DEFAULT_FAULT_SECONDS,
    SeedFailedError,
    run_seed,
)
from tests.patching import Change, WrongCheckError, inject

CHECKERS = ("invariant", "oracle", "liveness", "halt")  # a crash is only a side effect of a patch
NODES = (3, 5)  # seeds alternate between these sizes, because most bugs need three voters
SECONDS = 12.0  # of faults in a required search, whose bugs show early
TIMEOUT = 900  # seconds for one test or seed, which CI runs at the lowest priority


def in_fork(changes: Sequence[Change], function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of `function`, called in a child process that has `changes` applied."""

    def work() -> None:
        inject(changes)
        writer.send(function(*arguments))

    reader, writer = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=work)
    with writer:
        child.start()
    try:
        if not reader.poll(TIMEOUT):
            raise WrongCheckError(f"{arguments} hangs with the changes {changes}")
        return reader.recv()
    except EOFError:
        raise WrongCheckError(f"{arguments} crashed with the changes {changes}") from None
    finally:
        reader.close()
        child.kill()
        child.join()


def run_cases(cases: Sequence[pytest.Item]) -> str:
    """Return the first failure in the body of a test, or "" if there is none."""
    for case in cases:
        case.repr_failure = lambda error: error.exconly()  # much faster than a traceback
        for report in runtestprotocol(case, log=False):
            if report.failed and report.when == "call":
                return str(report.longrepr)
    return ""


def check_test(bug: Bug, cases: Sequence[pytest.Item]) -> bool:
    """Return True if one of a test's cases fails with `bug`, and print a row of the table."""
    if failure := in_fork((), run_cases, cases):
        raise WrongCheckError(f"{bug.caught_by} fails without the bug, too: {failure}")
    failure = in_fork(bug.changes, run_cases, cases)
    _print_row(bug, "test" if failure else "NOT CAUGHT", failure or f"{bug.caught_by} did not fail")
    return bool(failure)


def try_seed(seed: int, about: Topic, seconds: float) -> tuple[str, str] | None:
    """Return the checker that fails a seed and its message, or None if the seed passes."""
    logging.disable(logging.CRITICAL)
    try:
        run_seed(seed, NODES[seed % len(NODES)], seconds, about=about)
    except SeedFailedError as error:
        return error.found_by, str(error.__cause__)
    return None


@cache
def _require_pass(seed: int, about: Topic, seconds: float) -> None:
    if failure := in_fork((), try_seed, seed, about, seconds):
        raise WrongCheckError(f"seed {seed} fails without the bug, too: {failure[1]} ({about=})")


def search(bug: Bug, checkers: Sequence[str], most: int, seconds: float = SECONDS) -> bool:
    """Return True if one of `checkers` finds `bug` within `most` seeds, and print a row."""
    about = TOPICS.get(bug, "")
    for seed in range(most):
        checker, message = in_fork(bug.changes, try_seed, seed, about, seconds) or ("", "")
        if checker in checkers:
            _require_pass(seed, about, seconds)
            _print_row(bug, f"{checker}, seed {seed}", message)
            return True
    _print_row(bug, "NOT FOUND", f"in {most} seeds, by {' or '.join(checkers)}")
    return False


def _print_row(bug: Bug, verdict: str, detail: str) -> None:
    first_line = detail.partition("\n")[0]
    print(f"{bug.name:54} {verdict:19} {first_line[:160]}", flush=True)


class BugCheck:
    """A pytest plugin that checks bugs with the collected tests, instead of running these."""

    def __init__(self, bugs: Sequence[Bug], most: int) -> None:
        self._bugs, self._most = bugs, most

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        began, results = time.monotonic(), []
        try:
            for bug in self._bugs:
                cases = [
                    each for each in session.items if each.nodeid.split("[")[0] == bug.caught_by
                ]
                is_detected = check_test(bug, cases)
                if bug.name in SIMULATED:
                    is_detected &= search(bug, [SIMULATED[bug.name]], self._most)
                results.append(is_detected)
        except WrongCheckError as error:
            pytest.exit(str(error), 2)
        print(f"{sum(results)} of {len(results)} bugs detected in {time.monotonic() - began:.0f} s")
        session.testsfailed = results.count(False)
        return True


def main() -> int:
    """Check all bugs, or some, and print the table."""
    parser = argparse.ArgumentParser(
        prog="make faults NAME=bugs", description=__doc__.splitlines()[0]
    )
    parser.add_argument("only", nargs="*", default=[""], help="parts of the names of the bugs")
    parser.add_argument(
        "--from-zero", action="store_true", help="only report which bugs the simulation finds"
    )
    parser.add_argument("--most", type=int, default=300, help="seeds to try for each bug")
    parser.add_argument(
        "--clock", choices=["real", "virtual"], help="only the bugs whose tests use this clock"
    )
    parser.add_argument(
        "--part", type=parse_part, default="1/1", metavar="K/N", help="every Nth bug, from the Kth"
    )
    options = parser.parse_args()
    bugs = [bug for bug in BUGS if any(part in bug.name for part in options.only)]
    if not bugs:
        parser.error(f"no bug has any of {options.only} in its name")
    bugs = [bug for bug in bugs if options.clock in (None, bug.clock)]
    if not bugs:
        parser.error(f"none of these bugs has a test in {options.clock} time")
    if not bugs[options.part]:
        parser.error(f"this part has none of the {len(bugs)} bugs")
    bugs = bugs[options.part]
    try:
        for bug in bugs:
            for change in bug.changes:
                change.check()
        if options.from_zero:
            found = sum(search(bug, CHECKERS, options.most, DEFAULT_FAULT_SECONDS) for bug in bugs)
            print(f"the simulation found {found} of {len(bugs)} bugs")
            return 0
    except WrongCheckError as error:
        print(error, file=sys.stderr)
        return 2
    files = sorted({bug.caught_by.partition("::")[0] for bug in bugs})
    return min(2, pytest.main(["-qq", *files], [BugCheck(bugs, options.most)]))


if __name__ == "__main__":
    sys.exit(main())
