"""Runs promtool on the files of examples/monitoring."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[3] / "examples/monitoring"
PROMTOOL = shutil.which("promtool")

needs_promtool = pytest.mark.skipif(
    PROMTOOL is None and "CI" not in os.environ, reason="needs promtool, of Prometheus"
)


def promtool(*arguments: str | Path) -> None:
    assert PROMTOOL is not None, "promtool is not installed: see .ci/run"
    run = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
