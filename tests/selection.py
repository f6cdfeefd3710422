"""The pytest plugin that sorts the tests into quick ones, slow ones, and those of the full tier.

Plain pytest runs them all. `make test` passes `--quick`, `make test-slow` selects
`-m "slow and not full"`, and `make check-full` selects `-m full`.
"""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

_TESTS = Path(__file__).parent
_SLOW_FOLDERS = (_TESTS / "e2e", _TESTS / "faults")
# Seconds. The limit is for hangs, and a test that computes may get a fraction of a slow core.
_SLOW_TIMEOUT = 240
_HAS_LEFT_OUT = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--quick",
        action="store_true",
        help="leave out the tests marked slow, except in files that the command line names",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save `--quick` the import of files without a quick test. Named files do not get here."""
    if not config.getoption("quick"):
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
    return (_is_in_slow_folder(path) and "mark.quick" not in source) or re.search(
        r"^pytestmark = \[?pytest\.mark\.(slow|full)\b", source, re.MULTILINE
    ) is not None


@cache
def _is_in_slow_folder(path: Path) -> bool:
    return any(path.is_relative_to(folder) for folder in _SLOW_FOLDERS)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Iterator[None]:
    """Complete the marks before `-m` selects, and apply `--quick` afterwards."""
    for item in items:
        is_in_slow_folder = _is_in_slow_folder(item.path) and not item.get_closest_marker("quick")
        if is_in_slow_folder or item.get_closest_marker("full"):
            item.add_marker(pytest.mark.slow)
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(_SLOW_TIMEOUT))
    _unmark_kept_cases(items)
    yield
    if config.getoption("quick"):
        _leave_out_slow_tests(config, items)


def _unmark_kept_cases(items: list[pytest.Item]) -> None:
    """Take `full(keep=n)` off n cases of its test, evenly spaced from the first to the last."""
    tests: dict[str, list[pytest.Item]] = {}
    for item in items:
        marks = list(item.iter_markers("full"))
        if len(marks) == 1 and "keep" in marks[0].kwargs:  # a case may have a mark of its own
            tests.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in tests.values():
        mark = cases[0].get_closest_marker("full")
        count = min(mark.kwargs["keep"], len(cases))
        for number in range(count):
            cases[number * (len(cases) - 1) // max(count - 1, 1)].own_markers.remove(mark)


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
