"""Test that examples/order.py resumes after Ctrl-C and after `kill -9`."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from examples.ports import free_address

ROOT = Path(__file__).parents[3]


@pytest.mark.timeout(120)
def test_only_the_step_in_which_it_was_killed_runs_again_and_has_the_same_key(tmp_path):
    command, said = [sys.executable, "-m", "examples.order", free_address()], []
    for last, number in (("reserve", signal.SIGINT), ("pack", signal.SIGKILL), ("order", 0)):
        with subprocess.Popen(
            command,
            cwd=tmp_path,
            env={"PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            for line in process.stdout:
                said.append(line.strip())
                if line.startswith(last):
                    process.send_signal(number)

    steps = [line.split()[0] for line in dict.fromkeys(said)]
    assert steps == ["reserve", "charge", "pack", "send", "order"]
    assert [line.split()[0] for line in said[:3]] == steps[:3]
    assert said[-1] == "order 17: reserve, charge, pack, send"
