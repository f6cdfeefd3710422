"""Runs the simulator's command line in a child process."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def simulate(*arguments, hash_seed="0"):
    """Start the command line program in a process of its own."""
    return subprocess.Popen(
        [sys.executable, "-m", "tests.faults.simulation.campaign.run", *map(str, arguments)],
        cwd=ROOT,
        env=os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def output(process):
    text, _ = process.communicate()
    return process.returncode, text
