"""Tests of the split into quick and slow tests, and of the samples of `.ci/run`."""

import os
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.selection import _MEDIUM_FILES

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent
FILES = {
    "unit/test_a.py": "def test_cheap(): pass\n@pytest.mark.slow\ndef test_costly(): pass\n",
    "e2e/test_b.py": "def test_program(): pass\n@pytest.mark.quick\ndef test_smoke(): pass\n",
    "unit/test_c.py": "def test_medium(): pass\n",
    "unit/test_d.py": "pytestmark = pytest.mark.slow\ndef test_marked(): pass\n",
    "faults/test_e.py": "def test_fault(): pass\n",
}
CASES = {
    "unit/test_a.py": """
@pytest.mark.sampled
@pytest.mark.parametrize("number", range(8))
def test_many(number): pass

@pytest.mark.sampled
@pytest.mark.parametrize("number", range(2))
def test_few(number): pass
""",
    "unit/test_b.py": """
@pytest.mark.parametrize("number", range(6))
def test_unmarked(number): pass
""",
}
LEFT_OUT = "Slow tests were left out"


def run_pytest(folder: Path, files: dict[str, str], arguments: str, commit: str = "0") -> list[str]:
    """Run a suite of `files` with this project's settings, and return the lines of its output."""
    for name, source in files.items():
        path = folder / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"import pytest\n{source}")
    (folder / "tests/__init__.py").touch()
    (folder / "tests/medium.txt").write_text("# a comment\nunit/test_c.py\n")
    for name in ("tests/selection.py", "tests/amounts.py", "pyproject.toml"):
        shutil.copy(ROOT / name, folder / name)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-rp", "-p", "timeout", *arguments.split()],
        cwd=folder,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "RAFT_TEST_COMMIT": commit},
        capture_output=True,
        text=True,
        check=False,
    ).stdout.splitlines()


def passed(lines: list[str]) -> list[str]:
    return sorted(line.split("::test_")[1] for line in lines if line.startswith("PASSED"))


@pytest.mark.parametrize(
    ("arguments", "expected", "last_line"),
    [
        ("", "cheap costly fault marked medium program smoke", "7 passed"),
        ("--quick", "cheap smoke", LEFT_OUT),
        ("--quick -p xdist -n 1", "cheap smoke", LEFT_OUT),
        ("--quick --medium", "cheap medium smoke", LEFT_OUT),
        ("-m slow", "costly fault marked medium program", "5 passed"),
        ("--quick tests/unit", "cheap", LEFT_OUT),
        ("--quick tests/faults", "", LEFT_OUT),
        ("--quick -k costly", "", LEFT_OUT),
        ("--quick tests/unit/test_c.py", "medium", "1 passed"),
        ("--quick tests/e2e/test_b.py", "program smoke", "2 passed"),
        ("--quick tests/unit/test_a.py::test_costly", "costly", "1 passed"),
    ],
)
def test_a_slow_test_runs_or_is_mentioned_in_the_last_line(
    tmp_path: Path, arguments: str, expected: str, last_line: str
) -> None:
    lines = run_pytest(tmp_path, FILES, arguments)

    assert passed(lines) == expected.split()
    assert lines[-1].startswith(last_line)


def test_a_sample_of_cases_keeps_a_quarter_of_each_marked_test_and_all_other_tests(
    tmp_path: Path,
) -> None:
    names = passed(run_pytest(tmp_path, CASES, "--sample=cases"))

    assert Counter(name.split("[")[0] for name in names) == {"many": 2, "few": 1, "unmarked": 6}


def test_a_sample_of_files_keeps_a_quarter_of_each_file(tmp_path: Path) -> None:
    names = passed(run_pytest(tmp_path, CASES, "--sample=files"))

    assert Counter(name.startswith("unmarked") for name in names) == {False: 3, True: 2}


def test_the_commit_alone_chooses_the_sample(tmp_path: Path) -> None:
    first = passed(run_pytest(tmp_path, CASES, "--sample=cases", commit="abc"))
    in_workers = passed(run_pytest(tmp_path, CASES, "--sample=cases -p xdist -n 2", commit="abc"))
    of_another = passed(run_pytest(tmp_path, CASES, "--sample=cases", commit="abd"))

    assert first == in_workers != of_another


def test_each_medium_file_exists() -> None:
    assert [path for path in _MEDIUM_FILES if not path.is_file()] == []


def test_a_pytest_that_a_test_starts_does_not_clean_up_after_this_suite(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text("def test_a(tmp_path): print(tmp_path)")

    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", "-qs"],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
    )

    root = next(each for each in Path(output.split()[0]).parents if "pytest-of-" in each.name)
    assert not tmp_path.is_relative_to(root)
