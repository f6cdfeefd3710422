"""Run the recorded Django projects that use Django's tasks."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
PROGRAM = Path("programs/django6/program.py")  # in a released set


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
