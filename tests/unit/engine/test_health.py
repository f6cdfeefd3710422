"""The leader's assessment of its cluster, the forecasts, and how findings are merged."""

from dataclasses import replace

import pytest

from raft import ExactlyOnce
from raft.compat.findings import parse_report
from raft.engine.diagnostics.explain import find_problems
from raft.engine.diagnostics.growth import forecasts
from raft.engine.diagnostics.health import assess_health
from raft.engine.fsm.timings import Timings
from raft.messages import RPCHeader
from raft.status.merged_findings import merge_findings
from tests.unit.engine.cores import describe_local_problems, explain, leader_with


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
    core.leadership.headers = [RPCHeader(each, lacks_room=True) for each in unfit]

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


def test_a_forecast_names_operation_ids_if_there_are_many():
    core = leader_with(n2={})
    core.fsm_layers = (sessions := ExactlyOnce(core.fsm_layers[0]), *core.fsm_layers)
    core.fsm.timings.seconds["snapshot"] = 3.0
    assert "operation ids" not in str(next(forecasts(core)))

    sessions._operation_ids = dict.fromkeys(range(20_000))

    assert "20,000 operation ids" in str(next(forecasts(core)))


def test_the_leader_has_the_forecasts_of_its_peers_apart_from_their_problems():
    peer, core = leader_with(n3={}), leader_with(n2={})
    peer.fsm.timings.stalls["persist"], peer.snapshotter.failure = 2.0, "it is  broken"
    core.leadership.headers = [
        replace(peer.header, id="n2", troubles=describe_local_problems(peer))
    ]

    assert assess_health(core, find_problems(core))["forecasts"] == [
        ("n2", *map(str, forecasts(peer)))
    ]
    assert explain(core) == [f"n2 says: {explain(peer)[0]}".replace("  ", " ")]


def test_a_stall_is_blamed_only_on_a_method_that_ran_for_most_of_it():
    timings, now = Timings(), 0.0
    timings._now = lambda: now
    with timings.timing("digest"):
        now = 2.0
    with timings.timing("snapshot"):
        now = 2.1

    assert (timings.blame(1.5), timings.blame(60.0)) == ("digest", "")


def test_each_text_of_an_older_node_appears_once_with_its_servers_and_steps():
    reports = [
        ("n1", "This server is stuck for 6 s. Check it. If not, wait. That helps."),
        ("n1", "n2 says: This server is stuck for 7 s.  Entry 7 is lost."),
        ("n1", "n10 is missing, it says: no. Start it."),
    ]

    found = merge_findings(
        [i for each in reports for i in parse_report(*each, ["n1", "n2", "n10"])]
    )

    assert [(*each.lines, each.servers, each.steps) for each in found] == [
        (
            "n1, n2: This server is stuck for 6 s.",
            ["n1", "n2"],
            ["Check it. If not, wait. That helps."],
        ),
        ("n2: Entry 7 is lost.", ["n2"], []),
        ("n10 is missing, it says: no.", ["n10"], ["Start it."]),
    ]


def test_the_text_of_an_exception_is_not_split_into_steps():
    (found,) = parse_report("n1", "It raised TypeError('No. Use a list'). Fix it.", ["n1"])

    assert found.steps == ["Fix it."]
