"""The pytest plugin that splits the suite into the tests of `make test` and `make test-slow`.

Plain pytest runs both sets. `--quick` leaves out the slow tests, and `-m slow` runs only those.
The files in `medium.txt` count as slow, unless `--medium` is given. `--sample` is for `.ci/run`.
"""

import math
import random
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.amounts import commit_number

_TESTS = Path(__file__).parent
_SLOW_FOLDERS = (_TESTS / "e2e", _TESTS / "faults")
# Seconds. The limit is for hangs, and a test that computes may get a fraction of a slow core.
_SLOW_TIMEOUT = 240
_MEDIUM_FILES = {
    _TESTS / line
    for line in (_TESTS / "medium.txt").read_text().splitlines()
    if line and not line.startswith("#")
}
_SAMPLED_SHARE = 1 / 4
_HAS_LEFT_OUT = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--quick",
        action="store_true",
        help="leave out the tests marked slow, except in files that the command line names",
    )
    parser.addoption(
        "--medium", action="store_true", help="do not count the files in tests/medium.txt as slow"
    )
    parser.addoption(
        "--sample",
        choices=["cases", "files"],
        help="let the commit id choose a quarter of the cases of each test that is marked"
        " `sampled`, or a quarter of the tests of each file",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save `--quick` the import of files without a quick test. Named files do not get here.

    `--medium` is for other versions and systems, where every file should at least be imported.
    """
    if not config.getoption("quick") or config.getoption("medium"):
        return None
    # To find a named file, pytest also lists its siblings, which nobody has asked for.
    is_wanted = not _named_paths(config).isdisjoint(collection_path.parents)
    if is_wanted and collection_path.match("test_*.py") and _has_only_slow_tests(collection_path):
        _record_omission(config)
        return True
    return None


def _named_paths(config: pytest.Config) -> set[Path]:
    return {(config.invocation_params.dir / arg.split("::")[0]).resolve() for arg in config.args}


def _has_only_slow_tests(path: Path) -> bool:
    source = path.read_text(encoding="utf-8")
    return (
        path in _MEDIUM_FILES
        or (_is_in_slow_folder(path) and "mark.quick" not in source)
        or re.search(r"^pytestmark = \[?pytest\.mark\.slow\b", source, re.MULTILINE) is not None
    )


@cache
def _is_in_slow_folder(path: Path) -> bool:
    return any(path.is_relative_to(folder) for folder in _SLOW_FOLDERS)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Iterator[None]:
    """Mark the slow tests before `-m` selects, and apply the options afterwards."""
    for item in items:
        if _is_in_slow_folder(item.path) and not item.get_closest_marker("quick"):
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(_SLOW_TIMEOUT))
        if item.path in _MEDIUM_FILES and not config.getoption("medium"):
            item.add_marker(pytest.mark.slow)  # it keeps the time limit of a quick test
    yield
    if config.getoption("quick"):
        _leave_out_slow_tests(config, items)
    if config.getoption("sample"):
        _keep_sample(config, items)


def _keep_sample(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep a share of each group, and at least one test. All workers of xdist choose alike."""
    groups: dict[str, list[pytest.Item]] = {}
    for item in items:
        if config.getoption("sample") == "files":
            groups.setdefault(item.nodeid.partition("::")[0], []).append(item)
        elif item.get_closest_marker("sampled"):
            groups.setdefault(item.nodeid.partition("[")[0], []).append(item)
    commit = commit_number()
    left_out: set[pytest.Item] = set()
    for name, group in groups.items():
        size = math.ceil(len(group) * _SAMPLED_SHARE)
        left_out |= set(group) - set(random.Random(f"{commit} {name}").sample(group, size))
    items[:] = [item for item in items if item not in left_out]
    config.hook.pytest_deselected(items=list(left_out))


def _leave_out_slow_tests(config: pytest.Config, items: list[pytest.Item]) -> None:
    named = _named_paths(config)
    kept: list[pytest.Item] = []
    left_out: list[pytest.Item] = []
    for item in items:
        is_left_out = item.get_closest_marker("slow") and item.path.resolve() not in named
        (left_out if is_left_out else kept).append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=left_out)
    if left_out:
        _record_omission(config)


def _record_omission(config: pytest.Config) -> None:
    if hasattr(config, "workeroutput"):  # with xdist, only the workers collect
        config.workeroutput["has_left_out"] = True
    else:
        config.stash[_HAS_LEFT_OUT] = True


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Learn from a worker of xdist whether it has left tests out."""
    if getattr(node, "workeroutput", {}).get("has_left_out"):
        _record_omission(node.config)


def pytest_unconfigure(config: pytest.Config) -> None:
    """Report that tests were left out, below pytest's own summary."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter and _HAS_LEFT_OUT in config.stash:
        reporter.write_line(
            "Slow tests were left out. Run `make test-slow`, or name a file in ARGS."
        )
