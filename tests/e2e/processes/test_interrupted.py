"""Test that an interrupted test run leaves no process behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raft.testing.cluster import wait_for
from tests.amounts import amount

pytestmark = pytest.mark.fresh

ROOT = Path(__file__).parents[3]
WAIT_TIMEOUT = 50.0  # seconds


def processes_of(mark: str) -> list[int]:
    """Return the processes that were started with a mark in their environment, and run."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                environment = (entry / "environ").read_bytes()
            except OSError:
                continue  # just ended, or somebody else's
            if mark.encode() in environment:
                found.append(int(entry.name))
    return found


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="looks for processes in /proc")
@pytest.mark.timeout(120)
def test_nobody_is_left(tmp_path: Path) -> None:
    mark = f"interrupted {tmp_path}"
    with (tmp_path / "log").open("wb") as log:
        run = subprocess.Popen(
            [sys.executable, "-m", "pytest", "tests/e2e/processes/test_kill_rounds.py"],
            cwd=ROOT,
            stdout=log,
            stderr=log,
            # /proc shows the environment of the fork server, which keeps Python's variables.
            env=os.environ | {"PYTHON_TEST_RUN": mark},
            start_new_session=True,
        )
    try:
        count = amount(5, full=4)  # with pytest, and its fork server if it has one
        wait_for(lambda: len(processes_of(mark)) >= count, WAIT_TIMEOUT, "three members")
        os.killpg(run.pid, signal.SIGINT)  # as the keyboard does
        run.wait(WAIT_TIMEOUT)

        wait_for(lambda: not processes_of(mark), WAIT_TIMEOUT, "the end of all processes")
    finally:
        run.kill()
        run.wait()
        for process in processes_of(mark):
            os.kill(process, signal.SIGKILL)
