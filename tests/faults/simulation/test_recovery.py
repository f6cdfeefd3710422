"""Test that the check at the end of each run notices a cluster that stays slow or wasteful."""

import pytest

from tests.faults.simulation.campaign.recovery import Measurement
from tests.faults.simulation.campaign.scenario import Scenario, SeedFailedError, run_seed

CALM = Measurement(latency=0.02, backlog=0, entries=1.0, messages=4.0)


def slow_down_network(cluster):
    cluster.network.slowness = 30.0


def keep_appending(cluster):
    def append():
        while True:
            cluster.leader().call(lambda node: node.barrier().result(), 1.0)

    cluster.scheduler.current_task().process.spawn("barriers", append)


@pytest.mark.parametrize(
    ("remain", "figure"), [(slow_down_network, "latency"), (keep_appending, "entries")]
)
def test_a_state_that_outlasts_the_faults_fails_the_run(remain, figure, monkeypatch):
    check = Scenario._check_recovery

    def check_with_state(scenario):
        remain(scenario.cluster)
        check(scenario)

    monkeypatch.setattr(Scenario, "_check_recovery", check_with_state)
    monkeypatch.setattr("tests.faults.simulation.campaign.scenario._SETTLING_SECONDS", 0.5)

    with pytest.raises(SeedFailedError, match=f"not recovered from the faults: .*{figure} is"):
        run_seed(0, seconds=0.0)


@pytest.mark.quick
@pytest.mark.parametrize("figure", Measurement._fields)
def test_each_figure_is_compared_with_its_baseline(figure):
    before = getattr(CALM, figure)

    assert CALM._replace(**{figure: 1.2 * before}).regressions(CALM) == []
    assert CALM._replace(**{figure: 20}).regressions(CALM) == [
        f"{figure} is 20 instead of {before:.3g}"
    ]
