"""Test the errors of Django, Django REST framework, Flask and Starlette in their own views."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_a_view_responds_to_an_error_of_the_state_machine_as_to_its_own(tmp_path):
    command = [sys.executable, Path(__file__).with_name("framework_errors.py"), tmp_path / "s"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert done.returncode == 0, done.stderr
    assert done.stdout == ""
