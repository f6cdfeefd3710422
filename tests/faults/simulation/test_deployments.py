"""Test the simulation of deployments under `Config.release`."""

import pytest

from raft.testing.simulation.releases import STAGES
from raft.testing.simulation.scenario import run_seed

pytestmark = pytest.mark.slow


def test_runs_about_releases_reach_every_stage_and_kind_of_deployment():
    missing = {*STAGES, "roll_out", "stop_all", "adoption", "turning_off", "rollback", "advice"}

    for seed in range(60):
        strikes = run_seed(seed, seconds=3.0, about="releases").strikes
        if not (missing := {name for name in missing if not strikes[name]}):
            break

    assert not missing
