"""Test that processes which look for free ports at the same time get different ones."""

import subprocess
import sys
from pathlib import Path

from examples.ports import free_address

PROGRAM = "from examples.ports import free_address; print(*[free_address() for _ in range(300)])"


def test_another_process_gets_other_ports():
    ours = {free_address() for _ in range(300)}

    theirs = subprocess.check_output(
        [sys.executable, "-c", PROGRAM], cwd=Path(__file__).parents[3], text=True
    ).split()

    assert len(theirs) == 300
    assert ours.isdisjoint(theirs)
