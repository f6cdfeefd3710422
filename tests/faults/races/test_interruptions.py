"""Interrupt public calls with signal handlers, at some of their points."""

import subprocess
import sys

import pytest

from tests.faults.races.interruptions import WORLDS

SHARE = 0.02


@pytest.mark.timeout(120)
def test_signal_handlers_may_raise_or_call_at_any_point_of_any_call():
    """In a process of its own: what an exception has interrupted there may stay behind."""
    ran = subprocess.run(
        [sys.executable, "-m", "tests.faults.races.interruptions", "--share", str(SHARE)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )

    assert ran.returncode == 0, ran.stdout[-5000:]
    assert ran.stdout.count("calls=") == len(WORLDS)
