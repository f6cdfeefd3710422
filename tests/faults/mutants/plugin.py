"""The pytest plugin that tries each mutant of `switches.py`, in a fork of the loaded test suite."""

import json
import os
import signal
import tempfile
import time
import traceback
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.faults.mutants import switches

CAUGHT, SURVIVED, UNDECIDED = "caught", "survived", "undecided"
PREFIX = "mutant: "
# A test hangs if it computes this many times longer than without the mutant, plus the margin.
_HANG_FACTOR, _HANG_MARGIN = 10, 2.0


class _Pass(NamedTuple):
    seconds: float  # of processor time
    reached: list[int]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--mutated", help="the module of each mutant, separated by commas")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    """Run all tests without a mutant, and then print a verdict for each mutant."""
    if session.testsfailed:
        pytest.exit("the tests cannot be collected", 1)
    passes = dict(zip(session.items, _run_in_fork(session.items), strict=False))
    if len(passes) < len(session.items):
        pytest.exit(f"{session.items[len(passes)].nodeid} has failed", 1)
    for number, module in enumerate(session.config.getoption("mutated").split(",")):
        print(f"\n{PREFIX}{_judge(number, module, passes)}", flush=True)
    return True


def _judge(number: int, module: str, passes: dict[pytest.Item, _Pass]) -> str:
    tests = [test for test, each in passes.items() if number in each.reached]
    tests.sort(key=lambda test: (module not in test.path.stem, passes[test].seconds))
    limits = [_HANG_FACTOR * passes[test].seconds + _HANG_MARGIN for test in tests]
    passed = len(_run_in_fork(tests, number, limits))
    if passed < len(tests):  # a test that needs its usual predecessors proves nothing
        is_sound = _run_in_fork([tests[passed]], limits=[limits[passed]])
        return f"{CAUGHT} by {tests[passed].nodeid}" if is_sound else UNDECIDED
    # A fork is too late for code that runs during imports.
    return UNDECIDED if number in switches.reached else SURVIVED


def _run_in_fork(
    tests: Sequence[pytest.Item], mutant: int = -1, limits: Sequence[float] = ()
) -> list[_Pass]:
    """Run tests until one fails, crashes or exceeds its limit. Return those that have passed."""
    with tempfile.TemporaryDirectory(prefix="t") as folder:
        record = Path(folder, "passes")
        record.touch()
        if child := os.fork():
            os.waitpid(child, 0)
            return [_Pass(*json.loads(line)) for line in record.read_text().splitlines()]
        try:
            switches.active = mutant
            os.environ |= {switches.VARIABLE: str(mutant), "PYTEST_DEBUG_TEMPROOT": folder}
            _run(tests, limits, record)
        except Exception:  # noqa: BLE001 - the root of a process
            traceback.print_exc()
        finally:
            os._exit(0)


def _run(tests: Sequence[pytest.Item], limits: Sequence[float], record: Path) -> None:
    with record.open("w") as file:
        for test, following, limit in zip_longest(tests, tests[1:], limits):
            switches.reached.clear()
            signal.setitimer(signal.ITIMER_VIRTUAL, limit or 0)  # its signal ends the process
            began = time.process_time()
            test.ihook.pytest_runtest_protocol(item=test, nextitem=following)
            if test.session.testsfailed:
                return
            passed = _Pass(time.process_time() - began, list(switches.reached))
            print(json.dumps(passed), file=file, flush=True)
