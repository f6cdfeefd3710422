"""Test each reason for which a server is not ready. A rollout stops the next host once it is."""

from operator import attrgetter

import pytest

from raft.encoding import sql_control
from raft.engine.diagnostics.explain import is_ready, update_advertised_health
from raft.engine.releases.labels import OtherReleaseError, UnreadableStateError
from raft.engine.versions.sql_entries import MissedAbortError
from raft.engine.versions.tracker import Versions
from raft.errors import TooOldError
from raft.messages import ServerReport
from raft.status.findings import Finding, Kind
from raft.status.release_state import ReleaseReport
from raft.testing.script import ScriptedNode, header
from tests.unit.engine.cores import explain, leader_with
from tests.unit.fake_node import Fake

STANDBY = {"fsm.restores.failure": OtherReleaseError("other code"), "standby_check.objection": ""}
STANDBY["standby_check.is_current"] = True
CARETAKER = ServerReport(release=ReleaseReport("new", "standby"))
FULL_DISK = Fake(
    is_full=True, is_healthy=lambda: True, is_stalled=lambda: False, average_write_seconds=0
)


def given(core, facts):
    for path, value in facts.items():
        owner, _, name = path.rpartition(".")
        setattr(attrgetter(owner)(core) if owner else core, name, value)
    return core


def follower(facts, *, has_applied=True):
    node = ScriptedNode()
    node.core.state.set_leader("n2", "n2:1")
    node.core.state.leader_header = header("n2")
    node.core.replication_lag.observe(1)
    node.core.apply_committed(int(has_applied))
    node.runtime.run()
    return given(node.core, facts)


@pytest.mark.parametrize(
    ("facts", "finding"),
    [
        ({"storage_error": OSError("broken")}, "disk has failed: broken"),
        ({"disk.is_healthy": lambda: False}, "disk has failed: the log says how"),
        ({"disk": FULL_DISK}, "nearly full"),
        ({"fsm.restores.failure": ValueError()}, "could not restore"),
        ({"fsm.restores.failure": TooOldError("too old")}, "Install the application version"),
        ({"fsm.activity": lambda: ("apply", 6)}, "with entry 2"),
        ({"fsm.activity": lambda: ("restore", 6)}, "with `restore`"),
        ({"fsm.pending": lambda: 1001}, "1,001 entries behind"),
        ({"failed_endpoints": {"raft.sock": "broken"}}, "serves no clients"),
        ({"leader_client.describe_failure": lambda: "cannot connect"}, "but cannot connect"),
        ({"replication_lag.is_far_behind": lambda: True}, "catching up"),
        ({"incarnations.proof.is_refused": True}, "vote does not count"),
        ({"epochs.is_rolled_back": True}, "older copy"),
        (STANDBY | {"standby_check.objection": "the switch waits"}, "Deploy to no other host"),
        (STANDBY | {"standby_check.objection": None}, "passes calls"),
        (STANDBY | {"standby_check.is_current": False}, "passes calls"),
        (STANDBY | {"features.release.failure": "unreadable"}, "no commands: unreadable"),
        (STANDBY | {"state.leader_report": CARETAKER}, "no commands: other code"),
        (STANDBY | {"state.leader_header": header("n3")}, "no commands: other code"),
    ],
)
def test_a_server_that_cannot_serve_or_vote_is_not_ready_and_says_why(facts, finding):
    core = follower(facts)
    assert not is_ready(core)
    assert finding in " ".join(explain(core))


@pytest.mark.parametrize("facts", [{}, STANDBY])
def test_a_healthy_server_is_ready_only_while_it_knows_a_leader(facts):
    core = follower(facts)
    assert is_ready(core)
    core.state.set_leader("", "")
    assert not is_ready(core)


