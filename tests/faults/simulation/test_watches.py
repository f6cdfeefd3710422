"""Run watchers under one fault at a time, and under all. Seeded bugs show that these can fail."""

import pytest

from raft.engine.fsm.runner import FsmRunner
from tests.faults.simulation.campaign.releases import fewer_heartbeats
from tests.faults.simulation.campaign.scenario import SeedFailedError, run_scenario
from tests.faults.simulation.combined.run import run_seed
from tests.faults.simulation.combined.watch_trials import WatchNemesis, WatchScenario
from tests.faults.simulation.worlds import occurs


def run_with_only(fault, seed, times=3):
    """Return the counts of a run that repeats one fault."""

    class OneFault(WatchNemesis):
        def run(self, until):
            for _ in range(times):
                self.end()
                self._scheduler.sleep(2.0)
                self._inject(*self._decks[fault])

        def wipe_majority(self):
            pass

    class Scenario(WatchScenario):
        nemesis_class = OneFault

    try:
        with fewer_heartbeats():
            return run_scenario(Scenario(seed, []), "this test").strikes
    except SeedFailedError as error:
        pytest.fail(
            f"seed {seed}: {error.__cause__}"
        )  # `make faults NAME=bugs` prints only the first line


@pytest.mark.full
def test_a_watch_that_is_cut_off_raises_and_then_resumes():
    assert occurs(lambda seed: run_with_only("cut_off_for_long", seed, 1)["watch_timeouts"], 1, 10)


def test_a_watch_never_shows_a_cancelled_restore():
    fault = "restore_in_vain"

    assert occurs(lambda seed: run_with_only(fault, seed)[fault], 2, 10)


@pytest.mark.parametrize("seed", [1, 12])  # five servers, so that a follower gets the restore too
def test_a_restore_does_not_overtake_a_queued_query(monkeypatch, seed):
    wait, check_recovery = FsmRunner._wait, WatchScenario._check_recovery
    stall_seconds = 0.2

    def wait_and_stall(self, seconds):
        has_work = wait(self, seconds)
        if self.queries.has_pending() and self._state.leader[1] != self._config.local_id:
            self._runtime.event().wait(stall_seconds)
        return has_work

    def end_stalls_and_check(self):
        nonlocal stall_seconds
        stall_seconds = 0.0
        check_recovery(self)

    monkeypatch.setattr(FsmRunner, "_wait", wait_and_stall)
    monkeypatch.setattr(WatchScenario, "_check_recovery", end_stalls_and_check)

    assert run_with_only("restore_in_vain", seed)["restore_in_vain"]


@pytest.mark.full
def test_a_watch_does_not_fall_back_with_a_failed_restore():
    fault = "fall_back_to_older_snapshot"

    assert occurs(lambda seed: run_with_only(fault, seed)[fault], 6, 20)


@pytest.mark.parametrize("seed", [2, 7, 11])
@pytest.mark.full(keep=1)
def test_watches_keep_their_guarantees_amid_other_topics(seed):
    assert run_seed(seed, ["watches"]).strikes["watch_results"] > 100
