"""A run fails for our own deprecation warnings, but not for third-party ones."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]

PACKAGE = """
import warnings

def deprecated():
    warnings.warn("use something else", DeprecationWarning, stacklevel=2)

def outdated():
    deprecated()
"""

TESTS = """
import contextlib, pathlib, sys, threading

sys.path.append(str(pathlib.Path(__file__).parent / "site-packages"))
import package

def test_main_thread():
    package.deprecated()

def test_thread_that_swallows_errors():
    def work():
        with contextlib.suppress(Exception):
            package.deprecated()

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()

def test_third_party():
    package.outdated()
"""


def run(folder: Path, test: str, processes: int) -> subprocess.CompletedProcess[str]:
    """Run one of `TESTS` with this project's settings."""
    (folder / "site-packages").mkdir()
    (folder / "site-packages/package.py").write_text(PACKAGE)
    (folder / "test_sample.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider"]
    command += ["-c", "pyproject.toml", f"--rootdir={folder}", f"--confcutdir={folder}"]
    command += [f"--numprocesses={processes}", f"{folder}/test_sample.py::{test}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("test", "processes"), [("test_main_thread", 0), ("test_thread_that_swallows_errors", 1)]
)
def test_a_deprecated_call_in_our_code_fails_the_run(
    tmp_path: Path, test: str, processes: int
) -> None:
    done = run(tmp_path, test, processes)
    assert done.returncode == 1, done.stdout + done.stderr
    assert f"deprecated feature: {tmp_path}/test_sample.py:" in done.stdout.splitlines()[-1]


def test_a_deprecated_call_inside_another_package_is_only_listed(tmp_path: Path) -> None:
    done = run(tmp_path, "test_third_party", processes=1)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "DeprecationWarning: use something else" in done.stdout
