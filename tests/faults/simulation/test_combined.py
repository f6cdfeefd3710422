"""Test the simulation with combined topics, and that its checks can fail."""

from itertools import product

import pytest

from raft.engine.fsm.restores import RestoreManager
from raft.engine.fsm.runner import FsmRunner
from raft.engine.overload.window import Window
from raft.engine.releases.deployments import Deployments
from raft.engine.releases.effects import Effects
from tests.faults.simulation.campaign.releases import fewer_heartbeats
from tests.faults.simulation.campaign.scenario import SeedFailedError, run_scenario
from tests.faults.simulation.combined import release_checks, run
from tests.faults.simulation.combined.scenario import (
    COMMAND,
    TOPICS,
    CombinedNemesis,
    CombinedScenario,
    draw_topics,
)


def deploy_until_a_seed_fails(message="", topics=("releases",)):
    for seed in range(20):
        try:
            run_scenario(CombinedScenario(seed, [*topics]), "")
        except SeedFailedError as error:
            if message in str(error):  # an injected bug may trip another checker first
                raise


@pytest.mark.quick
def test_each_seed_has_several_topics_and_all_meet_in_deployments():
    drawn = [{"", *draw_topics(seed)} for seed in range(1000)]

    missing = [i for i in product(*TOPICS[:2]) if not any({*i, "releases"} <= d for d in drawn)]

    assert min(len(each - {""}) for each in drawn) == 2
    assert missing == [("persistent", "losing")]


@pytest.mark.full
def test_a_release_that_only_a_minority_runs_fails_the_run(monkeypatch):
    def newest_release(self, voters):
        return max(each.name for each in voters.values())

    def open_newest(self, voters):
        self._append(newest_release(self, voters))

    monkeypatch.setattr(Deployments, "_majority_release", newest_release)
    monkeypatch.setattr(Deployments, "_end_seal_if_due", open_newest)
    # During the usual delay, the deployment would give that release its majority after all.
    monkeypatch.setattr("raft.engine.releases.deployments._SWITCH_DELAY", 0.0)

    with pytest.raises(SeedFailedError, match="minority: entry"):
        deploy_until_a_seed_fails("minority: entry")


@pytest.mark.full
def test_a_detail_that_is_erased_without_a_rollback_fails_the_run(monkeypatch):
    erase = release_checks._erase_later_details
    monkeypatch.setattr(release_checks, "_erase_later_details", lambda _, logs: erase(0, logs))

    with pytest.raises(SeedFailedError, match="has lost the detail"):
        deploy_until_a_seed_fails()


@pytest.mark.full
def test_a_guest_that_commits_without_proof_fails_the_run(monkeypatch):
    monkeypatch.setattr(Effects, "_must_prove", lambda *_: False)

    with pytest.raises(SeedFailedError, match=r"oracle: .* (of release|wrong code)"):
        deploy_until_a_seed_fails("oracle: ", ["persistent", "releases"])


def run_one_trial(monkeypatch, topic, name, seeds, others=()):
    def inject(nemesis, _until):
        nemesis._cluster.wait_for(nemesis._cluster.leader, 10.0, "a leader")
        nemesis._inject(next(each for each in nemesis._decks[topic] if each.__name__ == name))

    monkeypatch.setattr(CombinedNemesis, "run", inject)
    monkeypatch.setattr(CombinedNemesis, "run_required_trials", lambda _: None)
    monkeypatch.setattr(CombinedNemesis, "wipe_majority", lambda _: None)
    with fewer_heartbeats():
        return [run_scenario(CombinedScenario(seed, [*others, topic]), "") for seed in seeds]


@pytest.mark.full
def test_a_host_is_outvoted_amid_deployments_and_must_then_stop(monkeypatch):
    results = run_one_trial(monkeypatch, "outvoted", "outvote", [0, 2, 4], ["releases"])
    assert any(each.strikes["outvote"] for each in results)
    monkeypatch.setattr(FsmRunner, "_give_up_state", lambda *_: None)

    with pytest.raises(SeedFailedError, match="goes on after the verdict"):
        run_one_trial(monkeypatch, "outvoted", "outvote", [0, 2, 4], ["releases"])


@pytest.mark.full
def test_a_restore_of_a_snapshot_that_the_replay_has_passed_fails_the_run(monkeypatch):
    monkeypatch.setattr(RestoreManager, "drop_passed_snapshot", lambda _: None)

    with pytest.raises(SeedFailedError, match="went back from index"):
        run_one_trial(monkeypatch, "slow", "store_catch_up_snapshot_slowly", range(100))


@pytest.mark.full
def test_a_cost_that_never_becomes_stale_fails_the_run(monkeypatch):
    run_one_trial(monkeypatch, "overload", "slow_spell", [0])
    monkeypatch.setattr(Window, "is_idle", lambda _: False)

    with pytest.raises(SeedFailedError, match="not recovered from a slow spell"):
        run_one_trial(monkeypatch, "overload", "slow_spell", range(5))


@pytest.mark.quick
def test_a_failed_seed_prints_the_command_that_repeats_it(monkeypatch, capsys):
    monkeypatch.setattr(CombinedScenario, "run", lambda _: 1 / 0)
    monkeypatch.setattr(run, "_log_to_stdout", lambda _: None)

    assert run.main(["--first", "7", "--count", "2"]) == 1

    assert capsys.readouterr().out.endswith(f"failed: {COMMAND} --first 8\n")


@pytest.mark.full
def test_a_status_with_an_unbounded_error_text_fails_the_run(monkeypatch):
    monkeypatch.setattr("raft.status.findings.sendable_text", ascii)
    monkeypatch.setattr("raft.encoding.health._MAX_STATUS_BYTES", 2**30)
    monkeypatch.setattr("raft.consensus.storage.snapshot_writer.safe_repr", repr, raising=False)

    with pytest.raises(SeedFailedError, match="wire: "):
        deploy_until_a_seed_fails()
