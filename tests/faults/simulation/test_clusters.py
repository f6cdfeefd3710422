"""Test that seeded cluster simulations keep all invariants and are exactly reproducible."""

import gc
import re
from dataclasses import replace
from functools import partial

import pytest

from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.cluster import NodeFailedError
from raft.testing.simulation.runtime import DeadlockFoundError, Scheduler, SimulationError
from tests.amounts import amount
from tests.faults.simulation.campaign import run as campaign
from tests.faults.simulation.campaign import scenario
from tests.faults.simulation.campaign.scenario import Scenario, SeedFailedError, run_seed
from tests.faults.simulation.command_line import output, simulate

pytestmark = pytest.mark.fresh


def averages(text):
    last = text.strip().splitlines()[-1]
    return {name: float(value) for name, value in re.findall(r"(\w+)=([\d.]+)", last)}


@pytest.mark.timeout(
    180
)  # a quarter of a minute on two quiet cores; `make faults NAME=simulate` runs more
@pytest.mark.full
def test_seeds_in_two_processes_hold_every_invariant():
    count, seconds = amount((4, 32), full=(8, scenario.DEFAULT_FAULT_SECONDS))
    code, text = output(simulate("--count", count, "--seconds", seconds, "--jobs", 2))

    assert code == 0, text
    print(text.strip().splitlines()[-1])
    found = averages(text)
    assert found["passed"] == count
    assert found["installs"] > 0
    assert found["reads"] > 0
    assert re.findall(r"seed=(\d+) nodes=(\d)", text)[:4] == [
        ("0", "3"),
        ("1", "5"),
        ("2", "2"),
        ("3", "3"),
    ]


@pytest.mark.timeout(120)
def test_seeds_give_the_same_traces_under_two_hash_seeds():
    count = amount(2, full=4)
    code, text = output(simulate("--count", count, "--seconds", 10, "--verify-determinism"))

    assert (code, text) == (0, f"{count} seeds run twice, 0 of them differ\n")


@pytest.mark.timeout(120)  # three whole runs, beside other tests
@pytest.mark.full
def test_a_seed_gives_the_same_trace_whenever_garbage_is_collected(request):
    request.addfinalizer(partial(gc.set_threshold, *gc.get_threshold()))
    run = partial(run_seed, seconds=amount(4.0, full=15.0))
    first = next(result for result in map(run, range(20)) if result.faults)

    for threshold in (0, 50):  # never; all the time
        gc.set_threshold(threshold)
        assert run(first.seed).line() == first.line()


def test_seeds_whose_traces_differ_are_found(monkeypatch, capsys):
    class Printing:
        def __init__(self, _, env, **__):
            self.lines = f"seed=1 trace={env['PYTHONHASHSEED']}\nseed=2 trace=0\nsummary\n"

        def communicate(self):
            return self.lines, None

    monkeypatch.setattr(campaign.subprocess, "Popen", Printing)

    assert campaign.main(["--count", "2", "--verify-determinism"]) == 1
    assert "2 seeds run twice, 1 of them differ" in capsys.readouterr().out


def test_a_campaign_without_anything_happening_is_no_proof(capsys):
    assert campaign.main(["--seconds", "0.1", "--strict"]) == 1

    assert "too little activity: faults is" in capsys.readouterr().out


def test_a_fault_that_never_struck_is_named():
    result = run_seed(0, seconds=1.0)
    seen = replace(result, faults=99, leader_changes=9, acknowledged=999)
    busy = [replace(seen, strikes={"rare": 0, "common": 1})] * 60

    assert campaign.find_coverage_gaps(busy) == ["fault rare was never injected in 60 seeds"]


@pytest.mark.parametrize("topic", ["elections", "forgetting"])
def test_a_campaign_of_long_trials_needs_fewer_faults_but_more_leaders(topic):
    result = replace(run_seed(0, seconds=1.0), faults=9, leader_changes=12, acknowledged=999)

    assert campaign.find_coverage_gaps([result], topic) == []
    assert campaign.find_coverage_gaps([result]) != []
    assert campaign.find_coverage_gaps([replace(result, leader_changes=3)], topic) != []


@pytest.mark.quick
def test_at_the_end_every_voter_leads_once():
    scheduler = Scheduler(4)
    world = Scenario(scheduler, seed=4, nodes=3, seconds=0.1)
    led, voters = [], []
    world.cluster.on_leader = led.append

    def run():
        world.run()
        voters.extend(s for s in world.cluster.live_servers() if world._is_voter(s))

    scheduler.run(run)

    assert len(voters) >= 2
    assert {s.id for s in voters} <= {s.id for s in led[-len(voters) :]}


def test_a_seed_that_fails_says_how_to_see_it_again(monkeypatch):
    def fail(*_):
        raise RuntimeError("broken on purpose")

    monkeypatch.setattr("tests.faults.simulation.campaign.scenario.Scenario._check_end", fail)

    with pytest.raises(SeedFailedError) as caught:
        run_seed(4, nodes=3, seconds=1.0)

    assert "leader" in str(caught.value)
    assert "RuntimeError: broken on purpose" in str(caught.value)
    assert str(caught.value).endswith(
        "python -m tests.faults.simulation.campaign.run --seed 4 --nodes 3 --seconds 1"
    )
    assert caught.value.found_by == "crash"


def test_a_failed_seed_fails_the_campaign(monkeypatch, capsys):
    monkeypatch.setattr(scenario.Scenario, "_is_settled", lambda _: False)

    assert campaign.main(["--seed", "4", "--seconds", "1"]) == 1

    printed = capsys.readouterr().out
    assert "FAILED seed=4" in printed
    assert "for equal logs" in printed
    assert "passed=0 failed=1" in printed


@pytest.mark.parametrize(
    ("error", "name"),
    [
        (InvariantViolation("vote: n1 voted for n2 and n3"), "invariant"),
        (InvariantViolation("oracle: stale read at n1"), "oracle"),
        (scenario.WrongEndError("n1 lost acknowledged b'x'"), "oracle"),
        (DeadlockFoundError("nothing can run"), "liveness"),
        (SimulationError("waited 8 s for equal logs"), "liveness"),
        (NodeFailedError("n1 failed"), "crash"),
        (AttributeError("no such name"), "crash"),
    ],
)
def test_found_by_names_the_check_that_raised_an_error(error, name):
    assert scenario.found_by(error) == name