@pytest.mark.parametrize(
    ("field", "value", "has_applied", "expected"),
    [
        ("is_inherited", True, True, False),
        ("has_caught_up", False, False, False),
        ("has_caught_up", False, True, True),
        ("has_caught_up", True, False, True),
    ],
)
def test_a_server_is_not_ready_until_it_knows_whether_its_release_applies(
    field, value, has_applied, expected
):
    assert (
        is_ready(follower({f"features.release.{field}": value}, has_applied=has_applied))
        == expected
    )


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ("", True),
        ("replaying", False),
        ("no rules", False),
        ("rehearsed", False),
        ("rehearsed, tables", True),
        ("rehearsed, migrated", True),
        ("replaying, no migrations", True),
    ],
)
def test_an_empty_database_is_not_ready_during_its_first_migration(facts, expected):
    core = follower({}, has_applied="replaying" not in facts)
    report = sql_control.SQLReport(rehearsed="rehearsed" in facts)
    core.features.sql = Fake(has_tables="tables" in facts, report=lambda: report)
    core.features.supported = Versions(own="no migrations" not in facts)
    core.features.in_use = lambda: Versions(own="migrated" in facts, rules="no rules" not in facts)
    assert is_ready(core) == expected


@pytest.mark.parametrize("is_replaying", [False, True])
def test_a_leader_is_not_ready_during_its_replay(is_replaying):
    assert (
        is_ready(given(leader_with(), {"fsm.is_replaying": lambda: is_replaying})) != is_replaying
    )


@pytest.mark.parametrize(
    "facts",
    [
        {},
        STANDBY,
        {"disk": FULL_DISK},
        {"features.release.is_stopping": True},
        {"apply_lag.measure": lambda *_: 999},
    ],
)
def test_a_server_that_should_not_lead_tells_the_leader(facts):
    update_advertised_health(core := follower(facts | {"config.priority": 5}))
    assert (core.report.is_unhealthy, core.report.priority) == ((True, 0) if facts else (False, 5))


@pytest.mark.parametrize(
    "path",
    [
        "activation_blocker",
        "release_finding",
        "result_finding",
        "certificate_reload_error",
        "leadership.target",
        "snapshotter.failure",
        "snapshotter.kept_states.failure",
        "fsm.restores.startup_finding",
    ],
)
def test_the_finding_of_each_component_reaches_the_operator(path):
    cause = Finding(Kind.OTHER, "the cause") if path.endswith("finding") else "the cause"
    (finding,) = explain(given(leader_with(), {path: cause}))
    assert "the cause" in finding


@pytest.mark.parametrize(
    ("facts", "report"),
    [
        ({}, ("pending", 0, 0)),
        ({"features.release.label": "new"}, ("active", 0, 0)),
        ({"features.release.label": "-"}, ("sealed", 0, 1)),
        ({"features.release.label": "-", "fsm.restores.failure": OSError()}, ("failed", 0, 0)),
        ({"fsm.standby": lambda: Fake(index=7)}, ("standby", 7, 0)),
        (
            {"fsm.standby": lambda: Fake(index=7), "features.release.failure": "unreadable"},
            ("failed", 7, 0),
        ),
        (
            {
                "fsm.standby": lambda: Fake(index=7),
                "fsm.restores.requested": object(),
                "features.release.reader": Fake(count=lambda: 64),
            },
            ("standby", 0, 64),
        ),
    ],
)
def test_a_server_reports_its_part_in_a_switch(facts, report):
    core = follower(facts | {"features.release.own": "new"})
    core.advertise_health(is_unhealthy=False)
    assert core.report.release._replace(restore="") == ReleaseReport("new", *report)


@pytest.mark.parametrize("release", ["", "new"])
@pytest.mark.parametrize(
    ("failure", "requested", "state"),
    [
        (None, None, ""),
        (None, object(), "pending"),
        (OSError(), object(), "failed"),
        (MissedAbortError(), None, "pending"),
        (OtherReleaseError(), None, ""),
        (OtherReleaseError(), object(), "pending"),
        (UnreadableStateError(), None, "failed"),
    ],
)
def test_a_server_reports_whether_it_has_restored_its_snapshot(release, failure, requested, state):
    facts = {"fsm.restores.failure": failure, "fsm.restores.requested": requested}
    core = follower(facts | {"features.release.own": release})
    core.advertise_health(is_unhealthy=False)
    assert core.report.release.restore == state
