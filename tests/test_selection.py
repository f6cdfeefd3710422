"""Tests of the split into quick and slow tests."""

from __future__ import annotations

import os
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
}


@pytest.mark.parametrize(
    ("arguments", "expected", "last_line"),
    [
        ("", "cheap costly program smoke", "4 passed"),
        ("--quick", "cheap smoke", "2 slow tests were left out"),
        ("--quick -p xdist -n 1", "cheap smoke", "2 slow tests were left out"),
        ("-m slow", "costly program", "2 passed"),
        ("--quick tests/unit", "cheap", "1 slow test was left out"),
        ("--quick -k costly", "", "1 slow test was left out"),
        ("--quick tests/e2e/test_b.py", "program smoke", "2 passed"),
        ("--quick tests/unit/test_a.py::test_costly", "costly", "1 passed"),
    ],
)
def test_a_slow_test_runs_or_is_counted_in_the_last_line(
    tmp_path: Path, arguments: str, expected: str, last_line: str
) -> None:
    for name, source in FILES.items():
        path = tmp_path / "tests" / name
        path.parent.mkdir(parents=True)
        path.write_text(f"import pytest\n{source}")
    (tmp_path / "tests/__init__.py").touch()
    shutil.copy(ROOT / "tests/selection.py", tmp_path / "tests")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)

    lines = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-rp", "-p", "timeout", *arguments.split()],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    ).stdout.splitlines()

    passed = [line.split("::test_")[1] for line in lines if line.startswith("PASSED")]
    assert sorted(passed) == expected.split()
    assert lines[-1].startswith(last_line)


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
