"""The leader's assessment of its cluster, the forecasts, and how findings are merged."""

from dataclasses import dataclass

import pytest

from raft import ExactlyOnce
from raft.engine.diagnostics import growth
from raft.engine.diagnostics.growth import forecasts
from raft.engine.diagnostics.health import assess_health
from raft.engine.fsm.timings import Timings
from raft.interfaces import fsm_layers
from raft.shared import SharedMachine
from raft.state import StateMachine
from raft.status.machine_status import explain_stall
from raft.testing.determinism import snapshot_bytes
from raft.testing.fsm import RecordingFSM
from tests.unit.engine.cores import explain, leader_with
from tests.unit.state.graphs import Graph, restored


@pytest.mark.parametrize(
    ("n5", "unfit", "tolerance"),
    [
        ({}, [], 2),
        ({"failures": 1}, [], 1),
        ({"last_contact": 3.0}, [], 1),  # frozen, and no request has timed out yet
        ({"match_index": 0}, [], 1),
        ({"counts": False}, [], 1),
        ({}, ["n2", "n3"], 2),
        ({}, ["n2", "n3", "n4"], 1),
        ({"failures": 1}, ["n2", "n3", "n4"], 0),
    ],
)
def test_the_tolerance_leaves_a_quorum_and_a_server_that_applies_commands(n5, unfit, tolerance):
    core = leader_with(n2={}, n3={}, n4={}, n5=n5)
    for each in unfit:
        core.leadership.hear(each, is_unhealthy=True)

    assert assess_health(core)["failure_tolerance"] == tolerance


@pytest.mark.parametrize(
    ("seconds", "release", "expected"),
    [
        ({"snapshot": 0.1, "restore": 0.1, "digest": 0.1}, "a", []),
        ({"snapshot": 0.6}, "", ["`snapshot` took 0.6 s, and a stall of 1 s costs an election"]),
        ({"digest": 0.6}, "a", ["`digest` took 0.6 s, and a stall"]),
        ({"persist": 9.0, "restore": 9.0}, "", []),
        (
            {"restore": 1.0},
            "a",
            ["`restore` took 1.0 s, so a deployment may pause a host for 10 s"],
        ),
    ],
)
def test_a_forecast_names_the_method_and_is_no_problem(seconds, release, expected):
    core = leader_with(n2={})
    core.fsm.timings.seconds |= seconds
    core.features.release.own, core.config.heartbeat_timeout = release, 1.0

    assert all(words in str(text) for words, text in zip(expected, forecasts(core), strict=True))
    assert explain(core) == []


def test_a_large_dataclass_has_a_forecast_before_its_first_snapshot(monkeypatch):
    monkeypatch.setattr(growth, "_MANY_VALUES", 100)
    core, machine = leader_with(n2={}), Graph()
    core.fsm_layers, core.features.release.own = (machine,), "a"
    empty = snapshot_bytes(machine)
    machine.grow(0, None)
    assert not list(forecasts(core))

    machine.roots += range(100)
    machine.grow(0, None)

    assert "values, so a deployment may pause a host" in str(*forecasts(core))
    restored(machine, empty)
    assert not list(forecasts(core))


def test_a_forecast_names_operation_ids_if_there_are_many():
    core = leader_with(n2={})
    core.fsm_layers = (sessions := ExactlyOnce(core.fsm_layers[0]), *core.fsm_layers)
    core.fsm.timings.seconds["snapshot"] = 3.0
    assert "operation ids" not in str(next(forecasts(core)))

    sessions._operation_ids = dict.fromkeys(range(20_000))

    assert "20,000 operation ids" in str(next(forecasts(core)))


def test_a_stall_is_blamed_only_on_a_method_that_ran_for_most_of_it():
    timings, now = Timings(), 0.0
    timings.now = lambda: now
    with timings.timing("digest"):
        now = 2.0
    with timings.timing("snapshot"):
        now = 2.1

    assert (timings.blame(1.5), timings.blame(60.0)) == ("digest", "")


@dataclass
class Counter(StateMachine):
    count: int = 0


@pytest.mark.parametrize("make_fsm", [Counter, SharedMachine, RecordingFSM])
def test_only_a_hand_written_machine_gets_advice_on_writing_snapshots(make_fsm):
    core = leader_with(n2={})
    core.fsm_layers, core.config.heartbeat_timeout = tuple(fsm_layers(make_fsm())), 1.0
    core.fsm.timings.seconds["snapshot"] = core.fsm.timings.stalls["snapshot"] = 0.6

    texts = explain_stall(core.fsm_layers[-1], "snapshot"), str(list(forecasts(core)))

    assert ["help state-machines" in text for text in texts] == [make_fsm is RecordingFSM] * 2
