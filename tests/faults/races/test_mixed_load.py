"""Run the mixed load on real threads, and see that it catches planted races."""

import os
import re
import subprocess
import sys

import pytest

from tests.faults.races.mixed_load import PLANTS
from tests.patching import ROOT

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def run_load(tmp_path_factory):
    def run(*arguments):
        # Without the GIL, Python copies bytecode for each new thread, which would look like a leak.
        variables = {"TMPDIR": str(tmp_path_factory.mktemp("load")), "PYTHON_TLBC": "0"}
        return subprocess.run(
            [sys.executable, "-m", "tests.faults.races.mixed_load", *arguments],
            cwd=ROOT,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    return run


def test_the_load_holds_and_no_lock_is_missing(run_load):
    run = run_load("--locks")

    assert run.returncode == 0, run.stdout


@pytest.mark.full
def test_the_load_holds_when_threads_switch_often(run_load):
    run = run_load("--switch-interval=1e-5")

    assert run.returncode == 0, run.stdout


@pytest.mark.parametrize("name", PLANTS)
@pytest.mark.full
def test_the_load_catches_a_planted_race(run_load, name):
    run = run_load("--locks", "--switch-interval=1e-5", "--rounds=20", f"--plant={name}")

    assert re.search(f"(?s)FAULT: .*({PLANTS[name][1]})", run.stdout), run.stdout
