"""The pytest plugin that reports where the processor time goes. It never fails a test.

A test's cost includes its fixtures, and the child processes that it has waited for.
"""

import csv
import os
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

_LISTED_FILES = 15
_MIN_REPORTED_SECONDS = 30  # a shorter run needs no list
_STARTED = pytest.StashKey[tuple[float, ...]]()
_process_time, _monotonic = time.process_time, time.monotonic  # tests replace the clocks


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--costs", type=Path, help="write the seconds of each test to a CSV file: --costs=FILE"
    )


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # xdist's workers send their reports to the controller
        config.pluginmanager.register(_Costs(config.getoption("costs")))


def _read_clocks() -> tuple[float, ...]:
    times = os.times()
    return _process_time(), times.children_user + times.children_system, _monotonic()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    # The runner of seeded bugs bypasses the hook `pytest_runtest_protocol`.
    item.stash[_STARTED] = _read_clocks()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    if report.when == "teardown":
        clocks = zip(_read_clocks(), item.stash[_STARTED], strict=True)
        report.seconds = [round(now - before, 3) for now, before in clocks]
    return report


class _Costs:
    """Adds up the reports. It writes each row at once, so that an interrupted run leaves them."""

    def __init__(self, path: Path | None) -> None:
        self._path = path and path.resolve()
        self._by_file: Counter[str] = Counter()
        if self._path:
            self._path.write_text("test,own,children,wall\n")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not hasattr(report, "seconds"):
            return
        own, children, _ = report.seconds
        self._by_file[report.nodeid.partition("::")[0]] += own + children
        if self._path:
            with self._path.open("a", encoding="utf-8", newline="") as file:
                csv.writer(file).writerow([report.nodeid, *report.seconds])

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        total = self._by_file.total()
        if total >= _MIN_REPORTED_SECONDS:
            terminalreporter.section(f"the costliest files, of {total:.0f} processor seconds")
            for name, seconds in self._by_file.most_common(_LISTED_FILES):
                terminalreporter.write_line(f"{seconds:7.1f} {name}")
