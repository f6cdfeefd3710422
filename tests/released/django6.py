"""Run the recorded programs that need Django 6: `python -m tests.released.django6`.

Django 6 needs Python 3.12 or newer, so `make suites` runs this in an environment of its own. That
environment has only Django and the required dependencies, so this module imports nothing else.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

HERE = Path(__file__).resolve().parent
PROGRAM = Path("programs/django6/program.py")  # in a released set


def is_installed() -> bool:
    return int(version("django").partition(".")[0]) >= 6


def check(state: Path) -> Iterator[str]:
    """Run a copy of the Django project of a released set, and yield its error if it fails."""
    with tempfile.TemporaryDirectory() as temp:
        project = shutil.copytree((state / PROGRAM).parent, Path(temp) / "project")
        done = subprocess.run(
            [sys.executable, PROGRAM.name],
            env=os.environ | {"PYTHONPATH": str(HERE.parents[1])},
            cwd=project,
            capture_output=True,
            text=True,
            timeout=120,
        )
    if done.returncode:
        yield done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}"


def main() -> int:
    states = [state for state in sorted(HERE.iterdir()) if (state / PROGRAM).exists()]
    breaks = [f"BREAK {state.name}/django6: {why}" for state in states for why in check(state)]
    print(*breaks, f"released Django projects: {len(states)}, breaks: {len(breaks)}", sep="\n")
    return int(bool(breaks) or not states)


if __name__ == "__main__":
    sys.exit(main())
