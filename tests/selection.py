"""The pytest plugin that splits the suite into the tests of `make test` and `make test-slow`.

Plain pytest runs both sets. `--quick` leaves out the slow tests, and `-m slow` runs only those.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

_TESTS = Path(__file__).parent
_SLOW_FOLDERS = (_TESTS / "e2e", _TESTS / "faults")
# Seconds. The limit is for hangs, and a test that computes may get a fraction of a slow core.
_SLOW_TIMEOUT = 240
_LEFT_OUT = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--quick",
        action="store_true",
        help="leave out the tests marked slow, except in files that the command line names",
    )


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Iterator[None]:
    """Mark the tests of the slow folders before `-m` selects, and apply `--quick` afterwards."""
    folder_is_slow = {
        path: any(path.is_relative_to(folder) for folder in _SLOW_FOLDERS)
        for path in {item.path for item in items}
    }
    for item in items:
        if folder_is_slow[item.path] and not item.get_closest_marker("quick"):
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(_SLOW_TIMEOUT))
    yield
    if config.getoption("quick"):
        _leave_out_slow_tests(config, items)


def _leave_out_slow_tests(config: pytest.Config, items: list[pytest.Item]) -> None:
    named = {(config.invocation_params.dir / arg.split("::")[0]).resolve() for arg in config.args}
    kept: list[pytest.Item] = []
    left_out: list[pytest.Item] = []
    for item in items:
        is_left_out = item.get_closest_marker("slow") and item.path.resolve() not in named
        (left_out if is_left_out else kept).append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=left_out)
    if hasattr(config, "workeroutput"):  # with xdist, only the workers collect
        config.workeroutput["left_out"] = len(left_out)
    else:
        config.stash[_LEFT_OUT] = len(left_out)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Receive the number of tests that were left out from a worker of xdist."""
    if count := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[_LEFT_OUT] = count


def pytest_unconfigure(config: pytest.Config) -> None:
    """Print how many tests were left out, below pytest's own summary."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter and (count := config.stash.get(_LEFT_OUT, 0)):
        tests = "1 slow test was" if count == 1 else f"{count} slow tests were"
        reporter.write_line(f"{tests} left out. Run `make test-slow`, or name a file in ARGS.")
