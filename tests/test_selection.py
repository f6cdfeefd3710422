"""Tests of the split into quick tests, slow tests and the full tier, and of their costs."""

import csv
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent
FILES = {
    "unit/test_a.py": "def test_cheap(): pass\n@pytest.mark.slow\ndef test_costly(): pass\n",
    "e2e/test_b.py": "def test_program(): pass\n@pytest.mark.quick\ndef test_smoke(): pass\n",
    "unit/test_c.py": "@pytest.mark.full\ndef test_variant(): pass\n",
    "unit/test_d.py": "pytestmark = pytest.mark.slow\ndef test_marked(): pass\n",
    "faults/test_e.py": "def test_fault(): pass\n",
}
CASES = """
@pytest.mark.full(keep=3)
@pytest.mark.parametrize("number", range(5))
def test_many(number): pass

@pytest.mark.full(keep=1)
@pytest.mark.parametrize("number", [pytest.param(0, marks=pytest.mark.full), 1, 2])
def test_few(number): pass
"""
COMPUTING = """
import subprocess, sys
WORK = "import time\\nwhile time.process_time() < 0.2: pass"
def test_child(): subprocess.run([sys.executable, "-c", WORK])
"""
LEFT_OUT = "Slow tests were left out"


def run_pytest(folder: Path, files: dict[str, str], arguments: str) -> list[str]:
    """Run a suite of `files` with this project's settings, and return the lines of its output."""
    for name, source in files.items():
        path = folder / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"import pytest\n{source}")
    (folder / "tests/__init__.py").touch()
    (folder / "tests/support").mkdir()
    for name in ("selection.py", "deprecations.py", "support/costs.py"):
        shutil.copy(ROOT / "tests" / name, folder / "tests" / name)
    shutil.copy(ROOT / "pyproject.toml", folder)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-rp", "-p", "timeout", *shlex.split(arguments)],
        cwd=folder,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    ).stdout.splitlines()


def passed(lines: list[str]) -> list[str]:
    return sorted(line.split("::test_")[1] for line in lines if line.startswith("PASSED"))


@pytest.mark.parametrize(
    ("arguments", "expected", "last_line"),
    [
        ("", "cheap costly fault marked program smoke variant", "7 passed"),
        ("--quick", "cheap smoke", LEFT_OUT),
        ("--quick -p xdist -n 1", "cheap smoke", LEFT_OUT),
        ("-m 'slow and not full'", "costly fault marked program", "4 passed"),
        ("-m full", "variant", "1 passed"),
        ("--quick tests/unit", "cheap", LEFT_OUT),
        ("--quick tests/faults", "", LEFT_OUT),
        ("--quick -k costly", "", LEFT_OUT),
        ("--quick tests/unit/test_c.py", "variant", "1 passed"),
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


def test_the_commit_tier_keeps_fixed_cases_of_a_costly_test(tmp_path: Path) -> None:
    lines = run_pytest(tmp_path, {"unit/test_a.py": CASES}, "-m 'slow and not full'")

    assert passed(lines) == ["few[1]", "many[0]", "many[2]", "many[4]"]


def test_the_cost_of_a_test_includes_its_children(tmp_path: Path) -> None:
    run_pytest(tmp_path, {"unit/test_a.py": COMPUTING}, "--costs costs.csv -p xdist -n 1")

    (row,) = csv.DictReader((tmp_path / "costs.csv").read_text().splitlines())
    assert row["test"] == "tests/unit/test_a.py::test_child"
    assert float(row["children"]) > 0.1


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
