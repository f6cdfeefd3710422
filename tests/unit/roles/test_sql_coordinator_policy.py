"""Test when a leader sets a budget, repeats a rehearsal, and lets a new database be read."""

import math

import pytest

from raft.consensus.inbox_messages import Apply
from raft.encoding.sql_control import FAILED, Action, SQLReport, parse_control_entry
from raft.engine.versions import sql_coordinator
from raft.engine.versions.tracker import Versions, make_version_entry, parse_version_entry
from raft.messages import ProgramInfo, ServerReport
from raft.status.findings import Finding, Kind
from raft.status.release_state import ReleaseReport
from tests.unit.fake_node import Fake, FakeCore

ALL, PASSED = ("n1", "n2", "n3"), 6
REHEARSE, MIGRATE = (Action.REHEARSE, 1), Versions(own=1)


@pytest.fixture(autouse=True)
def equal_settings(monkeypatch):
    monkeypatch.setattr(sql_coordinator, "compare_sql_reports", lambda *_: ())


NO_RELEASE = ReleaseReport()


class Database(FakeCore):
    """Three servers whose programs have migrations up to `version`."""

    def __init__(self, version=1, *, is_new=False, budget=0):
        super().__init__()
        self.features.supported, self.active = Versions(own=version), Versions(rules=3)
        self.report = ServerReport(ProgramInfo(own=version))
        self.control = Fake(
            has_tables=not is_new,
            failure="",
            budget_in_use=lambda: budget,
            try_migrations=lambda _: "",
        )
        self.policy = sql_coordinator.SQLCoordinator(
            self,
            self.control,
            self,
            self.others,
            self.dispatch,
            self._activate,
            lambda: self.active,
        )
        self.hear(*ALL, max_steps=budget)
        self.append_no_op()
        self.policy.begin()
        self.apply_all()

    def _activate(self, versions):
        self.active = self.active.join(versions)
        self.dispatch(Apply(*make_version_entry(versions)))

    def voter_reports(self):
        return dict.fromkeys(ALL) | {"n1": self.report} | self.others.reachable_reports()

    def hear(self, *names, release=NO_RELEASE, **fields):
        report = SQLReport(rules=3, applied=99)._replace(**fields)
        if "n1" in names:
            self.sql = report
        for name in set(names) - {"n1"}:
            self.others.say(name, sql=report, program=self.report.program, release=release)

    def rehearse(self, *names, verdict=PASSED):
        self.hear(*names, rehearsed=self.raft_log.last_index(), verdict=verdict)

    def tick(self, after=0):
        """Return the entries that were appended since the last call."""
        self.runtime.advance(after)
        self.policy.on_tick()
        logs, self.appended = self.appended, []
        return [parse_control_entry(log) or parse_version_entry(log) for log in logs]


def test_a_budget_is_set_once_when_all_voters_want_it():
    led = Database(0)
    led.hear("n1", "n2", max_steps=8)
    assert led.tick() == []
    led.hear("n3", max_steps=8)
    assert led.tick() + led.tick() == [(Action.BUDGET, 8)]


def test_no_budget_is_set_before_the_entries_of_earlier_terms_are_applied():
    led = Database(0)
    led.hear(*ALL, max_steps=8)
    led.state.applied_index -= 1
    assert led.tick() == []


def test_a_rehearsal_waits_for_a_replaying_voter_but_not_for_later_entries():
    led = Database()
    led.hear("n3", applied=9)
    assert (led.tick(), led.policy.is_holding(), led.policy.deadline()) == ([], False, math.inf)
    led.append_no_op()
    led.hear("n3", applied=10)
    assert led.tick() == [REHEARSE]
    assert 0 < led.policy.deadline() - led.runtime.now < 0.1


def test_an_absent_voter_holds_a_migration_back():
    led = Database()
    led.others.down.add("n3")
    assert led.tick() == []


@pytest.mark.parametrize(("seconds", "pause"), [(0, 10), (2, 200)])
def test_a_failed_migration_is_retried_the_later_the_longer_it_held_commands(seconds, pause):
    led = Database()
    led.tick()
    led.rehearse(*ALL, verdict=FAILED)
    assert led.tick(seconds) == led.tick(pause - 1) == []
    assert (led.policy.is_holding(), led.policy.refusal()) == (False, "")
    assert (led.tick(1), led.sql_findings) == ([REHEARSE], ())


@pytest.mark.parametrize(("verdict", "text"), [(FAILED, "failed on n3"), (PASSED + 1, "differs")])
def test_a_migration_is_retried_when_the_server_at_fault_has_restarted_and_caught_up(verdict, text):
    led = Database()
    led.tick()
    led.rehearse("n1", "n2")
    led.rehearse("n3", verdict=verdict)
    assert led.tick() == led.tick() == []
    assert text in str(led.sql_findings[0])
    led.hear("n3", applied=10)
    assert led.tick() == []
    led.hear("n3")
    assert led.tick() == [REHEARSE]


