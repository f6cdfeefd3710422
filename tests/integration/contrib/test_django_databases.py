"""Test steps inside Django's transactions, and the database connections of async steps."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_a_rollback_never_loses_a_recorded_step_silently(tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "tests.integration.contrib.django_databases", tmp_path / "db"],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        timeout=55,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {  # each function's result or error, and the committed rows
        "retry_inside": ["StepError", ""],
        "wait_inside": ["StepError", ""],
        "error_before_the_commit": ["ConnectionError", ""],
        "replay_after_the_commit": [None, "abc"],
        "only_reads": [None, "a"],
        "handled_rollback": [None, "b"],
        "savepoint_of_the_step": [None, ""],
        "async_steps": [["Asia/Tokyo", "Asia/Tokyo", True], "aa"],
        "deployment": [None, "ab"],
    }
    assert "Open the transaction inside one step" in done.stderr
