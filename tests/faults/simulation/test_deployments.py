"""Test the simulation of deployments under `Config.release`."""

import pytest

from raft.consensus.replication.peers import Peers
from tests.faults.simulation.campaign.releases import STAGES, ReleaseTrials
from tests.faults.simulation.campaign.scenario import SeedFailedError, run_seed

pytestmark = pytest.mark.slow


@pytest.mark.full
def test_runs_about_releases_reach_every_stage_and_kind_of_deployment():
    missing = {*STAGES, "roll_out", "stop_all", "adoption", "turning_off", "rollback", "advice"}

    for seed in range(60):
        strikes = run_seed(seed, seconds=3.0, about="releases").strikes
        if not (missing := {name for name in missing if not strikes[name]}):
            break

    assert not missing


@pytest.mark.full
def test_a_switch_that_waits_for_a_dead_host_fails_the_run(monkeypatch):
    monkeypatch.setattr(Peers, "alive", lambda peers: list(peers.heartbeat_stats()))
    monkeypatch.setattr(ReleaseTrials, "roll_out", ReleaseTrials.kill_in_switch)

    def run_seeds():
        for seed in range(20):
            run_seed(seed, seconds=3.0, about="releases")

    with pytest.raises(SeedFailedError, match="for service without"):
        run_seeds()
