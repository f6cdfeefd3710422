"""Test the simulation of followers that ask a deposed leader for a read index."""

import pytest

from tests.faults.simulation.campaign.reads import ReadTrials
from tests.faults.simulation.campaign.scenario import SeedFailedError, run_seed


@pytest.mark.full
def test_a_run_about_reads_contains_the_case_of_every_trial():
    usual = run_seed(0, seconds=0.1).strikes

    strikes = run_seed(0, seconds=0.1, about="reads").strikes

    trials = strikes.keys() - usual.keys()
    assert trials
    assert all(strikes[name] for name in trials)


def test_a_case_that_never_occurs_fails_the_run_but_detects_no_bug(monkeypatch):
    monkeypatch.setattr(ReadTrials, "_still_leads", lambda *_: False)

    with pytest.raises(SeedFailedError, match="TrialNotReachedError") as failure:
        run_seed(0, seconds=0.1, about="reads")

    assert failure.value.found_by == "crash"