def test_a_newer_version_does_not_wait_for_the_retry_of_a_failed_one():
    led = Database()
    led.tick()
    led.rehearse(*ALL, verdict=FAILED)
    led.tick()
    led.report = ServerReport(ProgramInfo(own=2))
    led.rehearse(*ALL, verdict=FAILED)
    assert led.tick() == [(Action.REHEARSE, 2)]


def test_a_rehearsal_has_no_time_limit_until_a_majority_has_finished():
    led = Database()
    led.tick()
    led.rehearse("n1")
    assert led.tick() == led.tick(1000) == []
    led.rehearse(*ALL)
    assert led.tick() + led.tick() == [MIGRATE]


def test_a_slow_voter_ends_a_rehearsal_and_gets_more_time_in_the_next():
    led = Database()
    for is_second in (False, True):
        assert led.tick(10) == [REHEARSE]
        led.rehearse("n1", "n2")
        assert led.tick() == led.tick(3) == []
        assert led.policy.is_holding() == is_second
        assert is_second or "too long on n3" in str(led.sql_findings[0])


def test_reads_of_a_new_database_wait_for_its_first_migration():
    led = Database(is_new=True)
    led.hear("n3", applied=0)
    assert (led.tick(), led.policy.read_floor(), led.policy.refusal()) == ([REHEARSE], math.inf, "")
    led.rehearse(*ALL)
    assert (led.tick(), led.policy.read_floor()) == ([MIGRATE], 12)
    led.append_no_op()
    assert (led.tick(), led.policy.read_floor(), led.policy.is_holding()) == ([], 12, False)


@pytest.mark.parametrize(("version", "is_new"), [(1, False), (0, True)])
def test_a_database_that_needs_no_first_schema_serves_at_once(version, is_new):
    policy = Database(version, is_new=is_new).policy
    assert (policy.is_holding(), policy.read_floor()) == (False, 0)


@pytest.mark.parametrize("doubt", ["minority", "unheard", "replaying"])
def test_the_first_migration_waits_until_the_leader_knows_the_state_and_the_voters(doubt):
    led = Database(is_new=True)
    led.state.applied_index -= doubt == "replaying"
    if doubt == "minority":
        led.others.down = {"n2", "n3"}
    if doubt == "unheard":
        led.others.said["n3"] = None
    assert (led.tick(), led.policy.is_holding()) == ([], True)


def test_a_database_whose_replay_creates_tables_is_not_migrated_like_a_new_one():
    led = Database(is_new=True)
    led.control.has_tables, led.others.down = True, {"n3"}
    led.state.applied_index -= 1
    assert (led.tick(), led.policy.is_holding()) == ([], False)


def test_the_first_migration_does_not_wait_for_a_server_that_stands_by():
    led = Database(is_new=True)
    led.hear("n3", release=ReleaseReport("new", "standby"))
    led.tick()
    led.rehearse("n1", "n2")
    assert led.tick() == [MIGRATE]


@pytest.mark.parametrize(
    ("failure", "text"), [("", "failed on n3"), ("No such table.", "No such table.")]
)
def test_commands_are_refused_with_the_cause_if_the_first_migration_fails(failure, text):
    led = Database(is_new=True)
    led.tick()
    led.rehearse("n3", verdict=FAILED)
    led.control.failure = Finding(Kind.MIGRATION_FAILED, failure) if failure else None
    led.tick()
    assert text in led.policy.refusal()


@pytest.mark.parametrize("is_import", [False, True])
def test_only_an_import_keeps_the_rules_and_the_budget_of_the_replaced_state(is_import):
    led = Database(0, budget=8)
    check, finish = led.policy.plan_restore(is_import=is_import)
    assert check() == ""
    led.active, led.control.budget_in_use = Versions(), lambda: 0
    finish()
    assert (len(led.appended), led.policy.read_floor()) == (2 * is_import, math.inf)
    assert led.tick() == [Versions(rules=3), (Action.BUDGET, 8)]


@pytest.mark.parametrize("is_import", [False, True])
def test_an_import_that_cannot_be_migrated_is_refused(is_import):
    led = Database()
    led.control.try_migrations = lambda _: "1 failed"
    check, _ = led.policy.plan_restore(is_import=is_import)
    assert ("migration 1 failed" in check()) == is_import


def test_a_rehearsal_from_before_a_restore_does_not_count():
    led = Database()
    led.tick()
    led.rehearse(*ALL)
    _, finish = led.policy.plan_restore(is_import=False)
    finish()
    assert led.tick() == [REHEARSE]


def test_an_upgraded_cluster_gets_its_seed_without_a_voter_that_is_down():
    led = Database(0)
    led.active = Versions(rules=2)
    led.hear("n3", rules=0)

    assert led.tick() == [Versions(rules=3)]
